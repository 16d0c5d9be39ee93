//! `kodiak logs`: finds the node's log, and shows it with `tail` or `journalctl`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::config::data;

/// The log of `kodiak up -d`, in the data directory.
pub const FILE: &str = "kodiak.log";

const EXAMPLES: &str = "Examples:
  kodiak logs -f -n 20
  kodiak logs | grep REQUEST_ID
  sudo kodiak logs --data /var/lib/kodiak    the packaged service's journal
A node in the foreground or in a container logs to its standard error instead.";

/// See `kodiak logs --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Logs {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Keep printing new lines.
    #[arg(short, long)]
    follow: bool,
    /// Print only the last lines. Default: all.
    #[arg(short = 'n', long, value_name = "COUNT")]
    lines: Option<u32>,
}

/// Replaces this process, and returns only if that fails.
pub fn run(Logs { data, follow, lines }: Logs) -> Result<()> {
    let folder = data::resolve(&data.unwrap_or_else(data::default_folder));
    let lines = |all: &str| lines.map_or(all.to_owned(), |count| count.to_string());
    if data::packaged_folder().is_some_and(|packaged| data::resolve(&packaged) == folder) {
        let mut journal = Command::new("journalctl");
        journal.args(["--unit=kodiak", "--output=cat", "-n", &lines("all")]).args(follow.then_some("-f"));
        return Err(journal.exec()).context("cannot run journalctl");
    }
    let file = folder.join(FILE);
    ensure!(
        file.try_exists().with_context(|| format!("cannot read {}", file.display()))?,
        "{} does not exist. Only `kodiak up -d` writes it: other nodes log to their standard error",
        file.display()
    );
    let error = Command::new("tail").args(["-n", &lines("+1")]).args(follow.then_some("-F")).arg(file).exec();
    Err(error).context("cannot run tail")
}
