//! Whether reads and writes of objects, the database, the routers and the shared address go on if a node stops now.

use std::collections::BTreeSet;

use anyhow::Result;
use kodiak_storage_api::{Mode, Placement, Protection};
use serde::Serialize;

use super::empty_rings::emptied;
use super::facts::Gathered;
use super::failover::{Failover, has_working_database};
use super::replicas::{Device, Inventory, Replicas, can_survey};
use super::{Node, cloud};
use crate::config::settings::Settings;
use crate::local::Status;
use crate::text::count;

/// The answer to "may this node stop?".
#[derive(Clone, Debug, Serialize)]
pub struct StopVerdict {
    pub may_stop: bool,
    /// What would fail, and then the likely causes. Each is a sentence.
    pub reasons: Vec<String>,
}

/// What stopping a node would do to a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
    NoQuorum,
    MissedWrites,
    NoWrites,
    Unknown,
}

const HARMS: [(Harm, &str); 4] = [
    (Harm::NoQuorum, "would have too few replicas for reads"),
    (Harm::MissedWrites, "would have unreadable objects until other replicas are repaired"),
    (Harm::NoWrites, "would have too few replicas for writes"),
    (Harm::Unknown, "could not be compared, so other replicas may lack writes"),
];

/// Whether the partition accepts writes on these primaries. See `docs/design/erasure-coding.md` for fragments.
fn accepts_writes(replicas: &Replicas<'_>, stays: impl Fn(&&Device<'_>) -> bool) -> bool {
    let remaining: Vec<&Device<'_>> = replicas.up.iter().filter(stays).collect();
    let writable = remaining.iter().filter(|device| !device.is_full).count();
    let Some(Protection::Erasure(code)) = replicas.rule.blocks else {
        return writable >= if replicas.rule.mode == Mode::Available { 1 } else { replicas.majority() };
    };
    let lacks_a_device = |node: &&&str| {
        remaining.iter().filter(|it| it.node == **node).count()
            < replicas.assigned.iter().filter(|it| it == node).count()
    };
    let incomplete_nodes: BTreeSet<_> = replicas.assigned.iter().filter(lacks_a_device).collect();
    let quorum = if incomplete_nodes.len() <= 1 { code.data() } else { code.write_quorum() };
    writable == remaining.len() && writable >= quorum
}

fn harm(replicas: &Replicas<'_>, name: &str, unready: &BTreeSet<&str>, may_be_needed: bool) -> Option<Harm> {
    let sets = || replicas.holders.iter().flatten();
    if !may_be_needed && replicas.up.iter().chain(sets().flatten()).all(|device| device.node != name) {
        if replicas.counts_handoffs && replicas.holders.is_none() {
            return Some(Harm::Unknown);
        }
        // The node may hold the source of a backfill, without being a primary.
        return (replicas.is_available() && replicas.may_hide_writes()).then_some(Harm::NoQuorum);
    }
    let stays = |device: &&Device<'_>| device.node != name && !unready.contains(device.node);
    let remaining = |devices: &[Device<'_>]| devices.iter().filter(stays).count();
    let depends_on_it = |set: &Vec<Device<'_>>| {
        (may_be_needed || set.iter().any(|device| device.node == name))
            && remaining(set) < replicas.copies_needed()
    };

    if remaining(&replicas.complete) < replicas.read_quorum() {
        Some(Harm::NoQuorum)
    } else if sets().any(depends_on_it) {
        Some(Harm::MissedWrites)
    } else if accepts_writes(replicas, |_| true) && !accepts_writes(replicas, stays) {
        Some(Harm::NoWrites)
    } else {
        replicas.holders.is_none().then_some(Harm::Unknown)
    }
}

fn why_unready(status: &Status) -> Option<&str> {
    let lacks_report = status.report.file_systems.is_empty() && !status.devices.is_empty();
    status.report.unready.as_deref().or(lacks_report.then_some("it has sent no report"))
}

/// Why another node cannot be relied on.
fn causes(Node { name, status, .. }: &Node) -> Vec<String> {
    let status = match status {
        Ok(status) => status,
        Err(problem) => return vec![format!("Node {name} is down ({problem}).")],
    };
    let devices = status.devices.iter().filter_map(|device| {
        let state = match device {
            it if it.failed => "has failed",
            it if it.missing > 0 => "is being backfilled",
            it if status.report.full_devices.contains(&it.name) => "is full",
            _ => return None,
        };
        Some(format!("Device {} of node {name} {state}.", device.name))
    });
    why_unready(status)
        .into_iter()
        .map(|why| format!("Node {name} is not ready: {why}."))
        .chain(devices)
        .collect()
}

fn is_last_proxy(nodes: &[Node], name: &str) -> bool {
    let serves = |node: &&Node| {
        let status = node.status.as_ref();
        status.is_ok_and(|it| !it.report.lacks_proxy && (node.name == name || why_unready(it).is_none()))
    };
    nodes.iter().filter(serves).map(|node| node.name.as_str()).eq([name])
}

pub fn may_stop(placement: &Placement, nodes: &[Node], name: &str) -> StopVerdict {
    let mut reasons = Vec::new();
    match nodes.iter().find(|node| node.name == name) {
        None => reasons.push(format!("There is no node {name}.")),
        Some(node) if node.devices == 0 => {}
        Some(node) => {
            let is_unready = |node: &&Node| node.status.as_ref().is_ok_and(|it| why_unready(it).is_some());
            let unready = nodes.iter().filter(is_unready).map(|node| node.name.as_str()).collect();
            let harm_to = |replicas: Replicas<'_>| {
                // A node that does not respond to this caller may still serve others.
                let may_be_needed = node.status.is_err() && replicas.assigned.contains(&name);
                harm(&replicas, name, &unready, may_be_needed)
            };
            let inventory = Inventory::of(placement, nodes).without(&emptied(nodes));
            let harms: Vec<Harm> = inventory.partitions().filter_map(harm_to).collect();
            for (kind, effect) in HARMS {
                let partitions = harms.iter().filter(|harm| **harm == kind).count();
                reasons.extend(
                    (partitions > 0).then(|| format!("{} {effect}.", count(partitions, "partition"))),
                );
            }
            if harms.contains(&Harm::Unknown) && !can_survey(nodes) {
                reasons.push("Nodes before 0.4.0 can be compared only while no client writes.".into());
            }
        }
    }

    if reasons.is_empty() && is_last_proxy(nodes, name) {
        reasons.push("No other node with the proxy role is ready for S3 and Swift requests.".into());
    }

    reasons.extend(Failover::of(nodes).reasons_to_keep(name));

    let may_stop = reasons.is_empty();
    if !may_stop {
        reasons.extend((nodes.len() == 1).then(|| "The store has no other node.".to_owned()));
        reasons.extend(nodes.iter().filter(|node| node.name != name).flat_map(causes));
    }
    StopVerdict { may_stop, reasons }
}

/// Like [`may_stop`], and also requires that the node's highly available servers could restart elsewhere. Blocks.
pub(crate) fn may_stop_with_servers(
    settings: &Settings,
    placement: &Placement,
    nodes: &[Node],
    name: &str,
) -> Result<StopVerdict> {
    let verdict = may_stop(placement, nodes, name);
    // Asking the nodes takes seconds if one hangs.
    if !verdict.may_stop || !has_working_database(nodes) {
        return Ok(verdict);
    }

    let facts = Gathered::from_nodes(settings, nodes)?.facts;
    let failover = Failover::default().with_servers(cloud::servers(&facts));
    let mut reasons: Vec<String> = failover.reasons_to_keep(name).collect();

    let is_read = facts.values().any(|facts| matches!(facts.cloud, Some(Ok(_))));
    if settings.compute.is_some() && !is_read {
        reasons.push("Whether the highly available servers could restart on other hosts is unknown.".into());
    }
    Ok(StopVerdict { may_stop: reasons.is_empty(), reasons })
}
