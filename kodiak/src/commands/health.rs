//! `kodiak health`: a probe for containers.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::config::{data, running};
use kodiak_node::output::say;
use kodiak_node::{https, operator};

const EXAMPLES: &str = "Examples:
  kodiak health           a readiness probe
  kodiak health --live    a liveness probe
Exits with 0 if the check passes, and with 1 if not. `kodiak status` reports on the whole store.";

const TIMEOUT: Duration = Duration::from_secs(8);

/// See `kodiak health --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Health {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Only check that the process responds, even while it stops or is cut off from the other nodes.
    #[arg(long)]
    live: bool,
}

/// Asks the node's `/readyz/node`.
pub fn run(arguments: Health) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let endpoints =
        running::endpoints(&folder).with_context(|| format!("no node is serving {}", folder.display()))?;
    let metrics = endpoints.local_metrics().context("this check needs metrics.listen in kodiak.toml")?;
    let url = format!("{}/readyz/node", metrics.trim_end_matches("/metrics"));
    let client = https::probe_client()?;
    operator::runtime()?.block_on(async {
        let response = client.get(url).timeout(TIMEOUT).send().await.context("the node does not respond")?;
        ensure!(
            arguments.live || response.status().is_success(),
            "not ready: {}",
            response.text().await?.trim()
        );
        say!("{}", if arguments.live { "live" } else { "ready" });
        Ok(())
    })
}
