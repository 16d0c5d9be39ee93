//! `kodiak status`: the health of the store on one screen.

mod disks;
mod margin;
mod summary;
mod transfers;

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use kodiak_dashboard::status::Assessment;
use kodiak_storage_api::Placement;

use crate::layout::{self, PolicyLayout, Shortfall};
use crate::local::{self, Request};
use crate::operator::Operator;
use crate::output::{complain, say};
use crate::recovery::kit::reminder;
use crate::settings::Settings;
use crate::{data, serve};
use summary::{Health, Summary};
use transfers::Transfers;

const MAX_USED_PERCENT: u64 = 90;
const EXAMPLES: &str = "Examples:
  kodiak status --data /srv/kodiak
  kodiak status --json

Exit codes:
  0  healthy, or unprotected: everything works, but one failed disk would lose data
  1  the command failed
  2  degraded: something is being repaired, or needs attention
  3  critical: some data is unavailable or lost";

/// See `kodiak status --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Status {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// A disk that is fuller than this needs attention.
    #[arg(long, value_name = "PERCENT", default_value_t = MAX_USED_PERCENT, value_parser = clap::value_parser!(u64).range(..=100))]
    max_used: u64,
}

/// A node, and what it reports or why it does not.
pub struct Node {
    name: String,
    devices: usize,
    status: Result<local::Status, String>,
}

impl Node {
    /// See [`crate::report::Report::has_lost_records`].
    pub fn has_lost_records(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.report.has_lost_records)
    }
}

/// Runs the command.
pub fn run(arguments: Status) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    crate::checkpoint::restore::check_complete(&folder)?;
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let (placement, nodes) = gather(&folder, &settings)?;
    let (shortfall, reminder) = (Shortfall::advice(&folder, &settings)?, reminder(&folder));
    let summary = Summary::of(&placement, &nodes, shortfall, reminder, arguments.max_used)
        .with_transfers(|| Transfers::gather(&folder, &settings));
    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&summary)?)
    } else {
        say!("{summary}")
    }
    match summary.health {
        Health::Healthy | Health::Unprotected => Ok(()),
        Health::Degraded => std::process::exit(2),
        Health::Critical => std::process::exit(3),
    }
}

/// What the command prints, for the admin API of the running node. Blocks.
pub fn assess(folder: &Path, settings: &Settings) -> Result<Assessment> {
    let (placement, nodes) = match &settings.cluster.folder {
        Some(home) => members(&Operator::at(home, &settings.cluster, None)?, settings)?,
        None => gather(folder, settings)?,
    };
    let shortfall = Shortfall::advice(folder, settings)?;
    let summary = Summary::of(&placement, &nodes, shortfall, reminder(folder), MAX_USED_PERCENT)
        .with_transfers(|| Transfers::gather(folder, settings));
    let mut assessment = Assessment::from(summary);
    assessment.disks = nodes.iter().flat_map(disks::of).collect();
    Ok(assessment)
}

/// The policies, with the device sizes that the nodes report. A device that is down counts as the smallest.
pub fn layouts(placement: &Placement, nodes: &[Node]) -> Vec<PolicyLayout> {
    let mut sizes = HashMap::new();
    for (node, status) in nodes.iter().filter_map(|node| Some((&node.name, node.status.as_ref().ok()?))) {
        let file_system = |name: &String| status.report.file_systems.get(name);
        for device in status.devices.iter().filter(|device| !device.failed) {
            let own = file_system(&device.name);
            let sharing = status
                .devices
                .iter()
                .filter(|other| own.is_some() && file_system(&other.name) == own)
                .count();
            sizes.insert((node.clone(), device.name.clone()), device.total / sharing.max(1) as u64);
        }
    }
    let smallest = sizes.values().min().unwrap_or(&0);
    layout::policies(placement, |device| {
        *sizes.get(&(device.node.clone(), device.name.clone())).unwrap_or(smallest)
    })
}

/// The newest rings, and the report of each node.
pub fn gather(folder: &Path, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    if settings.cluster.folder.is_none() {
        let status = local::ask(settings, &Request::Status)?.ok_or_else(|| "it is not running".into());
        anyhow::ensure!(
            status.is_ok() || crate::running::endpoints(folder).is_none(),
            "the running node does not respond to this release's commands. Restart it"
        );
        let node =
            Node { name: settings.cluster.node.clone(), devices: settings.storage.devices.len(), status };
        return Ok((serve::placement(settings)?, vec![node]));
    }
    let mut operator = Operator::open(folder)?;
    // With every node down, the stored map has to do.
    let _ = operator.refresh();
    for name in settings.cluster.peers.keys().filter(|name| operator.map().member(name).is_none()) {
        complain(format_args!("Warning: cluster.peers names {name}, which is not a member."));
    }
    members(&operator, settings)
}

fn members(operator: &Operator, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    let responses = operator.statuses().into_iter().zip(operator.holdings()).zip(operator.reports());
    let nodes = operator.map().members.iter().zip(responses).map(|(member, ((status, holdings), report))| {
        let status = status.and_then(|it| {
            Ok(local::Status { devices: it.devices, holdings: holdings?.1, report, rings: String::new() })
        });
        Node { name: member.name.clone(), devices: member.devices.len(), status }
    });
    Ok((operator.map().placement(serve::key(settings)?)?, nodes.collect()))
}
