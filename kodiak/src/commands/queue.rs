//! `kodiak queue`: jobs that failed for good, and what an operator does with them.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::binding;
use kodiak_node::output::say;
use kodiak_node::{audit, operator};
use kodiak_service::db::Database;
use kodiak_service::queue::{DeadLetter, Queue, QueueSettings};
use serde_json::{Value, json};

const LIST: &str = "Examples:
  kodiak queue list --data /srv/kodiak
  kodiak queue list --data /srv/kodiak --json
A stuck job could not be rolled back. Rolled-back jobs are deleted after queue.keep days (default 14).";
const RETRY: &str = "Example: kodiak queue retry --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99
A rolled-back job restarts from the beginning. A stuck job resumes where it stopped.";
const DROP: &str = "Example: kodiak queue drop --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99
Resources left behind by a stuck job are not cleaned up.";

/// See `kodiak queue --help`.
#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// List permanently failed jobs, newest first.
    #[command(after_help = LIST)]
    List {
        #[command(flatten)]
        place: Place,
        /// Maximum number of jobs to list.
        #[arg(long, default_value_t = 1_000)]
        limit: u32,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show a failed job, including its task data.
    #[command(after_help = "Example: kodiak queue show --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99")]
    Show {
        #[command(flatten)]
        place: Place,
        /// Job ID.
        id: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Retry failed jobs after the cause has been fixed.
    #[command(after_help = RETRY)]
    Retry(Jobs),
    /// Delete failed jobs from the queue.
    #[command(after_help = DROP)]
    Drop(Jobs),
}

/// Where the control plane's state is.
#[derive(Args, Debug)]
pub struct Place {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Path to the configuration file. Default: kodiak.toml in the data directory.
    #[arg(long)]
    config: Option<PathBuf>,
}

/// See [`QueueCommand::Retry`] and [`QueueCommand::Drop`].
#[derive(Args, Debug)]
pub struct Jobs {
    #[command(flatten)]
    place: Place,
    /// Job IDs.
    #[arg(required = true)]
    ids: Vec<String>,
}

/// Runs the command.
pub fn run(command: QueueCommand) -> Result<()> {
    operator::runtime()?.block_on(async {
        match command {
            QueueCommand::List { place, limit, json } => list(place, limit, json).await,
            QueueCommand::Show { place, id, json } => show(place, &id, json).await,
            QueueCommand::Retry(jobs) => retry(jobs).await,
            QueueCommand::Drop(jobs) => forget(jobs).await,
        }
    })
}

impl Place {
    /// Opens the queue as it is, whether the store is up or not.
    async fn open(self) -> Result<(Settings, Database, Queue)> {
        let folder = self.data.unwrap_or_else(data::default_folder);
        let settings = Settings::load(&self.config.unwrap_or_else(|| folder.join(data::CONFIG)))?;
        let file = &settings.database.file;
        let there = settings.database.url.is_some() || file.exists();
        ensure!(there, "there is no queue: {} does not exist, since no service has run yet", file.display());
        let database = binding::open_for_command(&settings).await?;
        let queue = Queue::open(QueueSettings::default(), database.clone()).await;
        let queue = queue.context("cannot open the queue")?;
        Ok((settings, database, queue))
    }
}

async fn list(place: Place, limit: u32, json: bool) -> Result<()> {
    let (.., queue) = place.open().await?;
    let letters = queue.dead_letters(limit).await?;
    if json {
        say!("{:#}", letters.iter().map(in_json).collect::<Value>());
        return Ok(());
    }
    for letter in &letters {
        say!("{}", describe(letter));
    }
    if letters.is_empty() {
        say!("No failed jobs.");
    }
    Ok(())
}

async fn show(place: Place, id: &str, json: bool) -> Result<()> {
    let (.., queue) = place.open().await?;
    let letter = queue.dead_letter(id).await?;
    if json {
        say!("{:#}", in_json(&letter));
        return Ok(());
    }
    let request = letter.request.as_deref().unwrap_or("none");
    say!("{}\n    request  {request}\n    data     {}", describe(&letter), letter.data);
    Ok(())
}

async fn retry(jobs: Jobs) -> Result<()> {
    let (settings, database, queue) = jobs.place.open().await?;
    let mut db = database.write().await?;
    for id in &jobs.ids {
        queue.revive(&mut db, id).await?;
    }
    audit::report(&settings, "RetryJobs", &jobs.ids.join(" "), db.commit().await)?;
    jobs.ids.iter().for_each(|id| say!("Queued {id} for retry."));
    Ok(())
}

async fn forget(jobs: Jobs) -> Result<()> {
    let (settings, database, queue) = jobs.place.open().await?;
    let mut db = database.write().await?;
    for id in &jobs.ids {
        queue.discard(&mut db, id).await?;
    }
    audit::report(&settings, "DropJobs", &jobs.ids.join(" "), db.commit().await)?;
    jobs.ids.iter().for_each(|id| say!("Dropped {id}."));
    Ok(())
}

fn describe(letter: &DeadLetter) -> String {
    let DeadLetter { id, topic, task, error, made, .. } = letter;
    let left = match &letter.stuck {
        Some(step) => format!("stuck at {step}"),
        None => "rolled back".into(),
    };
    format!("{id}  {made}  {task} for {topic}, {left}\n    {error}")
}

fn in_json(letter: &DeadLetter) -> Value {
    let DeadLetter { id, topic, task, data, stuck, error, made, request } = letter;
    // Tasks are written as JSON; one that is not is shown as it is.
    let data: Value = serde_json::from_str(data).unwrap_or_else(|_| json!(data));
    json!({
        "id": id, "topic": topic, "task": task, "data": data, "stuck": stuck, "error": error, "made": made,
        "request": request,
    })
}
