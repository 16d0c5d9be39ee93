//! Whether the objects survive the loss of a zone or a region, and what keeping them apart costs.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_ring::{Device, Ring};
use kodiak_storage_api::Placement;
use serde::Serialize;

use super::margin::{Domains, Margins};
use crate::finding::{Code, Finding};
use crate::text::count;

/// With fewer, one of them holds at least half of some replicas.
const MIN_FOR_MAJORITY: usize = 3;
/// A smaller share can come from rounding.
const MIN_UNUSED_PERCENT: u64 = 3;

/// The zones, or the regions, of a store that has several.
#[derive(Serialize)]
pub(super) struct Level {
    #[serde(skip)]
    noun: &'static str,
    total: usize,
    objects_may_fail: Domains,
    /// The share of the default policy's disks that is still free when the first of them is full.
    unused_percent: u64,
    /// The one that fills first.
    fullest: String,
    /// Otherwise each has one node, and the margin of the nodes says it all.
    #[serde(skip)]
    groups_nodes: bool,
}

impl Level {
    pub fn zones(placement: &Placement, margins: &Margins) -> Option<Level> {
        let has_regions = names(&placement.accounts, |device| device.region).len() > 1;
        let name = |Device { region, zone, .. }: &Device| match has_regions {
            true => format!("zone {zone} of region {region}"),
            false => format!("zone {zone}"),
        };
        Level::of("zone", name, placement, within_nodes(margins.zones, margins))
    }

    pub fn regions(placement: &Placement, margins: &Margins) -> Option<Level> {
        let name = |device: &Device| format!("region {}", device.region);
        Level::of("region", name, placement, within_nodes(margins.regions, margins))
    }

    fn of(
        noun: &'static str,
        name: impl Fn(&Device) -> String,
        placement: &Placement,
        objects_may_fail: Domains,
    ) -> Option<Level> {
        let total = Some(names(&placement.accounts, &name).len()).filter(|total| *total > 1)?;
        let ring = &placement.objects[usize::from(placement.default_policy.0)].ring;
        let (fullest, unused_percent) = fullest(ring, name)?;
        let groups_nodes = names(&placement.accounts, |device| device.node.clone()).len() > total;
        Some(Level { noun, total, objects_may_fail, unused_percent, fullest, groups_nodes })
    }

    pub fn line(&self) -> Option<String> {
        let Level { noun, total, unused_percent, fullest, .. } = self;
        let some = |number| if number == 0 { format!("no {noun}") } else { count(number, noun) };
        let mut line = format!(
            "of {total}, objects survive the loss of {} without an outage, {} without data loss",
            some(self.objects_may_fail.without_outage),
            some(self.objects_may_fail.without_data_loss)
        );
        if *unused_percent >= MIN_UNUSED_PERCENT {
            line += &format!("; {unused_percent}% of the space stays unused, because {fullest} fills first");
        }
        self.groups_nodes.then_some(line)
    }

    /// Call it only while no failure or repair explains a missing margin.
    pub fn finding(&self, margins: &Margins) -> Option<Finding> {
        let noun = self.noun;
        let is_exposed = self.objects_may_fail.without_outage == 0 && margins.without_outage.nodes > 0;
        let message = format!(
            "The loss of one {noun} would make objects unavailable. Run `kodiak cluster rebalance`. If it moves nothing, \
             add nodes to the {noun}s that have the fewest."
        );
        (is_exposed && self.total >= MIN_FOR_MAJORITY)
            .then(|| Code::ZONE_UNPROTECTED.finding(message).about(noun))
    }
}

/// Whatever leaves no margin for nodes, such as a missing report, leaves none for a group of them.
fn within_nodes(domains: Domains, margins: &Margins) -> Domains {
    Domains {
        without_outage: domains.without_outage.min(margins.without_outage.nodes),
        without_data_loss: domains.without_data_loss.min(margins.without_data_loss.nodes),
    }
}

fn names<T: Ord>(ring: &Ring, name: impl Fn(&Device) -> T) -> BTreeSet<T> {
    ring.devices().filter(|device| device.weight > 0.0).map(name).collect()
}

/// The domain with the most replicas for its weight, and the percentage of all space that is free when it is full.
fn fullest(ring: &Ring, name: impl Fn(&Device) -> String) -> Option<(String, u64)> {
    let mut replicas = BTreeMap::new();
    for device in ring.all_partitions().flat_map(|partition| ring.primaries(partition)) {
        *replicas.entry(device.id).or_insert(0.0) += 1.0;
    }

    let mut domains = BTreeMap::<String, (f64, f64)>::new();
    for device in ring.devices().filter(|it| it.weight > 0.0 && replicas.contains_key(&it.id)) {
        let (held, weight) = domains.entry(name(device)).or_default();
        *held += replicas[&device.id];
        *weight += device.weight;
    }

    let (held, weight) = domains.values().fold((0.0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let loads = domains.into_iter().map(|(name, (held, weight))| (name, held / weight));
    let (name, load) = loads.max_by(|a, b| a.1.total_cmp(&b.1))?;
    Some((name, (100.0 * (1.0 - held / weight / load)).round() as u64))
}
