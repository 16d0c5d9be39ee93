//! The health of the store, as `kodiak status` and the dashboard report it.

mod disks;
pub mod dispersion;
mod margin;
mod summary;
mod transfers;

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use kodiak_dashboard::status::Assessment;
use kodiak_storage_api::Placement;

use crate::config::settings::Settings;
use crate::layout::{self, PolicyLayout, Shortfall};
use crate::local::{self, Request};
use crate::object_plane::placement;
use crate::operator::Operator;
use crate::output::complain;
use crate::recovery::kit::reminder;
pub use summary::{Health, Summary};
pub use transfers::Transfers;

pub const MAX_USED_PERCENT: u64 = 90;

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

/// What `kodiak status` prints, for the admin API of the running node. Blocks.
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
            status.is_ok() || crate::config::running::endpoints(folder).is_none(),
            "the running node does not respond to this release's commands. Restart it"
        );
        let node =
            Node { name: settings.cluster.node.clone(), devices: settings.storage.devices.len(), status };
        return Ok((placement::placement(settings)?, vec![node]));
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
    Ok((operator.map().placement(placement::key(settings)?)?, nodes.collect()))
}
