//! Which devices hold each partition's data, from the nodes' reports and the survey.

use std::collections::{HashMap, HashSet};

use kodiak_storage_api::{Mode, Partition, Placement, Protection, Tree};
use kodiak_storage_node::repair::survey::{DeviceName, Gap, Scope};

use super::Node;
use crate::dispersion::{Wanted, wanted};

/// A device that is in service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Device<'a> {
    pub node: &'a str,
    pub name: &'a str,
    /// Its disk within the node. A device whose disk is unknown counts as a disk of its own.
    pub disk: Result<u64, &'a str>,
    /// The same, but devices whose indexes share a disk count as one.
    pub outage_disk: Result<u64, &'a str>,
    /// The region and the zone of its node.
    pub zone: (u32, u32),
    pub is_full: bool,
    pub is_slow: bool,
    /// It serves nothing that it has not backfilled.
    pub is_rolled_back: bool,
}

/// What a device has reported of one tree.
struct Contents<'a> {
    device: Device<'a>,
    lacking: HashSet<u32>,
    digests: HashMap<u32, u64>,
    is_surveyed: bool,
}

/// How a tree's data is stored.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    pub mode: Mode,
    /// `None` for accounts, containers and object records, which are read from a quorum.
    pub blocks: Option<Protection>,
}

/// The state of one partition.
pub(super) struct Replicas<'a> {
    pub rule: Rule,
    /// The device class that its ring is limited to.
    pub class: Option<&'a str>,
    /// Handoffs can hold the only copies of a write.
    pub counts_handoffs: bool,
    /// The node of each primary in the ring.
    pub assigned: Vec<&'a str>,
    /// The primaries that are in service.
    pub up: Vec<Device<'a>>,
    /// Those that are not being backfilled.
    pub complete: Vec<Device<'a>>,
    /// Each set of devices that alone holds some write. It is empty if the complete primaries have every write, and
    /// `None` if that is unknown.
    pub holders: Option<Vec<Vec<Device<'a>>>>,
}

impl Replicas<'_> {
    pub fn majority(&self) -> usize {
        self.assigned.len() / 2 + 1
    }

    /// The intact copies or fragments from which a write can be restored.
    pub fn copies_needed(&self) -> usize {
        match self.rule.blocks {
            Some(Protection::Erasure(code)) => code.data(),
            Some(Protection::Replicated) | None => 1,
        }
    }

    /// The complete primaries that a read needs after a failure.
    pub fn read_quorum(&self) -> usize {
        if self.rule.blocks.is_some() { self.copies_needed() } else { self.majority() }
    }

    pub fn is_available(&self) -> bool {
        if self.up.len() < self.assigned.len() {
            return self.complete.len()
                >= if self.rule.mode == Mode::Available { 1 } else { self.read_quorum() };
        }
        // While every primary responds, half of them overlap every majority. One or two are served during a backfill.
        match self.rule.blocks {
            Some(Protection::Erasure(code)) => self.complete.len() >= code.data(),
            _ if self.complete.is_empty() && self.up.iter().all(|it| it.is_rolled_back) => false,
            _ if self.assigned.len() <= 2 => true,
            _ => self.complete.len() >= self.read_quorum().min(self.assigned.len().div_ceil(2)),
        }
    }

    /// The fewest complete primaries that hold a write which has not waited for the slow ones, if any is slow.
    pub fn without_slow(&self) -> Option<Vec<Device<'_>>> {
        self.complete.iter().find(|device| device.is_slow)?;
        let quorum = match self.rule.blocks {
            Some(Protection::Erasure(code)) => code.write_quorum(),
            Some(Protection::Replicated) | None => self.majority(),
        };
        let (slow, mut holders): (Vec<_>, Vec<_>) = self.complete.iter().partition(|device| device.is_slow);
        holders.extend(slow.into_iter().take(quorum.saturating_sub(holders.len())));
        Some(holders)
    }

    /// Whether a write can have been acknowledged without any primary that is complete now.
    pub fn may_hide_writes(&self) -> bool {
        let quorum = if self.copies_needed() > 1 { self.copies_needed() } else { self.majority() };
        self.assigned.len() - self.complete.len() >= quorum
    }
}

/// Everything that the nodes have reported about their replicas.
pub(super) struct Inventory<'a> {
    placement: &'a Placement,
    rings: Vec<Wanted>,
    contents: HashMap<(&'a str, &'a str, Tree), Contents<'a>>,
    with_handoffs: HashSet<Tree>,
    has_write_affinity: bool,
    gaps: HashMap<(Tree, u32), &'a Gap>,
    /// Partitions with a wrong fragment, which its device counts as intact.
    suspects: HashSet<(Tree, u32)>,
}

pub(super) fn can_survey(nodes: &[Node]) -> bool {
    nodes.iter().flat_map(|node| &node.status).any(|status| status.report.can_survey)
}

/// In a cluster with several regions, a node that cannot tell is assumed to have one.
fn may_have_write_affinity(placement: &Placement, nodes: &[Node]) -> bool {
    let regions: HashSet<u32> = placement.accounts.devices().map(|device| device.region).collect();
    nodes.iter().any(|node| match &node.status {
        Ok(status) if status.report.can_survey => status.report.has_write_affinity,
        _ => regions.len() > 1,
    })
}

impl<'a> Inventory<'a> {
    pub fn of(placement: &'a Placement, nodes: &'a [Node]) -> Inventory<'a> {
        let survey = nodes.iter().flat_map(|node| &node.status).find_map(|status| status.survey.as_ref());
        let gaps = survey.into_iter().flat_map(|survey| &survey.gaps);
        let mut inventory = Inventory {
            placement,
            rings: wanted(placement),
            contents: HashMap::new(),
            with_handoffs: HashSet::new(),
            has_write_affinity: may_have_write_affinity(placement, nodes),
            gaps: gaps.map(|gap| ((gap.tree, gap.partition), gap)).collect(),
            suspects: HashSet::new(),
        };
        let slow = super::slow::devices(nodes);
        let zones: HashMap<_, _> =
            placement.accounts.devices().map(|it| (&it.node, (it.region, it.zone))).collect();
        for (node, status) in nodes.iter().filter_map(|node| Some((&node.name, node.status.as_ref().ok()?))) {
            inventory.suspects.extend(&status.report.suspect_partitions);
            for holding in &status.holdings {
                let name = &holding.device;
                let disk = status.report.disks.get(name).copied().ok_or(name.as_str());
                let outage_disk = status.report.outage_disk(name).ok_or(name.as_str());
                let contents = Contents {
                    device: Device {
                        node,
                        name,
                        disk,
                        outage_disk,
                        zone: zones.get(node).copied().unwrap_or_default(),
                        is_slow: slow.contains_key(&(node.as_str(), name.as_str())),
                        is_full: status.report.full_devices.contains(name),
                        is_rolled_back: status.report.rolled_back.contains(name),
                    },
                    lacking: holding.lacking.iter().copied().collect(),
                    digests: holding.whole.iter().copied().collect(),
                    is_surveyed: survey
                        .is_some_and(|it| !it.unreachable.contains(&(node.clone(), name.clone()))),
                };
                // A node that lags by a map does not know a new policy's trees yet.
                for tree in inventory.rings.iter().map(|wanted| wanted.tree) {
                    let empty = || Contents { lacking: HashSet::new(), digests: HashMap::new(), ..contents };
                    inventory.contents.entry((node, name, tree)).or_insert_with(empty);
                }
                inventory.contents.insert((node, name, holding.tree), contents);
                inventory.with_handoffs.extend((holding.for_others > 0).then_some(holding.tree));
            }
        }
        inventory
    }

    /// The same without the partitions of these trees.
    pub fn without(mut self, trees: &[Tree]) -> Inventory<'a> {
        self.rings.retain(|wanted| !trees.contains(&wanted.tree));
        self
    }

    /// The survey that is needed, unless the reported digests already agree.
    pub fn survey_scope(&self) -> Option<Scope> {
        self.partitions().find(|replicas| replicas.holders.is_none())?;
        let working: HashSet<_> = self.contents.keys().map(|(node, name, _)| (*node, *name)).collect();
        let devices = self.rings.iter().flat_map(|wanted| wanted.ring.devices());
        let down = devices.filter(|it| !working.contains(&(it.node.as_str(), it.name.as_str())));
        let mut scope = Scope::default();
        scope.excluded = down.map(|device| (device.node.clone(), device.name.clone())).collect();
        scope.has_write_affinity = self.has_write_affinity;
        Some(scope)
    }

    pub fn partitions(&self) -> impl Iterator<Item = Replicas<'_>> {
        self.rings.iter().flat_map(move |wanted| {
            wanted.ring.all_partitions().map(move |partition| self.replicas(wanted, partition))
        })
    }

    fn rule(&self, tree: Tree) -> Rule {
        let (Tree::Objects(index) | Tree::Blocks(index)) = tree else {
            return Rule { mode: Mode::Strict, blocks: None };
        };
        let policy = &self.placement.objects[usize::from(index.0)];
        Rule { mode: policy.mode, blocks: matches!(tree, Tree::Blocks(_)).then_some(policy.protection) }
    }

    fn replicas<'s>(&'s self, wanted: &'s Wanted, partition: Partition) -> Replicas<'s> {
        let tree = wanted.tree;
        let number = partition.number();
        let rule = self.rule(wanted.tree);
        let find = |node: &'s str, name: &'s str| self.contents.get(&(node, name, tree));
        let primaries = || wanted.ring.primaries(partition).take(wanted.replicas);
        let up: Vec<&Contents<'_>> = primaries().filter_map(|it| find(&it.node, &it.name)).collect();
        let complete: Vec<_> = up.iter().filter(|it| !it.lacking.contains(&number)).collect();

        let counts_handoffs = rule.mode == Mode::Available
            || self.has_write_affinity && rule.blocks == Some(Protection::Replicated);
        let may_differ = counts_handoffs && self.with_handoffs.contains(&tree)
            || complete.windows(2).any(|pair| pair[0].digests.get(&number) != pair[1].digests.get(&number));
        let devices = |names: &'s Vec<DeviceName>| {
            names.iter().filter_map(|(node, name)| Some(find(node, name)?.device)).collect()
        };
        let holders = match self.gaps.get(&(tree, number)) {
            _ if self.suspects.contains(&(tree, number)) => None,
            // The device has reported by other rings.
            _ if complete.iter().any(|it| !it.digests.contains_key(&number)) => None,
            _ if !may_differ => Some(Vec::new()),
            _ if complete.iter().any(|it| !it.is_surveyed) => None,
            Some(gap) => gap.holders.as_ref().map(|sets| sets.iter().map(devices).collect()),
            None => Some(Vec::new()),
        };
        Replicas {
            rule,
            class: wanted.ring.classes().limit(),
            counts_handoffs,
            assigned: primaries().map(|it| it.node.as_str()).collect(),
            up: up.iter().map(|it| it.device).collect(),
            complete: complete.iter().map(|it| it.device).collect(),
            holders,
        }
    }
}
