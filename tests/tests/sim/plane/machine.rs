//! A machine: a device, and a process that works for it until it crashes.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kodiak_proxy::store::{SharedStore, Waits};
use kodiak_storage_api::jobs::{JobKind, Jobs, LocalDevice, Pace};
use kodiak_storage_api::{BucketSet, DeviceIndex, Map, Replica};
use kodiak_storage_node::repair::heal::{Healer, PAGE, Slice, scan};
use kodiak_storage_node::repair::replicator::{self, PassJobs};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{GRACE, Mistake, Plane, RECLAIM_AGE};
use crate::world::{PROXIES, World};

/// Whatever is limited, is not: bytes or items a second.
const RATE: u64 = 1 << 40;
/// Between two passes of the repair.
const REPAIR: Duration = Duration::from_millis(2_500);
/// How long it is a device's turn to heal what differs.
const TURN: Duration = Duration::from_secs(6);
/// Replaced blocks are left to their readers, and rows to those who write them.
const WAITS: Waits = Waits { free: 1, rows: 15 };
/// Every so manieth pass, tombstones are reclaimed and the disk is read.
const RARELY: u64 = 3;
/// Between two collections.
const COLLECT: Duration = Duration::from_secs(3);
/// A version that no majority holds is left to its writer for so long.
const QUIET: Duration = Duration::from_secs(3);

impl Plane {
    /// A machine's life, from crash to crash.
    pub(super) async fn live(self: Arc<Self>, node: usize) {
        let (world, place) = (&self.world, PROXIES + node);
        let mut over = self.over.subscribe();
        loop {
            let (stop, stopped) = watch::channel(false);
            let mut tasks = JoinSet::new();
            let store = world.replace(place);
            let (number, _) = world.process(place);
            Process { world: world.clone(), node, number, store }.start(&mut tasks, &stopped);
            tasks.spawn(follow(world.clone(), place));
            let ended = tokio::select! {
                biased;
                () = self.crashes[node].notified() => false,
                _ = over.wait_for(|over| *over) => true,
            };
            world.kill(place);
            world.down.lock().insert(node);
            stop.send_replace(true);
            tasks.shutdown().await;
            if ended {
                return;
            }
            if self.wiped.lock().contains(&node) {
                world.nodes[node].wipe().await;
            } else {
                world.nodes[node].crash(|| world.random(|random| random.random_range(0..2) == 0)).await;
            }
            let off = world.random(|random| random.random_range(1..800));
            sleep(Duration::from_millis(off)).await;
            world.start_node(node).await;
            self.wiped.lock().remove(&node);
            world.down.lock().remove(&node);
        }
    }
}

/// A process learns of new rings, late.
pub(super) async fn follow(world: Arc<World>, place: usize) {
    loop {
        world.wait_for_rings(place).await;
        let late = world.random(|random| random.random_range(0..1500));
        sleep(Duration::from_millis(late)).await;
        world.take_up(place).await;
    }
}

struct Process {
    world: Arc<World>,
    node: usize,
    number: usize,
    store: SharedStore,
}

impl Process {
    fn start(self, tasks: &mut JoinSet<()>, stopped: &watch::Receiver<bool>) {
        let device = LocalDevice { index: DeviceIndex(0), name: "d1".into(), folder: None };
        let jobs = Jobs::new(self.store.shared_clock());
        // Whoever works for a device of its own machine asks by no map.
        let name = format!("n{}", self.node);
        let own = self.world.links(self.number, PROXIES + self.node, 0).remove(&name);
        let node = own.expect("a way to the own node");
        self.store.run_workers(&node, std::slice::from_ref(&device), (&jobs, RATE), WAITS, stopped);
        let collector = self.store.collector(&node, &device, (&jobs, RATE));
        let grace = match self.world.mutation.plane {
            Mistake::ShortGrace => Duration::ZERO,
            _ => GRACE,
        };
        tasks.spawn(async move {
            loop {
                sleep(COLLECT).await;
                // It goes on where it could not.
                let _ = collector.collect(grace).await;
            }
        });
        tasks.spawn(self.repair(jobs));
    }

    fn local(&self) -> Replica {
        let node = self.store.current_map().node(&format!("n{}", self.node)).cloned();
        Replica { node: node.expect("in the map"), device: DeviceIndex(0) }
    }

    async fn repair(self, jobs: Arc<Jobs>) {
        let (pass, tombstones) = (PassJobs::of(&jobs, "d1", RATE), jobs.job(JobKind::Tombstones, "d1", RATE));
        let pace = Arc::new(Pace::new(RATE));
        for number in 0..=u64::MAX {
            sleep(REPAIR).await;
            let (map, clock) = (self.store.current_map(), self.store.shared_clock());
            let turn = Some(clock.wall_micros() / TURN.as_micros() as u64);
            let healer = Healer {
                map: map.clone(),
                clock: clock.clone(),
                pace: pace.clone(),
                quiet: QUIET,
                turn,
                many: Default::default(),
            };
            let local = self.local();
            if self.world.mutation.plane == Mistake::EarlyHandBack {
                drop_foreign(&map, &local).await;
            }
            // What fails is done by a later pass.
            let _ = replicator::pass(&healer, &local, true, &pass).await;
            if number % RARELY == 0 {
                self.world.nodes[self.node].audit().await;
                let blocks = self.world.nodes[self.node].contents().await.blocks.into_iter();
                let damaged: Vec<_> = blocks.filter(|(.., intact)| !intact).map(|(key, ..)| key).collect();
                let _ = healer.repair_quarantined(&local, &damaged).await;
                let _ = replicator::reclaim(&map, &clock, &local, RECLAIM_AGE, (&tombstones, &pace)).await;
            }
        }
    }
}

/// Forgets everything that the rings do not give to a device.
async fn drop_foreign(map: &Map, local: &Replica) {
    for tree in map.trees() {
        for partition in map.partitions(tree).expect("a tree of the map") {
            let replicas = map.replicas(tree, partition).expect("a partition of the map");
            if replicas.iter().any(|replica| replica.is(local)) {
                continue;
            }
            let mut items = Vec::new();
            let visit = |item| {
                items.push(item);
                ControlFlow::Continue(())
            };
            // Whatever fails is dropped by the next pass.
            let _ = scan(local, Slice { tree, partition }, (BucketSet::ALL, PAGE), visit).await;
            let _ = local.node.forget(local.device, items).await;
        }
    }
}
