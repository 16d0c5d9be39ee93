//! Brings the rings to what the members and policies say.

use std::collections::BTreeSet;

use kodiak_ring::{Device, NewDevice, RingBuilder, RingError, Standing};
use kodiak_storage_api::Protection;

use super::classes::{devices_per_node, files, require_devices};
use super::protection::keep_fragments;
use super::{ChangeError, Moment, Standings};
use crate::{ClusterMap, Member, Policy, RingFile};

/// A rebalance moves only what evens the devices out; those that are to be empty may take several.
const ROUNDS: usize = 8;
/// Overload of a code's ring: its fragments are kept apart whatever the devices weigh.
const FRAGMENTS_APART: f64 = 1e6;
/// Partitions of a ring that a device may hold in the mean when their number is raised: a hundred times what
/// evens devices out, and as many as comparing replicas has been measured with.
pub(super) const MAX_PARTITIONS_EACH: f64 = 16_384.0;

/// Refuses what leaves a ring fewer devices than it has replicas now, or weakens an erasure code.
pub(super) fn keep_replicas(map: &ClusterMap) -> Result<(), ChangeError> {
    keep_fragments(map)?;
    for (name, file, _) in map.rings() {
        let ring = file.builder().map_err(|error| refuses(&name, &error))?;
        let left = devices_per_node(&map.members, &ring).iter().sum();
        require_devices(&name, &ring, left, ring.replicas().ceil() as usize)?;
        if (left as f64) < ring.replicas() {
            return Err(ChangeError::TooFewDevices { left, replicas: ring.replicas().ceil() as u16 });
        }
    }
    Ok(())
}

/// Replicas of all rings on devices of which `on` says so, by node and name.
pub(super) fn held(map: &ClusterMap, on: impl Fn(&str, &str) -> bool) -> Result<u64, ChangeError> {
    let mut held = 0;
    for (name, file, _) in map.rings() {
        let ring = file.builder().map_err(|error| refuses(&name, &error))?;
        for ((device, _), load) in ring.devices().zip(ring.loads()) {
            if on(&device.node, &device.name) {
                held += load.partitions as u64;
            }
        }
    }
    Ok(held)
}

/// Replicas that a member's devices hold, of all rings.
///
/// # Errors
/// When a ring cannot be read.
pub fn partitions_of(map: &ClusterMap, node: &str) -> Result<u64, ChangeError> {
    held(map, |name, _| name == node)
}

pub(super) fn refuses(ring: &str, error: &RingError) -> ChangeError {
    ChangeError::Ring { ring: ring.to_owned(), error: error.to_string() }
}

/// Refuses to take a device out of the rings while what it has could be all that there is, or nobody can take its place.
/// One that has failed may always go: those who are being filled wait for its answer until then.
pub(super) fn keep_whole(
    map: &ClusterMap,
    (node, name): (&str, &str),
    standings: &Standings,
) -> Result<(), ChangeError> {
    if standings.has_failed(node, name) {
        return Ok(());
    }
    let leaves = |device: &Device| device.node == node && device.name == name;
    let lacks = |device: &Device| !leaves(device) && standings.of(device) != Standing::Whole;
    let takes =
        |device: &&Device| !leaves(device) && device.weight > 0.0 && standings.of(device) != Standing::Away;
    for (of, file, _) in map.rings() {
        let ring = file.ring().map_err(|error| refuses(&of, &error))?;
        let mut held = ring.all_partitions().filter(|partition| ring.primaries(*partition).any(leaves));
        let (node, device) = (node.to_owned(), name.to_owned());
        let is_needed = match ring.replicas() {
            1 if held.next().is_some() => return Err(ChangeError::OnlyReplica { node, device, ring: of }),
            // Whoever has got one of its partitions copies it from the devices that are in the ring.
            1 => ring.devices().any(lacks),
            replicas => {
                let has_heirs = ring.devices().filter(takes).count() >= replicas;
                held.any(|partition| !has_heirs || ring.primaries(partition).any(lacks))
            }
        };
        if is_needed {
            return Err(ChangeError::Needed { node, device, why: standings.why() });
        }
    }
    Ok(())
}

/// About how many replicas are not where they belong, of all rings.
///
/// # Errors
/// When a ring cannot be read.
pub fn unsettled(map: &ClusterMap) -> Result<usize, ChangeError> {
    let members: Vec<Member> = map.active().cloned().collect();
    let of = |file: &RingFile, wanted: Wanted| {
        let mut ring = file.builder()?;
        // Rings of earlier versions went by the weights alone.
        wanted.spread(&mut ring)?;
        let open = wanted.target(&members, &ring) - ring.replicas();
        Ok(ring.unsettled() + (open.max(0.0) * ring.partitions() as f64) as usize)
    };
    let rings = map.rings().zip(Wanted::of_rings(map));
    rings.map(|((name, file, _), wanted)| of(file, wanted).map_err(|error| refuses(&name, &error))).sum()
}

/// Whether a ring gets more replicas as soon as its devices are complete.
pub(crate) fn is_growing(map: &ClusterMap) -> Result<bool, ChangeError> {
    let members: Vec<Member> = map.active().cloned().collect();
    for ((name, file, _), wanted) in map.rings().zip(Wanted::of_rings(map)) {
        let ring = file.builder().map_err(|error| refuses(&name, &error))?;
        if wanted.target(&members, &ring) > ring.replicas() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves what earlier changes could not; whether that leads to fewer [`unsettled`] replicas, so that it comes to an end. A
/// step may only make room for the next ones: where nothing is in their way, these count too.
pub(super) fn go_on(map: &mut ClusterMap, moment: Moment<'_>) -> Result<bool, ChangeError> {
    let before = unsettled(map)?;
    if before == 0 || settle_rings(map, moment)? == 0 {
        return Ok(false);
    }
    let mut ahead = map.clone();
    for _ in 0..ROUNDS {
        if unsettled(&ahead)? < before {
            return Ok(true);
        }
        if !moment.standings.are_whole() || settle_rings(&mut ahead, moment)? == 0 {
            break;
        }
    }
    Ok(false)
}

/// Brings all rings to what the members say, and moves as little as that asks for; how many replicas were moved.
pub(super) fn settle_rings(map: &mut ClusterMap, moment: Moment<'_>) -> Result<usize, ChangeError> {
    let members: Vec<Member> = map.active().cloned().collect();
    let settled = |name: &str, file: &RingFile, wanted: Wanted| {
        let mut ring = file.builder().map_err(|error| refuses(name, &error))?;
        let moved =
            settle_ring(&mut ring, &members, wanted, moment).map_err(|error| refuses(name, &error))?;
        Ok::<_, ChangeError>((RingFile::of(&ring), moved))
    };
    let directories = Wanted::of_directories(map);
    let (accounts, mut moved) = settled("account", &map.accounts, directories)?;
    let (containers, more) = settled("container", &map.containers, directories)?;
    (map.accounts, map.containers) = (accounts, containers);
    moved += more;
    let wanted = Wanted::of_policies(map);
    for (policy, wanted) in map.policies.iter_mut().zip(wanted) {
        let (ring, more) = settled(&policy.name, &policy.ring, wanted)?;
        policy.ring = ring;
        policy.unmoved &= more == 0;
        moved += more;
    }
    Ok(moved)
}

/// Gives rings that have fewer 2^power partitions, each where it was; whether any ring changes.
pub(super) fn increase_part_power(map: &mut ClusterMap, power: u8) -> Result<bool, ChangeError> {
    let mut changes = false;
    let mut increased = |name: &str, file: &RingFile| {
        let mut ring = file.builder().map_err(|error| refuses(name, &error))?;
        if ring.part_power() >= power {
            return Ok(file.clone());
        }
        let devices = ring.usable_devices().count();
        let each = ring.replicas() * f64::from(power).exp2() / devices.max(1) as f64;
        if each > MAX_PARTITIONS_EACH {
            return Err(ChangeError::TooManyPartitions { ring: name.to_owned(), power, each: each as u64 });
        }
        ring.increase_part_power(power).map_err(|error| refuses(name, &error))?;
        changes = true;
        Ok(RingFile::of(&ring))
    };
    map.accounts = increased("account", &map.accounts)?;
    map.containers = increased("container", &map.containers)?;
    for policy in &mut map.policies {
        policy.ring = increased(&policy.name, &policy.ring)?;
    }
    Ok(changes)
}

/// Replicas of a ring.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    replicas: u16,
    /// They are fragments, so the ring never shrinks.
    all: bool,
    /// A node has been admitted and has not started yet.
    expects_nodes: bool,
}

impl Wanted {
    pub(super) fn of(policy: &Policy) -> Wanted {
        let all = matches!(policy.protection, Protection::Erasure(_));
        Wanted { replicas: policy.replicas, all, expects_nodes: false }
    }

    fn of_directories(map: &ClusterMap) -> Wanted {
        let expects_nodes = map.members.iter().any(|member| !member.has_started());
        Wanted { replicas: map.directory_replicas, all: false, expects_nodes }
    }

    fn of_policies(map: &ClusterMap) -> Vec<Wanted> {
        let Wanted { expects_nodes, .. } = Wanted::of_directories(map);
        map.policies.iter().map(|policy| Wanted { expects_nodes, ..Wanted::of(policy) }).collect()
    }

    /// In the order of [`ClusterMap::rings`].
    fn of_rings(map: &ClusterMap) -> impl Iterator<Item = Wanted> + use<> {
        [Wanted::of_directories(map); 2].into_iter().chain(Wanted::of_policies(map))
    }

    /// Gives each replica a machine of its own whatever the machines weigh, if there are enough: two of three replicas are
    /// a majority, and a write that they have acknowledged would be lost with that one machine.
    fn spread(self, ring: &mut RingBuilder) -> Result<(), RingError> {
        let nodes = ring.usable_devices().map(|device| &device.node).collect::<BTreeSet<_>>().len();
        // From three nodes on, an even spread leaves a majority when one fails.
        let crowded = if nodes >= 3 { FRAGMENTS_APART } else { 0.0 };
        let keeps_zones_apart = ring.overload() == FRAGMENTS_APART && groups_nodes(ring);
        let overload = match self.all || keeps_zones_apart {
            true => FRAGMENTS_APART,
            false => ring.overload_for_nodes_apart().unwrap_or(crowded),
        };
        ring.set_overload(overload)
    }

    /// As many as there are devices for.
    fn of_devices(self, members: &[Member], ring: &RingBuilder) -> f64 {
        let holding: usize = devices_per_node(members, ring).iter().sum();
        let most = if self.all { ring.replicas().max(holding as f64) } else { holding as f64 };
        f64::from(self.replicas).min(most).max(1.0)
    }

    /// The count that `ring` should reach with these members. While more nodes are expected, a ring in use does not
    /// outgrow the number of nodes: the copies would fill their disks, only to move again.
    fn target(self, members: &[Member], ring: &RingBuilder) -> f64 {
        let possible = self.of_devices(members, ring);
        if self.all || !self.expects_nodes || !is_in_use(ring) {
            return possible;
        }
        let nodes = devices_per_node(members, ring).len();
        possible.min(ring.replicas().max(nodes as f64))
    }
}

/// Whether there are enough zones for a majority to survive one, and they are not just the nodes. Likewise for regions.
fn groups_nodes(ring: &RingBuilder) -> bool {
    let nodes = BTreeSet::from_iter(ring.usable_devices().map(|device| &device.node)).len();
    let zones = BTreeSet::from_iter(ring.usable_devices().map(|device| (device.region, device.zone)));
    let regions = BTreeSet::from_iter(zones.iter().map(|(region, _)| region)).len();
    [zones.len(), regions].iter().any(|count| (3..nodes).contains(count))
}

/// Makes every ring prefer separate zones to an even fill. A ring of release 0.4.0 does not begin that by itself, because
/// nothing would check that the moves fit.
pub(super) fn prefer_zones(map: &mut ClusterMap) -> Result<(), ChangeError> {
    for file in files(map) {
        let mut ring = file.builder().map_err(|error| refuses("cluster", &error))?;
        ring.set_overload(FRAGMENTS_APART).map_err(|error| refuses("cluster", &error))?;
        *file = RingFile::of(&ring);
    }
    Ok(())
}

/// Whether the ring has assigned its partitions.
fn is_in_use(ring: &RingBuilder) -> bool {
    ring.loads().iter().any(|load| load.partitions > 0)
}

/// Takes one step towards `target` replicas. Returns whether the next step only waits for a backfill to end.
fn resize(ring: &mut RingBuilder, target: f64, standings: &Standings) -> Result<bool, RingError> {
    let current = ring.replicas();
    let any_is = |standing| ring.devices().any(|(device, _)| standings.of(device) == standing);
    let (is_filling, is_away) = (any_is(Standing::Filling), any_is(Standing::Away));
    // One more that lacks everything could be the one that leaves no majority.
    if target > current && (is_filling || is_away) {
        return Ok(!is_away);
    }
    if target != current {
        // New replicas have no vote. Up to twice the count, the old ones are a read quorum without them.
        ring.set_replicas(if is_in_use(ring) { target.min(2.0 * current) } else { target })?;
    }
    Ok(false)
}

/// Brings a ring to what the members say.
pub(super) fn settle_ring(
    ring: &mut RingBuilder,
    members: &[Member],
    wanted: Wanted,
    moment: Moment<'_>,
) -> Result<usize, RingError> {
    let hours = u32::try_from(moment.now / 3600).unwrap_or(u32::MAX);
    let present: Vec<_> = ring.devices().filter(|(_, leaves)| !leaves).map(|(d, _)| d.clone()).collect();
    let wants =
        || members.iter().flat_map(|member| member.devices.iter().map(move |device| (member, device)));
    for old in &present {
        let found = wants().find(|(member, device)| member.name == old.node && device.name == old.name);
        match found {
            None => ring.remove_device(old.id)?,
            Some((_, device)) if device.ring_weight() != old.weight => {
                ring.set_weight(old.id, device.ring_weight())?;
            }
            Some(_) => {}
        }
    }
    for (member, device) in wants() {
        if !present.iter().any(|old| old.node == member.name && old.name == device.name) {
            let new = NewDevice::new(member.region, member.zone, &member.name, &device.name);
            ring.add_device(new.weight(device.ring_weight()))?;
        }
    }
    if !is_in_use(ring) || wants().count() != present.len() {
        // `spread` keeps this only where the nodes are in zones.
        ring.set_overload(FRAGMENTS_APART)?;
    }
    let target = wanted.target(members, ring);
    let waits = resize(ring, target, moment.standings)?;
    // A replica that moved now would leave a node that the next step gives one again.
    let standing = |device: &Device| if waits { Standing::Filling } else { moment.standings.of(device) };
    wanted.spread(ring)?;
    let mut moved = ring.rebalance_around(hours, standing)?.moved;
    let placed: usize = ring.loads().iter().map(|load| load.partitions).sum();
    if wanted.all && (placed as f64) < ring.replicas() * ring.partitions() as f64 {
        // A fragment is known by its place: none may be left out.
        let answering = ring.devices().filter(|(device, _)| standing(device) != Standing::Away).count();
        return Err(RingError::TooFewDevices { replicas: ring.replicas() as usize, devices: answering });
    }
    let emptied = |ring: &RingBuilder| {
        let loads = ring.loads();
        ring.devices().zip(loads).all(|((device, _), load)| device.weight > 0.0 || load.partitions == 0)
    };
    if emptied(ring) {
        return Ok(moved);
    }
    // Devices without weight are to be empty. A partition of which a replica has just moved waits for a later change:
    // of two that move at once, both may have what the others still lack.
    let rest = ring.min_part_hours();
    ring.set_min_part_hours(rest.max(1));
    for _ in 0..ROUNDS {
        match ring.rebalance_around(hours, standing)?.moved {
            0 => break,
            more => moved += more,
        }
        if emptied(ring) {
            break;
        }
    }
    ring.set_min_part_hours(rest);
    Ok(moved)
}
