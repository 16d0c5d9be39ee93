//! Estimates what each device receives from a change of the rings, and refuses one that may not fit.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Result, bail, ensure};
use bytesize::ByteSize;
use kodiak_storage_api::{Placement, Tree};

use super::Review;
use crate::classes;
use crate::dispersion::{Wanted, wanted};

/// The estimate of the data is raised by one part in so many.
const MARGIN: u64 = 10;
/// A device of a node that is down may receive this much unchecked. It is the smallest default reserve.
const UNCHECKED_BYTES: u64 = 16 << 20;

/// Bytes by node and device.
pub type DeviceBytes = BTreeMap<(String, String), u64>;

/// Partition replicas by node, device, tree and partition.
type Replicas<'a> = HashSet<(&'a str, &'a str, Tree, u32)>;

impl Review {
    /// Refuses the rings `after` if a device to which they give more has too little space for that and its backfill.
    /// Other devices do not count, so that a change can relieve a full one and a command can be repeated.
    pub fn check_fits(&self, after: &Placement) -> Result<()> {
        let added = self.incoming(after);
        let mut incoming = self.incoming_with_backfills(after);
        incoming.retain(|device, _| added.get(device).is_some_and(|bytes| *bytes > 0));
        self.check_spare_bytes(&incoming)
    }

    /// The approximate bytes that each device receives from the change that leads to `after`.
    pub fn incoming(&self, after: &Placement) -> DeviceBytes {
        self.received(after, &Replicas::new())
    }

    /// Like [`Review::incoming`], with the running backfills that `after` still needs.
    pub fn incoming_with_backfills(&self, after: &Placement) -> DeviceBytes {
        let mut lacking = Replicas::new();
        for node in &self.nodes {
            for it in node.holdings() {
                lacking.extend(it.lacking.iter().map(|number| (&*node.name, &*it.device, it.tree, *number)));
            }
        }
        self.received(after, &lacking)
    }

    fn received(&self, after: &Placement, lacking: &Replicas<'_>) -> DeviceBytes {
        let mut incoming = DeviceBytes::new();
        for (old, new) in wanted(&self.placement).iter().zip(wanted(after)) {
            let bytes = self.partition_bytes(old);
            for partition in new.ring.all_partitions() {
                let mut before = old.ring.primaries(partition).take(old.replicas);
                for device in new.ring.primaries(partition).take(new.replicas) {
                    let is_new = before.next().is_none_or(|it| it.id != device.id);
                    if is_new
                        || lacking.contains(&(&*device.node, &*device.name, new.tree, partition.number()))
                    {
                        let sum = incoming.entry((device.node.clone(), device.name.clone())).or_default();
                        *sum = sum.saturating_add(bytes);
                    }
                }
            }
        }
        incoming
    }

    /// The approximate bytes of one replica of one partition. It is the mean of those that were measured, which leaves
    /// out the devices that are down.
    fn partition_bytes(&self, wanted: &Wanted) -> u64 {
        let usage = self.stocks.values().flat_map(|stock| &stock.usage);
        let total = usage
            .filter(|(tree, _)| *tree == wanted.tree)
            .map(|(_, bytes)| *bytes)
            .fold(0, u64::saturating_add);

        let measured = self.nodes.iter().filter(|node| self.stocks.contains_key(&node.name));
        let holdings = measured.flat_map(|node| node.holdings()).filter(|it| it.tree == wanted.tree);
        let held: u64 = holdings.map(|it| it.whole.len() as u64 + it.for_others).sum();
        let assigned = u64::from(wanted.ring.partitions()) * wanted.replicas as u64;
        total.div_ceil(if held == 0 { assigned } else { held.min(assigned) })
    }

    /// Like [`Review::check_spare_bytes`], but only while every device is complete.
    pub fn check_space(&self, incoming: &DeviceBytes) -> Result<()> {
        for node in self.nodes.iter().filter(|_| !incoming.is_empty()) {
            ensure!(
                node.report().is_none_or(|it| it.failures.is_empty() && it.backfilling.is_empty()),
                "a device of node {} has failed or is being backfilled, so the amount of data is unknown. Wait for \
                 `kodiak cluster watch`, or use --force",
                node.name
            );
        }
        self.check_spare_bytes(incoming)
    }

    /// Refuses moves that may not fit. Data that leaves a device does not count, because it may leave last.
    pub fn check_spare_bytes(&self, incoming: &DeviceBytes) -> Result<()> {
        self.check_demands(incoming, |_, _| 0)
    }

    /// Like [`Review::check_spare_bytes`], for a background copy. It also needs the space that it leaves to clients.
    pub fn check_copy_fits(&self, incoming: &DeviceBytes) -> Result<()> {
        self.check_demands(incoming, |node, device| self.headroom(node, device))
    }

    pub(super) fn headroom(&self, node: &str, device: &str) -> u64 {
        self.nodes.iter().find(|it| it.name == node).map_or(0, |node| node.headroom(device))
    }

    /// The approximate bytes on all disks now, and once the rings have the replica counts of `after`.
    pub fn total_bytes(&self, after: &Placement) -> (u64, u64) {
        let mut totals = (0, 0);
        for (old, new) in wanted(&self.placement).iter().zip(wanted(after)) {
            let replica = self.partition_bytes(old) * u64::from(old.ring.partitions());
            totals.0 += replica * old.replicas as u64;
            totals.1 += replica * new.replicas as u64;
        }
        totals
    }

    fn check_demands(&self, incoming: &DeviceBytes, kept: impl Fn(&str, &str) -> u64) -> Result<()> {
        let mut by_file_system = BTreeMap::<_, (Vec<&str>, u64)>::new();
        for ((node, device), bytes) in incoming {
            let report = self.report(node);
            if let Some(report) = report.filter(|it| it.spare_bytes.contains_key(device)) {
                let (devices, sum) =
                    by_file_system.entry((node, report.file_systems.get(device))).or_default();
                devices.push(device);
                *sum = sum.saturating_add(*bytes);
                continue;
            }
            // A failed device receives nothing until it is replaced.
            ensure!(
                *bytes <= UNCHECKED_BYTES || report.is_some_and(|it| it.failures.contains_key(device)),
                "device {device} of node {node} would receive about {}, and does not report its free space. Start \
                 that node first",
                ByteSize(*bytes)
            );
        }

        let demands = by_file_system.into_iter().map(|((node, _), (devices, bytes))| {
            let spare = self.report(node).map_or(0, |report| report.spare_bytes[devices[0]]);
            let kept = if bytes == 0 { 0 } else { kept(node, devices[0]) };
            Demand { node, devices, needed: bytes.saturating_add(bytes / MARGIN + kept), spare }
        });
        let short: Vec<Demand<'_>> = demands.filter(|it| it.needed > it.spare).collect();
        let Some(worst) = short.iter().max_by_key(|it| it.needed - it.spare) else { return Ok(()) };

        let others = short.iter().filter(|it| (it.node, &it.devices) != (worst.node, &worst.devices));
        let others: Vec<String> = others.map(Demand::subject).collect();
        let others =
            if others.is_empty() { String::new() } else { format!(" Also too full: {}.", others.join("; ")) };
        let class = classes::assigned(&self.placement).get(&(worst.node, worst.devices[0])).copied();
        bail!(
            "the data would not fit: {} needs about {}, and has {} free above its reserve.{others} Add devices{}, or \
             delete data first",
            worst.subject(),
            ByteSize(worst.needed),
            ByteSize(worst.spare),
            class.map(|class| format!(" of class {class}")).unwrap_or_default()
        )
    }
}

/// What a change asks of one file system.
struct Demand<'a> {
    node: &'a str,
    devices: Vec<&'a str>,
    needed: u64,
    spare: u64,
}

impl Demand<'_> {
    fn subject(&self) -> String {
        match self.devices.as_slice() {
            [device] => format!("device {device} of node {}", self.node),
            devices => format!("the file system of devices {} of node {}", devices.join(", "), self.node),
        }
    }
}
