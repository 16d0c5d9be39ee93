//! The whole plane: machines with records, blocks and queues of work, each of which repairs its replicas, collects
//! garbage and works off what it has queued, under everything that goes wrong; and clients that put large
//! objects, parts and what expires, that are slow, and that vanish in between.
//!
//! In the end everything works again, and nothing may be lost, too much, or where it does not belong.

mod clients;
mod ending;
mod histories;
mod machine;
mod moves;
pub mod operator;
mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kodiak_cluster::ClusterMap;
use kodiak_storage_api::{PolicyIndex, Protection};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::world::{Mutation, PROXIES, Shape, World};
use clients::Clients;

const POLICY: PolicyIndex = PolicyIndex(0);
/// Uploads that take longer are refused.
const MAX_UPLOAD: Duration = Duration::from_secs(2);
/// Blocks are looked at when they are this old: clocks jump by 4 seconds, and a commit takes a few.
const GRACE: Duration = Duration::from_secs(12);
/// Tombstones that all have go after so long: longer than any device is away or any message late.
const RECLAIM_AGE: Duration = Duration::from_secs(45);
/// After so long without trouble everything must be in its place.
const SETTLED: Duration = Duration::from_secs(150);
/// How often that is looked at before.
const LOOK: Duration = Duration::from_secs(10);
const CLIENTS: usize = 4;
const OPERATIONS: usize = 14;

/// What works in the background, wrong on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mistake {
    /// Nothing.
    #[default]
    None,
    /// Blocks count as garbage before their uploads are too old to be committed.
    ShortGrace,
    /// A device drops what has moved away before those have it to whom it has moved.
    EarlyHandBack,
    /// A moved block does not name its record's policy, so the collector looks for the record in the block's policy.
    OwnerWithoutPolicy,
    /// A move deletes the old blocks while it writes the copy, although it can still fail.
    FreeBeforeCommit,
}

/// What has moved data in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Moved {
    /// Changes of the rings.
    pub changes: usize,
    /// Disks that were lost.
    pub wiped: usize,
    /// Fragments of blocks that there are at the end.
    pub fragments: usize,
}

/// One run.
pub struct Plane {
    pub world: Arc<World>,
    /// By node: it is to crash.
    crashes: Vec<Notify>,
    /// Machines that are off and come back with an empty disk.
    wiped: Mutex<BTreeSet<usize>>,
    /// The run has ended.
    over: watch::Sender<bool>,
}

/// Runs until everything works again: a number that stands for what was seen, and what was wrong.
pub async fn run(seed: u64, replicas: u16, mutation: Mutation) -> (u64, Result<Moved, String>) {
    let (plane, map) = begin(seed, replicas, mutation).await;
    let clients = Clients::new(plane.world.clone());
    let told = plane.clone().tell(&clients, map).await;
    plane.over.send_replace(true);
    plane.world.close();
    let (hash, seen) = clients.check();
    (hash, seen.and(told))
}

/// A new cluster whose machines have not started yet, and its map.
async fn begin(seed: u64, replicas: u16, mutation: Mutation) -> (Arc<Plane>, ClusterMap) {
    // One of them is in no ring at first.
    let nodes = if seed.is_multiple_of(3) { 4 } else { 5 };
    let protection = match seed % 3 {
        1 if replicas >= 3 => Protection::Erasure("2+2".parse().expect("a code")),
        _ => Protection::Replicated,
    };
    let map = operator::found(nodes, nodes - 1, replicas, protection);
    (begin_with(seed, mutation, nodes, &map).await, map)
}

async fn begin_with(seed: u64, mutation: Mutation, nodes: usize, map: &ClusterMap) -> Arc<Plane> {
    let shape = Shape { nodes, regions: 1, machines: true, max_upload: Some(MAX_UPLOAD) };
    let world = World::with_rings(seed, mutation, shape, operator::rings(map));
    let crashes = (0..nodes).map(|_| Notify::new()).collect();
    let over = watch::Sender::new(false);
    let plane = Arc::new(Plane { world: world.clone(), crashes, wiped: Mutex::default(), over });
    world.begin().await;
    plane
}

impl Plane {
    async fn tell(self: Arc<Self>, clients: &Arc<Clients>, map: ClusterMap) -> Result<Moved, String> {
        let machines = (0..self.world.nodes.len()).map(|node| tokio::spawn(self.clone().live(node)));
        let machines: Vec<_> = machines.collect();
        let mut proxies = JoinSet::new();
        (0..PROXIES).for_each(|place| drop(proxies.spawn(machine::follow(self.world.clone(), place))));
        clients.prepare().await?;
        // The last replicas get it in the background.
        sleep(Duration::from_secs(2)).await;
        self.world.calm.store(false, Relaxed);
        let storm = tokio::spawn(self.clone().storm(map.directory_replicas));
        let operator = tokio::spawn(self.clone().operate(map));
        let working: Vec<_> =
            (0..CLIENTS).map(|_| tokio::spawn(clients.clone().client(OPERATIONS))).collect();
        for client in working {
            client.await.map_err(|broken| broken.to_string())?;
        }
        self.world.calm.store(true, Relaxed);
        let wiped = storm.await.map_err(|broken| broken.to_string())?;
        let changes = operator.await.map_err(|broken| broken.to_string())??;
        // What was under way comes to its end.
        sleep(Duration::from_secs(8)).await;
        self.world.cut.lock().clear();
        for node in &self.world.nodes {
            node.set_full(false).await;
        }
        clients.clean_up().await?;
        self.settle().await?;
        clients.read_all().await?;
        if let Some(ended) = machines.into_iter().find(|machine| machine.is_finished()) {
            ended.await.map_err(|broken| broken.to_string())?;
        }
        let mut fragments = 0;
        for node in &self.world.nodes {
            let blocks = node.contents().await.blocks;
            fragments += blocks.iter().filter(|(key, ..)| key.fragment().is_some()).count();
        }
        Ok(Moved { changes, wiped, fragments })
    }

    /// Waits until everything is in its place.
    async fn settle(&self) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            sleep(LOOK).await;
            match self.misplaced().await {
                Ok(()) => return Ok(()),
                Err(wrong) if begun.elapsed() > SETTLED => return Err(wrong),
                Err(_) => {}
            }
        }
    }

    /// Whether every machine goes by the newest rings and has what they give to it: only then is the next disk lost.
    fn is_filled(&self) -> bool {
        let world = &self.world;
        let is_whole = world.nodes.iter().all(|node| !node.is_filling());
        is_whole && self.wiped.lock().is_empty() && world.down.lock().is_empty() && world.are_taken_up()
    }

    /// Lets things go wrong until the end of the storm; how many disks were lost.
    async fn storm(self: Arc<Self>, replicas: u16) -> usize {
        let world = &self.world;
        // One machine has a bad disk: what was acknowledged is on another one as well. Or disks are lost, one after the
        // other.
        let bad = world.random(|random| random.random_range(0..world.nodes.len()));
        let wipes = world.random(|random| random.random_range(0..2) == 0);
        let mut wiped = 0;
        while !world.calm.load(Relaxed) {
            let wait = world.random(|random| random.random_range(20..300));
            sleep(Duration::from_millis(wait)).await;
            let node = world.random(|random| random.random_range(0..world.nodes.len()));
            let place = world.random(|random| random.random_range(0..world.places()));
            match world.random(|random| random.random_range(0..12)) {
                0 | 1 => self.crashes[node].notify_one(),
                2 | 3 => world.cut(place, node),
                4 | 5 => world.cut.lock().clear(),
                6 => {
                    let full = world.random(|random| random.random_range(0..3) == 0);
                    world.nodes[node].set_full(full).await;
                }
                7 => {
                    let jump = world.random(|random| random.random_range(-2_000_000..2_000_000));
                    world.skews[place].store(jump, Relaxed);
                }
                8 => drop(world.replace(place % PROXIES)),
                // What is on one disk only is lost with it.
                _ if replicas == 1 => {}
                _ if wipes && self.is_filled() => {
                    self.wiped.lock().insert(node);
                    self.crashes[node].notify_one();
                    wiped += 1;
                }
                _ if wipes => {}
                _ => {
                    let choose = |of| world.random(|random| random.random_range(0..of));
                    world.nodes[bad].rot_block(choose).await;
                }
            }
        }
        wiped
    }
}
