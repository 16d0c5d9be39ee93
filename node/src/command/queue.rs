//! `kodiak queue`: jobs that failed for good, and what an operator does with them.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kodiak_service::db::Database;
use kodiak_service::queue::{DeadLetter, Queue, QueueSettings};
use serde_json::{Value, json};

use crate::audit;
use crate::command::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::config::settings::Settings;
use crate::output::say;

const LIST: &str = "Examples:
  kodiak queue list --data /srv/kodiak
  kodiak queue list --data /srv/kodiak --json
A stuck job could not be rolled back. Rolled-back jobs are deleted after queue.keep days (default 14).";
const RETRY: &str = "Example: kodiak queue retry --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99
A rolled-back job restarts from the beginning. A stuck job resumes where it stopped.";
const DROP: &str = "Example: kodiak queue drop --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99
Resources left behind by a stuck job are not cleaned up.";

fn settings(context: &Context) -> Result<Settings> {
    let settings = context.settings()?;
    let file = &settings.database.file;
    let there = settings.database.url.is_some() || file.exists();
    ensure!(there, "there is no queue: {} does not exist, since no service has run yet", file.display());
    Ok(settings)
}

/// Opens the queue as it is, whether the store is up or not.
async fn open(context: &Context, settings: &Settings) -> Result<(Database, Queue)> {
    let database = context.database(settings).await?;
    let queue = Queue::open(QueueSettings::default(), database.clone()).await;
    Ok((database, queue.context("cannot open the queue")?))
}

/// List permanently failed jobs, newest first.
#[derive(Args, Debug)]
#[command(after_help = LIST)]
pub struct List {
    /// Maximum number of jobs to list.
    #[arg(long, default_value_t = 1_000)]
    limit: u32,
}

impl Command for List {
    const NAME: &'static str = "queue list";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        // A job's data can hold a user's secret.
        Effect::ReadsSecrets
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = settings(context)?;
        let letters = context
            .block_on(async { Ok(open(context, &settings).await?.1.dead_letters(self.limit).await?) })?;
        for letter in &letters {
            say!("{}", describe(letter));
        }
        if letters.is_empty() {
            say!("No failed jobs.");
        }
        Outcome::of(letters.iter().map(in_json).collect::<Value>())
    }
}

/// Show a failed job, including its task data.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak queue show --data /srv/kodiak 1b9d6bcd4f0e4b7c8a4f5e2d3c1b0a99")]
pub struct Show {
    /// Job ID.
    id: String,
}

impl Command for Show {
    const NAME: &'static str = "queue show";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::ReadsSecrets
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = settings(context)?;
        let letter =
            context.block_on(async { Ok(open(context, &settings).await?.1.dead_letter(&self.id).await?) })?;
        let request = letter.request.as_deref().unwrap_or("none");
        say!("{}\n    request  {request}\n    data     {}", describe(&letter), letter.data);
        Outcome::of(in_json(&letter))
    }
}

/// Retry failed jobs after the cause has been fixed.
#[derive(Args, Debug)]
#[command(after_help = RETRY)]
pub struct Retry {
    /// Job IDs.
    #[arg(required = true)]
    ids: Vec<String>,
}

impl Command for Retry {
    const NAME: &'static str = "queue retry";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = settings(context)?;
        context.block_on(async {
            let (database, queue) = open(context, &settings).await?;
            let mut db = database.write().await?;
            for id in &self.ids {
                queue.revive(&mut db, id).await?;
            }
            Ok(audit::report(&settings, "RetryJobs", &self.ids.join(" "), db.commit().await)?)
        })?;
        self.ids.iter().for_each(|id| say!("Queued {id} for retry."));
        Ok(Outcome::default())
    }
}

/// Delete failed jobs from the queue.
#[derive(Args, Debug)]
#[command(after_help = DROP)]
pub struct Discard {
    /// Job IDs.
    #[arg(required = true)]
    ids: Vec<String>,
}

impl Command for Discard {
    const NAME: &'static str = "queue drop";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = settings(context)?;
        context.block_on(async {
            let (database, queue) = open(context, &settings).await?;
            let mut db = database.write().await?;
            for id in &self.ids {
                queue.discard(&mut db, id).await?;
            }
            Ok(audit::report(&settings, "DropJobs", &self.ids.join(" "), db.commit().await)?)
        })?;
        self.ids.iter().for_each(|id| say!("Dropped {id}."));
        Ok(Outcome::default())
    }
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
