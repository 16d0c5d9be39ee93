//! `kodiak checkpoint`: the services' state at another site.

mod restore;

use std::path::PathBuf;

use anyhow::{Context, Result};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use kodiak_node::checkpoint::remote::{Head, Remote, Series, VERSIONED};
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local::{self, Request};
use kodiak_node::operator;
use kodiak_node::output::{complain, say};
use kodiak_node::text::{count, printable};

/// See `kodiak checkpoint --help`.
#[derive(Subcommand, Debug)]
pub enum CheckpointCommand {
    /// Write a checkpoint now, and wait for it. The node continues if this command is interrupted.
    #[command(after_help = "Example: kodiak checkpoint create --data /srv/kodiak")]
    Create(Node),
    /// List the checkpoints at the remote, and what the newest does not cover.
    #[command(after_help = "Example: kodiak checkpoint list --data /srv/kodiak")]
    List(Node),
    /// Restore a cloud from its recovery kit and a checkpoint, in a new directory or an empty cluster.
    Restore(Box<restore::Arguments>),
}

/// Selects the node.
#[derive(Args, Debug)]
pub struct Node {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

impl Node {
    fn settings(self) -> Result<Settings> {
        Settings::load(&self.data.unwrap_or_else(data::default_folder).join(data::CONFIG))
    }
}

/// Runs the command.
pub fn run(command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Create(node) => {
            let head: Head =
                local::ask(&node.settings()?, &Request::Checkpoint)?.context(local::NOT_RUNNING)?;
            say!("Sent {}.", count(head.sent_chunks as usize, "new chunk"));
            if head.repaired_chunks > 0 {
                say!("Repaired {} at the remote.", count(head.repaired_chunks as usize, "damaged chunk"));
            }
            describe(&head);
            Ok(())
        }
        CheckpointCommand::List(node) => operator::runtime()?.block_on(async {
            let all = Remote::open(&node.settings()?)?.all_series().await?.0;
            match list(&all, "this cloud").await? {
                Some(newest) => describe(&newest),
                None => say!("This cloud has no checkpoint yet. See `kodiak status`."),
            }
            Ok(())
        }),
        CheckpointCommand::Restore(arguments) => restore::run(&arguments),
    }
}

/// Prints every checkpoint, and returns the newest of the keys' own store, which is called `own`.
async fn list(all: &[Series], own: &str) -> Result<Option<Head>> {
    let mut newest: Option<Head> = None;
    for series in all {
        let writer = if series.is_of_this_store() { own } else { "another site" };
        say!("{}/{}, from {writer}:", series.remote.name, printable(&series.folder));
        for run in series.checkpoints().await?.0.into_iter().rev() {
            let Some(head) = series.head(run).await? else {
                say!("  {run}  damaged");
                continue;
            };
            let damage = if head.missing_chunks > 0 { "; some data is missing" } else { "" };
            let time = if run.since(head.time).as_secs() > 60 {
                format!("; written at {}", head.time)
            } else {
                String::new()
            };
            say!("  {run}  {}, {}{damage}{time}", ByteSize(head.bytes), head.contents);
            if series.is_of_this_store() && newest.as_ref().is_none_or(|newest| newest.run < run) {
                newest = Some(head);
            }
        }
        say!("");
    }
    Ok(newest)
}

fn describe(head: &Head) {
    say!("Checkpoint {} of node {} has {}: {}.", head.run, head.node, ByteSize(head.bytes), head.contents);
    say!("Not covered:");
    head.uncovered.named.iter().for_each(|line| say!("  {}", printable(line)));
    if head.uncovered.count > head.uncovered.named.len() {
        say!("  {} more", head.uncovered.count - head.uncovered.named.len());
    }
    say!("  buckets, IAM users and roles, the keyring and the audit trail");
    for run in &head.preserved {
        say!("The earlier checkpoint {run} is kept while data is missing.");
    }
    for it in &head.replicas {
        let replica = format!("{}/{}", it.remote.as_deref().unwrap_or_default(), it.remote_bucket);
        say!("{}", printable(&format!("Bucket {} of {} has a replica in {replica}.", it.bucket, it.account)));
    }
    if head.is_versioned {
        complain(format_args!("Warning: {VERSIONED}."));
    }
}
