//! Turns the nodes' reports into a verdict and advice.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use bytesize::ByteSize;
use kodiak_dashboard::status::Assessment;
use kodiak_storage_api::{Placement, Policy, Protection};
use serde::Serialize;

use super::Node;
use super::margin::{Margin, Margins, margins};
use super::transfers::Transfers;
use crate::checkpoint::scheduler::CheckpointState;
use crate::layout::{PolicyLayout, count};
use crate::object_plane::standalone::has_single_copies;
use crate::report::Losses;

/// Further advice is only in the JSON.
const LINES_OF_ADVICE: usize = 10;

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Healthy,
    Unprotected,
    Degraded,
    Critical,
}

#[derive(Default, Serialize)]
struct Count {
    up: usize,
    total: usize,
}

impl Count {
    /// A warning if these devices are too few for a policy's writes, although every node is up.
    fn blocks_writes(&self, policy: &Policy, nodes: &Count) -> Option<String> {
        let Protection::Erasure(code) = policy.protection else { return None };
        (nodes.up == nodes.total && self.up + 1 < self.total && self.up < code.write_quorum())
            .then(|| format!("Writes over 16 KiB to {} can fail until a disk is replaced.", policy.name))
    }
}

/// The raw space of the file systems that are in service.
#[derive(Default, Serialize)]
struct Space {
    size_bytes: u64,
    available_bytes: u64,
    fullest_percent: u64,
    /// What compaction is about to add to `available_bytes`.
    reclaimable_bytes: u64,
}

/// Partition replicas that are on their way.
#[derive(Default, Serialize)]
struct Repair {
    backfill: usize,
    handoffs: u64,
    /// Partitions whose replicas differ. A write in progress counts too.
    out_of_sync: usize,
}

/// The JSON output.
#[derive(Serialize)]
pub struct Summary {
    pub health: Health,
    nodes: Count,
    devices: Count,
    policies: Vec<PolicyLayout>,
    may_fail: Margins,
    unavailable_partitions: usize,
    space: Space,
    repair: Repair,
    objects: Losses,
    /// Missing while the store is unavailable.
    transfers: Option<Transfers>,
    checkpoint: Option<CheckpointState>,
    needs_recovery_kit: bool,
    /// What to do next, the most urgent first.
    advice: Vec<String>,
}

fn used_percent(size: u64, available: u64) -> u64 {
    (u128::from(size.saturating_sub(available)) * 100).checked_div(size.into()).unwrap_or(0) as u64
}

fn out_of_sync(nodes: &[Node]) -> usize {
    let mut partitions = HashMap::new();
    for holding in nodes.iter().flat_map(|node| &node.status).flat_map(|status| &status.holdings) {
        for (partition, digest) in &holding.whole {
            let (first, differs) = partitions.entry((holding.tree, partition)).or_insert((digest, false));
            *differs |= *first != digest;
        }
    }
    partitions.values().filter(|(_, differs)| *differs).count()
}

impl Summary {
    pub fn of(
        placement: &Placement,
        nodes: &[Node],
        shortfall: Option<String>,
        reminder: Option<String>,
        max_used: u64,
    ) -> Summary {
        let objects = Losses::of(nodes.iter().flat_map(|node| &node.status).map(|status| &status.report));
        let may_fail = margins(placement, nodes);
        let mut summary = Summary {
            health: Health::Healthy,
            nodes: Count { up: 0, total: nodes.len() },
            devices: Count::default(),
            policies: super::layouts(placement, nodes),
            unavailable_partitions: may_fail.unavailable_partitions,
            may_fail,
            space: Space::default(),
            repair: Repair::default(),
            objects,
            transfers: None,
            checkpoint: nodes
                .iter()
                .flat_map(|node| &node.status)
                .filter_map(|it| it.report.checkpoint.clone())
                .max_by_key(|it| (it.ended, it.running_seconds)),
            needs_recovery_kit: reminder.is_some(),
            advice: Vec::from_iter(objects.alarm()),
        };
        nodes.iter().for_each(|node| summary.add(node, max_used));
        summary.advice.extend(
            placement
                .objects
                .iter()
                .filter_map(|policy| summary.devices.blocks_writes(policy, &summary.nodes)),
        );
        summary.advice.extend(shortfall);
        summary.advice.extend(summary.checkpoint.as_ref().and_then(CheckpointState::advice));
        summary
            .advice
            .extend(summary.policies.iter().filter(|it| it.missing_devices > 0).map(ToString::to_string));
        summary.repair.out_of_sync = out_of_sync(nodes);
        if summary.repair.backfill > 0 || summary.may_fail.lacks_fragments || objects.check_pending {
            summary.advice.push("Wait for the repair before you stop a node: `kodiak cluster watch`.".into());
        }
        if objects.damaged > 0 {
            summary
                .advice
                .push("Some copies are damaged and wait for repair. List them with `kodiak check`.".into());
        }
        summary.health = match summary.may_fail.without_data_loss.disks {
            _ if objects.lost > 0 || summary.unavailable_partitions > 0 => Health::Critical,
            _ if !summary.advice.is_empty() => Health::Degraded,
            0 => Health::Unprotected,
            _ => Health::Healthy,
        };
        if has_single_copies(placement) {
            summary.advice.push("Data with one replica is lost with its disk. Keep a backup, or add replicas (docs/growing.md).".into());
        } else if let Health::Unprotected = summary.health {
            summary.advice.push(
                "Replicas share a disk. Move devices to disks of their own with `kodiak device replace`."
                    .into(),
            );
        }
        summary.advice.extend(reminder);
        summary
    }

    pub fn with_transfers(mut self, gather: impl FnOnce() -> Transfers) -> Summary {
        self.transfers = (self.nodes.up > 0 && self.unavailable_partitions == 0).then(gather);
        if let Some(Transfers { advice, .. }) = self.transfers.as_mut().filter(|it| !it.advice.is_empty()) {
            let mut at = self.advice.len();
            if let Health::Healthy | Health::Unprotected = self.health {
                (self.health, at) = (Health::Degraded, 0);
            }
            self.advice.splice(at..at, advice.drain(..));
        }
        if let Some(transfers) = &mut self.transfers {
            self.advice.append(&mut transfers.reminders);
        }
        self
    }

    fn add(&mut self, Node { name: node, devices, status }: &Node, max_used: u64) {
        self.devices.total += status.as_ref().map_or(*devices, |status| status.devices.len().max(*devices));
        let status = match status {
            Ok(status) => status,
            Err(problem) => return self.advice.push(format!("Node {node} is down ({problem}). Start it.")),
        };
        self.nodes.up += 1;
        self.space.reclaimable_bytes += status.report.reclaimable_bytes;
        self.repair.handoffs += status.holdings.iter().map(|holding| holding.for_others).sum::<u64>();
        let mut disks = BTreeMap::new();
        for device in &status.devices {
            let name = &device.name;
            if device.failed {
                let reason = status.report.failure(name);
                self.advice.push(format!("Device {name} of node {node} has failed: {reason}."));
                continue;
            }
            self.devices.up += 1;
            self.repair.backfill += device.missing;
            disks.entry(status.report.file_systems.get(name).ok_or(name)).or_insert(device);
        }
        for device in disks.into_values() {
            let percent = used_percent(device.total, device.available);
            self.space.size_bytes += device.total;
            self.space.available_bytes += device.available;
            self.space.fullest_percent = self.space.fullest_percent.max(percent);
            // The reserve of a small disk is a large share of it.
            let refuses_writes = status.report.full_devices.contains(&device.name);
            if percent > max_used || refuses_writes {
                let effect = if refuses_writes { " and can refuse writes" } else { "" };
                self.advice.push(format!("Device {} of node {node} is {percent}% full{effect}. Delete objects, or run `kodiak device add`.", device.name));
            }
        }
        self.advice.extend(status.report.problems.iter().map(|problem| format!("Node {node}: {problem}.")));
    }
}

impl fmt::Display for Margin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.disks, self.nodes) {
            (0, _) => f.write_str("nothing"),
            (disks, 0) => f.write_str(&count(disks, "disk")),
            (disks, nodes) => write!(f, "{} or {}", count(disks, "disk"), count(nodes, "node")),
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let used = used_percent(self.size_bytes, self.available_bytes);
        let (size, free) = (ByteSize(self.size_bytes), ByteSize(self.available_bytes));
        write!(f, "{used}% used, {free} free of {size}; the fullest disk has {}%", self.fullest_percent)?;
        match self.reclaimable_bytes {
            0 => Ok(()),
            bytes => write!(f, "; {} of deleted data is being freed", ByteSize(bytes)),
        }
    }
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = [
            (self.backfill, "partition", "to backfill"),
            (self.handoffs as usize, "handoff", "to move"),
            (self.out_of_sync, "partition", "out of sync"),
        ];
        let pending = work.into_iter().filter(|(number, ..)| *number > 0);
        let pending: Vec<_> =
            pending.map(|(number, noun, state)| format!("{} {state}", count(number, noun))).collect();
        if pending.is_empty() { f.write_str("none in progress") } else { f.write_str(&pending.join(", ")) }
    }
}

impl Summary {
    /// The labelled lines that both the command and the dashboard show.
    fn lines(&self) -> Vec<(&'static str, String)> {
        let Summary { health, nodes, devices, may_fail, space, repair, objects, .. } = self;
        let verdict = match (health, self.unavailable_partitions) {
            (Health::Unprotected, _) => {
                format!("{health}: everything works, but one failed disk would lose data")
            }
            (_, 0) => health.to_string(),
            (_, 1) => format!("{health}: 1 partition is unavailable"),
            (_, partitions) => format!("{health}: {partitions} partitions are unavailable"),
        };
        let up = |it: &Count, noun| format!("{} of {}", it.up, count(it.total, noun));
        let mut lines =
            vec![("Health", verdict), ("Up", format!("{}, {}", up(nodes, "node"), up(devices, "device")))];
        if nodes.up > 0 {
            let Margins { without_outage, without_data_loss, .. } = may_fail;
            let pending = if objects.check_pending { "; a check is pending" } else { "" };
            lines.extend(self.policies.iter().map(|policy| ("Policy", policy.to_string())));
            lines.extend([
                (
                    "May fail",
                    format!("{without_outage} without an outage, {without_data_loss} without data loss"),
                ),
                ("Space", space.to_string()),
                ("Repair", repair.to_string()),
                (
                    "Objects",
                    format!("{} known to be lost, {} damaged{pending}", objects.lost, objects.damaged),
                ),
            ]);
        }
        lines.extend(self.transfers.iter().flat_map(Transfers::lines));
        lines.extend(self.checkpoint.iter().map(|it| ("Off-site", it.line())));
        lines
    }
}

impl From<Summary> for Assessment {
    fn from(summary: Summary) -> Assessment {
        let mut assessment = Assessment::default();
        assessment.health = summary.health.to_string();
        assessment.lines =
            summary.lines().into_iter().map(|(label, text)| (label.to_owned(), text)).collect();
        assessment.advice = summary.advice;
        assessment
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = &self.advice;
        self.lines().iter().try_for_each(|(label, text)| writeln!(f, "{label:10}{text}"))?;
        f.write_str(if advice.is_empty() { "\nNothing to do." } else { "\nNext:" })?;
        advice.iter().take(LINES_OF_ADVICE).try_for_each(|line| write!(f, "\n- {line}"))?;
        match advice.len().saturating_sub(LINES_OF_ADVICE) {
            0 => Ok(()),
            more => write!(f, "\n- {more} more: see --json."),
        }
    }
}
