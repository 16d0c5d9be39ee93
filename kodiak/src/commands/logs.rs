//! `kodiak logs`: finds the node's log, and shows it with `tail` or `journalctl`.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kodiak_node::command::logs::Logs;
use kodiak_node::config::{data, running};
use kodiak_node::destination::{Destination, folder_of};

use crate::invocation::Invocation;

/// The log of `kodiak up -d`, in the data directory.
pub const FILE: &str = "kodiak.log";

/// Replaces this process if the log is on this machine. Otherwise the node sends what it has in memory.
pub fn run(invocation: Invocation<Logs>) -> Result<()> {
    let folder = match invocation.destination()? {
        Destination::Local(config) if !invocation.json && invocation.parameter("node").is_none() => {
            data::resolve(folder_of(&config))
        }
        _ => return invocation.run(),
    };
    let follow = invocation.parameter("follow").is_some();
    // With a plus sign, `tail` would count from the start.
    let count = invocation.parameter("lines").and_then(|count| count.as_str());
    let lines = |all: &str| count.map_or(all, |count| count.trim_start_matches('+')).to_owned();
    if data::packaged_folder().is_some_and(|packaged| data::resolve(&packaged) == folder) {
        let mut journal = Command::new("journalctl");
        journal.args(["--unit=kodiak", "--output=cat", "-n", &lines("all")]).args(follow.then_some("-f"));
        return Err(journal.exec()).context("cannot run journalctl");
    }
    let file = folder.join(FILE);
    let exists = file.try_exists().with_context(|| format!("cannot read {}", file.display()))?;
    if !exists && running::endpoints(&folder).is_some() {
        return invocation.run();
    }
    ensure!(
        exists,
        "{} does not exist. Only `kodiak up -d` writes it: other nodes log to their standard error",
        file.display()
    );
    let error = Command::new("tail").args(["-n", &lines("+1")]).args(follow.then_some("-F")).arg(file).exec();
    Err(error).context("cannot run tail")
}
