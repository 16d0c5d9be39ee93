//! An operator, who changes the rings while everything else goes wrong, by the real changes of a cluster's map: machines
//! may be down then, or lack what they have been given before.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kodiak_cluster::change::{RecordCount, Standings, apply, apply_around};
use kodiak_cluster::message::{DeviceRoom, NodeStatus};
use kodiak_cluster::{
    BootId, Change, ClusterId, ClusterMap, Digest, DiskId, Epoch, KeyDigest, Member, MemberDevice,
    MemberState, Mode, NewPolicy, Policy, RingFile,
};
use kodiak_ring::{PlacementKey, Ring, RingBuilder};
use kodiak_storage_api::{Placement, Protection};
use rand::RngExt;
use tokio::time::sleep;

use super::Plane;

/// Partitions become more until there are 2^so many.
const MAX_POWER: u8 = 6;
/// Record rings that cannot grow in about ten seconds are left to the other changes.
const GROWTH_ATTEMPTS: usize = 40;
/// The rings do not look at the time.
const NOW: u64 = 1_700_000_000;

/// A cluster of so many machines, of which the first are up, with one storage policy.
pub fn found(machines: usize, up: usize, replicas: u16, protection: Protection) -> ClusterMap {
    let ring = RingFile::of(&RingBuilder::new(4, 1.0, 0, 1).expect("a ring"));
    let member = |number: usize| Member {
        name: format!("n{number}"),
        clock: number as u32,
        address: address(),
        region: 1,
        zone: 1,
        devices: Vec::new(),
        key: KeyDigest([number as u8; 32]),
        state: if number == 0 { MemberState::Active } else { MemberState::Joining { replaces: None } },
    };
    let policy = Policy {
        name: "p".into(),
        protection: Protection::Replicated,
        replicas,
        mode: Mode::Strict,
        ring: ring.clone(),
        deprecated: false,
        unmoved: false,
    };
    let empty = ClusterMap {
        cluster: ClusterId([7; 16]),
        epoch: Epoch(0),
        follows: Digest([0; 32]),
        next_clock: machines as u32,
        members: (0..machines).map(member).collect(),
        removed: Vec::new(),
        accounts: ring.clone(),
        containers: ring,
        directory_replicas: replicas,
        policies: vec![policy],
        default_policy: 0,
        tokens: Vec::new(),
    };
    let present =
        |map: ClusterMap, number| apply(&map, &present(number), NOW).expect("a change").unwrap_or(map);
    let replicated = (0..up).fold(empty, present);
    if protection == Protection::Replicated {
        return replicated;
    }
    let mut map = add_policy(&replicated, "cut", protection);
    map.policies.remove(0);
    map
}

/// Adds an erasure-coded policy.
pub fn add_policy(map: &ClusterMap, name: &str, protection: Protection) -> ClusterMap {
    let name = name.to_owned();
    let mode = Mode::Strict;
    let policy = NewPolicy { name, protection, replicas: 0, part_power: None, default: false, mode };
    apply(map, &Change::AddPolicy(policy), NOW).expect("a change").expect("another map")
}

fn address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 1))
}

fn present(number: usize) -> Change {
    let device = MemberDevice { name: "d1".into(), disk: DiskId([number as u8; 16]), weight: 100_000 };
    Change::Present { name: format!("n{number}"), address: address(), devices: vec![device] }
}

pub fn rings(map: &ClusterMap) -> Placement {
    map.placement(PlacementKey::new([7; 32])).expect("rings")
}

impl Plane {
    /// Changes the rings until the end of the storm; how often.
    pub(super) async fn operate(self: Arc<Self>, mut map: ClusterMap) -> Result<usize, String> {
        let (world, mut changes) = (&self.world, 0);
        while !world.calm.load(Relaxed) {
            let pause = world.random(|random| random.random_range(100..1500));
            sleep(Duration::from_millis(pause)).await;
            let change = self.choose(&map);
            let standings = self.standings(&map);
            // What is refused is not done.
            let Ok(Some(next)) = apply_around(&map, &change, NOW, &standings) else { continue };
            if let Some(ring) = moves_two(&rings(&map), &rings(&next)) {
                return Err(format!("{change:?} moves two replicas of a partition of ring {ring}"));
            }
            map = next;
            world.publish(rings(&map));
            changes += 1;
        }
        Ok(changes)
    }

    /// Gives policies record rings, and grows those as soon as the nodes allow. Then it does what [`Plane::operate`] does.
    pub(super) async fn raise_records(
        self: Arc<Self>,
        map: ClusterMap,
        count: RecordCount,
    ) -> Result<usize, String> {
        let world = &self.world;
        let pause = || sleep(Duration::from_millis(world.random(|random| random.random_range(50..500))));
        pause().await;
        let mut map = count.apply(&map).expect("a raise").expect("another map");
        world.publish(rings(&map));

        for _ in 0..GROWTH_ATTEMPTS {
            pause().await;
            if let Ok(Some(grown)) = apply_around(&map, &Change::Settle, NOW, &self.standings(&map)) {
                map = grown;
                world.publish(rings(&map));
                break;
            }
        }
        self.operate(map).await
    }

    /// What the machines would answer now.
    fn standings(&self, map: &ClusterMap) -> Standings {
        let (world, mut standings) = (&self.world, Standings::default());
        for (number, node) in world.nodes.iter().enumerate() {
            let name = format!("n{number}");
            if world.down.lock().contains(&number)
                || self.wiped.lock().contains(&number)
                || !world.is_taken_up(number)
            {
                standings.is_away(map, &name, String::new());
                continue;
            }
            let (available, total, missing) = (1, 1, usize::from(node.is_filling()));
            let device = DeviceRoom { name: "d1".into(), available, total, failed: false, missing };
            let (boot, epoch, version) = (BootId([0; 16]), map.epoch, String::new());
            let status = NodeStatus {
                name,
                boot,
                epoch,
                certificate_expires: 0,
                version,
                devices: vec![device],
                placed: epoch,
            };
            standings.is_up(map, &format!("n{number}"), &status);
        }
        standings
    }

    fn choose(&self, map: &ClusterMap) -> Change {
        let random = |of: usize| self.world.random(|random| random.random_range(0..of));
        let number = random(self.world.nodes.len());
        let (node, device) = (format!("n{number}"), "d1".to_owned());
        let is_in = map.member(&node).is_some_and(|member| !member.devices.is_empty());
        let power = map.accounts.ring().map_or(MAX_POWER, |ring| ring.part_power());
        match random(8) {
            0 if power < MAX_POWER => Change::IncreasePartPower { power: power + 1 },
            0 if random(2) == 0 => Change::Rebalance,
            0 => Change::Settle,
            1..4 if is_in => Change::RemoveDevice { node, device },
            _ if is_in => Change::SetWeight { node, device, weight: 50_000 * random(5) as u64 },
            _ => present(number),
        }
    }
}

/// The first ring of which a partition loses two replicas at once, if there is one.
fn moves_two(old: &Placement, new: &Placement) -> Option<usize> {
    let all = |rings: &Placement| {
        let objects = rings.objects.iter().map(|policy| policy.ring.clone());
        [rings.accounts.clone(), rings.containers.clone()].into_iter().chain(objects).collect::<Vec<Ring>>()
    };
    let moves = |(old, new): (Ring, Ring)| {
        new.all_partitions().any(|partition| {
            let before = old.partition_of(*partition.places().start());
            let stays = |node: &str| new.primaries(partition).any(|device| device.node == node);
            old.primaries(before).filter(|device| !stays(&device.node)).count() > 1
        })
    };
    all(old).into_iter().zip(all(new)).position(moves)
}
