//! `kodiak node may-stop`: whether reads and writes go on without a node.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::config::layers::salvage;
use kodiak_node::config::settings::Settings;
use kodiak_node::health::gather;
use kodiak_node::health::stop::{StopVerdict, may_stop};
use kodiak_node::output::{complain, say};

use crate::commands::cluster::watch::parse_timeout;

pub const EXAMPLES: &str = "Examples:
  kodiak node may-stop n2
  kodiak node may-stop --wait 10m && systemctl restart kodiak

The answer reserves nothing, so ask for one node at a time.

Exit codes:
  0  the node may stop
  1  the command failed
  2  the node may not stop";

const RETRY: Duration = Duration::from_secs(1);
/// How long the question may delay `kodiak down`. A peer that hangs takes up to 5 s of it.
const WARNING_TIMEOUT: Duration = Duration::from_secs(10);

/// See `kodiak node may-stop --help`.
#[derive(Args, Debug)]
pub struct MayStop {
    /// Node name. Default: the local node.
    name: Option<String>,
    /// Keep asking for this long, such as `10m`, until the node may stop.
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    wait: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Data directory of the local node. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

pub fn run(arguments: MayStop) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let name = arguments.name.as_ref().unwrap_or(&settings.cluster.node);

    // Nothing can take over from a standalone node.
    let wait = arguments.wait.filter(|_| settings.cluster.folder.is_some()).unwrap_or_default();
    let begun = Instant::now();
    let mut shown = Vec::new();
    let verdict = loop {
        let asked = Instant::now();
        let verdict = assess(&folder, &settings, name)?;
        if verdict.may_stop || begun.elapsed() >= wait {
            break verdict;
        }
        if verdict.reasons != shown {
            complain(format_args!("Waiting:{}", list(&verdict)));
            shown = verdict.reasons;
        }
        // The assessment competes with the repair.
        std::thread::sleep(RETRY.max(asked.elapsed()));
    };

    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&verdict)?);
    } else if verdict.may_stop {
        say!("Node {name} may stop.");
    } else {
        say!("Node {name} may not stop:{}", list(&verdict));
    }
    if !verdict.may_stop {
        std::process::exit(2);
    }
    Ok(())
}

/// Warns if the cluster cannot spare the member in `folder`. Stopping a standalone node is an obvious outage.
pub fn warn_before_stop(folder: &Path) {
    let settings = salvage::settings(folder);
    let Some(settings) = settings.filter(|settings| settings.cluster.folder.is_some()) else { return };

    let folder = folder.to_owned();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || _ = sender.send(assess(&folder, &settings, &settings.cluster.node)));

    match receiver.recv_timeout(WARNING_TIMEOUT) {
        Ok(Ok(verdict)) if verdict.may_stop => {}
        Ok(Ok(verdict)) => {
            complain(format_args!("Warning: requests can fail while this node is down:{}", list(&verdict)));
        }
        Ok(Err(error)) => {
            complain(format_args!("Warning: cannot tell whether the cluster can spare this node: {error:#}"));
        }
        Err(_) => complain(format_args!(
            "Warning: cannot tell within {} s whether the cluster can spare this node. Check `kodiak status`.",
            WARNING_TIMEOUT.as_secs()
        )),
    }
}

fn assess(folder: &Path, settings: &Settings, name: &str) -> Result<StopVerdict> {
    let (placement, nodes) = gather(folder, settings)?;
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    ensure!(names.contains(&name), "there is no node {name}. The nodes are: {}", names.join(", "));
    Ok(may_stop(&placement, &nodes, name))
}

fn list(verdict: &StopVerdict) -> String {
    verdict.reasons.iter().flat_map(|reason| ["\n  ", reason.as_str()]).collect()
}
