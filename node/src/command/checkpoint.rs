//! `kodiak checkpoint create` and `list`: the services' state at another site.

use anyhow::{Context as _, Result};
use bytesize::ByteSize;
use clap::Args;
use serde_json::{Value, json};

use crate::checkpoint::remote::{Head, Remote, Series, VERSIONED};
use crate::command::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::local::{self, Request};
use crate::output::{complain, say};
use crate::text::{count, printable};

/// Write a checkpoint now, and wait for it. The node continues if this command is interrupted.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak checkpoint create --data /srv/kodiak")]
pub struct Create {}

impl Command for Create {
    const NAME: &'static str = "checkpoint create";
    const NEEDS: Needs = Needs::Settings;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let head: Head =
            local::ask(&context.settings()?, &Request::Checkpoint)?.context(local::NOT_RUNNING)?;
        say!("Sent {}.", count(head.sent_chunks as usize, "new chunk"));
        if head.repaired_chunks > 0 {
            say!("Repaired {} at the remote.", count(head.repaired_chunks as usize, "damaged chunk"));
        }
        describe(&head);
        Outcome::of(summarize(&head))
    }
}

/// List the checkpoints at the remote, and what the newest does not cover.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak checkpoint list --data /srv/kodiak")]
pub struct List {}

impl Command for List {
    const NAME: &'static str = "checkpoint list";
    const NEEDS: Needs = Needs::Settings;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let listing = context
            .block_on(async { list(&Remote::open(&settings)?.all_series().await?.0, "this cloud").await })?;
        match &listing.newest {
            Some(newest) => describe(newest),
            None => say!("This cloud has no checkpoint yet. See `kodiak status`."),
        }
        Outcome::of(
            json!({ "checkpoints": listing.entries, "newest": listing.newest.as_ref().map(summarize) }),
        )
    }
}

/// What [`list`] has printed.
pub struct Listing {
    entries: Vec<Value>,
    /// The newest checkpoint of the keys' own store.
    newest: Option<Head>,
}

fn summarize(head: &Head) -> Value {
    json!({
        "checkpoint": head.run.to_string(), "node": head.node, "bytes": head.bytes, "contents": head.contents,
        "missing_chunks": head.missing_chunks, "uncovered": head.uncovered.named, "uncovered_count": head.uncovered.count,
    })
}

/// Prints every checkpoint. The keys' own store is called `own`.
pub async fn list(all: &[Series], own: &str) -> Result<Listing> {
    let mut entries = Vec::new();
    let mut newest: Option<Head> = None;
    for series in all {
        let writer = if series.is_of_this_store() { own } else { "another site" };
        say!("{}/{}, from {writer}:", series.remote.name, printable(&series.folder));
        for run in series.checkpoints().await?.0.into_iter().rev() {
            let head = series.head(run).await?;
            entries.push(json!({
                "checkpoint": run.to_string(), "folder": series.folder, "is_own": series.is_of_this_store(),
                "damaged": head.is_none(), "bytes": head.as_ref().map(|head| head.bytes),
            }));
            let Some(head) = head else {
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
    Ok(Listing { entries, newest })
}

/// Prints what a checkpoint has, and what it lacks.
pub fn describe(head: &Head) {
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
