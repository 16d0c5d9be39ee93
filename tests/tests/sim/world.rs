//! What is simulated: nodes, proxies with clocks of their own, and everything that goes wrong.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kodiak_proxy::store::{Placement, ReaperSettings, SharedStore, Store, Testing, Weakness};
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::remote::Gate;
use kodiak_storage_api::{
    Clock, DeviceIndex, Directory, DirectoryChange, DirectoryKey, DirectoryWrite, NodeError, Policy,
    Protection, Replica, Row, RowDurability, StorageNode,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::plane::Mistake;

/// Microseconds since 1970 at which every run begins.
const BEGIN: u64 = 1_700_000_000_000_000;
/// Proxies at a time.
pub const PROXIES: usize = 3;
/// Numbers of the nodes' clocks, which are those of no process.
const NODE_CLOCKS: usize = 1 << 20;

/// Which mistake is made on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Mutation {
    pub store: Weakness,
    pub node: Faults,
    /// What works in the background.
    pub plane: Mistake,
}

/// What a world has.
#[derive(Clone, Copy)]
pub struct Shape {
    pub nodes: usize,
    /// Nodes and proxies are in one after another.
    pub regions: usize,
    /// Each node is a machine with a process of its own, whose place comes after those of the proxies.
    pub machines: bool,
    /// Uploads that take longer are refused, if they have an end.
    pub max_upload: Option<Duration>,
}

/// When a message arrives, arrives once more, and when its answer comes back; none: never.
pub struct Plan {
    pub arrives: Option<Duration>,
    pub again: Option<Duration>,
    pub returns: Option<Duration>,
}

pub struct World {
    pub seed: u64,
    shape: Shape,
    random: Mutex<StdRng>,
    start: Instant,
    pub nodes: Vec<Arc<MemoryNode>>,
    /// Nodes that are off.
    pub down: Mutex<HashSet<usize>>,
    /// Proxy and node that do not reach each other; proxies are counted on when they are replaced.
    pub cut: Mutex<HashSet<(usize, usize)>>,
    pub dead: Mutex<HashSet<usize>>,
    /// By place: its number and its store.
    proxies: Mutex<Vec<(usize, SharedStore)>>,
    /// The rings, the newest last.
    pub maps: Mutex<Vec<Placement>>,
    pub published: Notify,
    /// By place: the epoch of the rings that its process goes by, or is about to.
    pub known: Vec<AtomicU64>,
    /// By node: what its process lets through.
    pub gates: Mutex<Vec<Arc<Gate>>>,
    /// Microseconds by which each place's clock is wrong.
    pub skews: Vec<Arc<AtomicI64>>,
    started: AtomicUsize,
    /// Calls from a region to another.
    pub crossings: AtomicUsize,
    pub calm: AtomicBool,
    pub mutation: Mutation,
}

impl World {
    pub fn new(seed: u64, nodes: usize, mutation: Mutation) -> Arc<World> {
        World::of_shape(seed, mutation, Shape { nodes, regions: 1, machines: false, max_upload: None })
    }

    pub fn of_shape(seed: u64, mutation: Mutation, shape: Shape) -> Arc<World> {
        World::with_rings(seed, mutation, shape, placement(shape.nodes, shape.regions))
    }

    pub fn with_rings(seed: u64, mutation: Mutation, shape: Shape, rings: Placement) -> Arc<World> {
        let mut random = StdRng::seed_from_u64(seed);
        let Shape { nodes, machines, .. } = shape;
        let skew = |_| Arc::new(AtomicI64::new(random.random_range(-300_000..300_000)));
        let skews: Vec<_> = (0..PROXIES + usize::from(machines) * nodes).map(skew).collect();
        let disk = Arc::new(Mutex::new(StdRng::seed_from_u64(seed ^ 0xd15c)));
        let start = Instant::now();
        let node = |node| {
            let (disk, skew) = (disk.clone(), skews.get(PROXIES + node).cloned().unwrap_or_default());
            let slow = move || Duration::from_micros(disk.lock().random_range(50..8_000));
            MemoryNode::new(mutation.node, clock(start, skew, NODE_CLOCKS + node), slow)
        };
        let world = Arc::new(World {
            seed,
            shape,
            random: Mutex::new(random),
            start,
            nodes: (0..nodes).map(node).collect(),
            down: Mutex::default(),
            cut: Mutex::default(),
            dead: Mutex::default(),
            proxies: Mutex::default(),
            maps: Mutex::new(vec![rings]),
            published: Notify::new(),
            known: skews.iter().map(|_| AtomicU64::new(u64::from(machines))).collect(),
            gates: Mutex::new((0..nodes).map(|_| Arc::default()).collect()),
            skews,
            started: AtomicUsize::new(0),
            crossings: AtomicUsize::new(0),
            calm: AtomicBool::new(true),
            mutation,
        });
        for place in 0..PROXIES {
            world.replace(place);
        }
        world
    }

    pub fn random<T>(&self, choose: impl FnOnce(&mut StdRng) -> T) -> T {
        choose(&mut self.random.lock())
    }

    /// A new process at a place.
    fn start_proxy(self: &Arc<World>, place: usize) -> (usize, SharedStore) {
        let number = self.started.fetch_add(1, Relaxed);
        let clock = clock(self.start, self.skews[place].clone(), number + 1);
        let epoch = self.known[place].load(Relaxed);
        let nodes = self.links(number, place, epoch);
        let usual = Testing::default();
        let testing = Testing {
            weakness: self.mutation.store,
            seed: Some(self.seed << 16 | number as u64),
            max_upload: self.shape.max_upload.unwrap_or(usual.max_upload),
        };
        let store = Store::for_test(self.rings(epoch), &nodes, clock, testing).expect("a store");
        store.set_reaper(ReaperSettings { recent: 0, ..ReaperSettings::default() });
        (number, store)
    }

    /// Another process takes the place of one that has died; it works at once.
    pub fn replace(self: &Arc<World>, place: usize) -> SharedStore {
        let proxy = self.start_proxy(place);
        let store = proxy.1.clone();
        let mut proxies = self.proxies.lock();
        match proxies.get_mut(place) {
            Some(old) => drop(self.dead.lock().insert(std::mem::replace(old, proxy).0)),
            None => proxies.push(proxy),
        }
        store
    }

    /// The process of a place ends.
    pub fn kill(&self, place: usize) {
        let number = self.proxies.lock()[place].0;
        self.dead.lock().insert(number);
    }

    /// How many processes there are at a time.
    pub fn places(&self) -> usize {
        self.skews.len()
    }

    /// Any proxy.
    pub fn proxy(&self) -> SharedStore {
        let place = self.random(|random| random.random_range(0..PROXIES));
        self.proxies.lock()[place].1.clone()
    }

    pub fn plan(&self) -> Plan {
        let calm = self.calm.load(Relaxed);
        self.random(|random| {
            let mut delay = |longest: u64| Duration::from_micros(random.random_range(50..longest));
            if calm {
                return Plan { arrives: Some(delay(1_000)), again: None, returns: Some(delay(1_000)) };
            }
            let (arrives, returns, again) = (delay(15_000), delay(15_000), delay(3_000_000));
            let mut lost = |of: u32| random.random_range(0..of) == 0;
            Plan {
                arrives: (!lost(40)).then_some(arrives),
                returns: (!lost(40)).then_some(returns),
                again: lost(20).then_some(again),
            }
        })
    }

    /// The proxy of a place.
    pub fn proxy_at(&self, place: usize) -> SharedStore {
        self.process(place).1
    }

    /// The number and the store of a place's process.
    pub fn process(&self, place: usize) -> (usize, SharedStore) {
        self.proxies.lock()[place].clone()
    }

    /// Whether a proxy and a node are in different regions.
    pub fn is_far(&self, proxy: usize, node: usize) -> bool {
        let Shape { regions, .. } = self.shape;
        proxy % regions != node % regions
    }

    /// Whether some nodes are nearer than others.
    pub fn is_spread(&self) -> bool {
        self.shape.regions > 1 || self.shape.machines
    }

    pub fn reaches(&self, proxy: usize, node: usize) -> bool {
        let cut = self.cut.lock().contains(&(proxy, node));
        !cut && !self.down.lock().contains(&node) && !self.dead.lock().contains(&proxy)
    }

    /// Cuts the proxy of a place off from a node.
    pub fn cut(&self, place: usize, node: usize) {
        let proxy = self.proxies.lock()[place].0;
        self.cut.lock().insert((proxy, node));
    }

    /// Cuts a node off from everybody, or joins it again.
    pub fn isolate(&self, node: Option<usize>) {
        let mut cut = self.cut.lock();
        cut.clear();
        if let Some(node) = node {
            cut.extend((0..self.started.load(Relaxed)).map(|proxy| (proxy, node)));
        }
    }

    /// Lets things go wrong until the end of the storm.
    pub async fn storm(self: Arc<World>) {
        self.calm.store(false, Relaxed);
        while !self.calm.load(Relaxed) {
            let wait = self.random(|random| random.random_range(20..300));
            sleep(Duration::from_millis(wait)).await;
            let node = self.random(|random| random.random_range(0..self.nodes.len()));
            let place = self.random(|random| random.random_range(0..PROXIES));
            match self.random(|random| random.random_range(0..9)) {
                0 | 1 => drop(tokio::spawn(self.clone().crash_node(node))),
                2 | 3 => {
                    let proxy = self.proxies.lock()[place].0;
                    self.cut.lock().insert((proxy, node));
                }
                4 | 5 => self.cut.lock().clear(),
                6 => {
                    let full = self.random(|random| random.random_range(0..3) == 0);
                    self.nodes[node].set_full(full).await;
                }
                7 => {
                    let jump = self.random(|random| random.random_range(-2_000_000..2_000_000));
                    self.skews[place].store(jump, Relaxed);
                }
                _ => self.fail(place, node).await,
            }
        }
    }

    /// What happens less often: a proxy is replaced, or bits flip on one node at a time.
    async fn fail(self: &Arc<World>, place: usize, node: usize) {
        if self.random(|random| random.random_range(0..2) == 0) {
            self.replace(place);
        } else {
            for other in &self.nodes {
                other.heal().await;
            }
            self.nodes[node].rot(|objects| self.random(|random| random.random_range(0..objects))).await;
        }
    }

    async fn crash_node(self: Arc<World>, node: usize) {
        if !self.down.lock().insert(node) {
            return;
        }
        self.nodes[node].crash(|| self.random(|random| random.random_range(0..2) == 0)).await;
        let off = self.random(|random| random.random_range(1..800));
        sleep(Duration::from_millis(off)).await;
        self.down.lock().remove(&node);
    }

    /// What some nodes have of every directory: records merge, and of rows the newer wins.
    async fn gather(&self, nodes: impl Iterator<Item = usize>) -> Gathered {
        let mut all = Gathered::new();
        for node in nodes {
            for (key, directory, rows) in self.nodes[node].contents().await.directories {
                let (record, newest) = all.entry(key).or_insert((directory.clone(), BTreeMap::new()));
                *record = record.clone().merge(directory);
                for row in rows {
                    let newer = newest.get(&row.name).is_none_or(|held| held.timestamp < row.timestamp);
                    if newer {
                        newest.insert(row.name.clone(), row);
                    }
                }
            }
        }
        all
    }

    /// Brings the replicas of every directory together, as the nodes' repair does.
    pub async fn repair(&self) {
        let all = self.gather(0..self.nodes.len()).await;
        let map = self.proxy().current_map();
        for (key, found) in all {
            for Replica { node, device } in map.container_replicas(key) {
                // What fails now is left for the next time.
                let _ = give(node.as_ref(), device, key, &found).await;
            }
        }
    }

    /// A node becomes a replica that has nothing of its accounts and containers, and is filled: one node at a time.
    pub async fn refill(&self, node: usize) {
        if self.nodes.iter().any(|node| node.is_filling()) {
            return;
        }
        self.nodes[node].lose_directories().await;
        loop {
            let pause = self.random(|random| random.random_range(0..200));
            sleep(Duration::from_millis(pause)).await;
            let other = self.random(|random| random.random_range(0..self.nodes.len()));
            let first = self.copy(std::iter::once(other), node).await;
            let pause = self.random(|random| random.random_range(0..400));
            sleep(Duration::from_millis(pause)).await;
            if first.is_ok() && self.fill(node).await.is_ok() {
                return;
            }
        }
    }

    /// Gives a node what the others have; then it has a vote. An error unless all of them answer, and it has taken it.
    pub async fn fill(&self, node: usize) -> Result<(), NodeError> {
        if !self.down.lock().is_empty() {
            return Err(NodeError::Unavailable("a replica is away".into()));
        }
        self.copy((0..self.nodes.len()).filter(|other| *other != node), node).await?;
        let (node, device) = (&self.nodes[node], DeviceIndex(0));
        for (tree, partition) in node.missing(device).await? {
            node.filled(device, tree, vec![partition]).await?;
        }
        Ok(())
    }

    /// Gives a node what some others have of the directories of which it is a replica.
    pub async fn copy(&self, from: impl Iterator<Item = usize>, node: usize) -> Result<(), NodeError> {
        let map = self.proxy().current_map();
        let name = format!("n{node}");
        for (key, found) in self.gather(from).await {
            let Some(own) = map.node(&name).cloned() else { continue };
            let own = Replica { node: own, device: DeviceIndex(0) };
            if map.container_replicas(key).iter().any(|replica| replica.is(&own)) {
                give(self.nodes[node].as_ref(), own.device, key, &found).await?;
            }
        }
        Ok(())
    }

    /// The end: proxies and world keep each other.
    pub fn close(&self) {
        self.proxies.lock().clear();
    }

    /// Everything works again, and what was under way has come to its end.
    pub async fn heal(&self) {
        self.calm.store(true, Relaxed);
        sleep(Duration::from_secs(8)).await;
        self.cut.lock().clear();
        for node in &self.nodes {
            node.set_full(false).await;
            node.heal().await;
        }
    }
}

/// A directory's record and its rows, by their names.
type Gathered = BTreeMap<DirectoryKey, (Directory, BTreeMap<String, Row>)>;

/// Gives a replica what others have of a directory.
async fn give(
    node: &dyn StorageNode,
    device: DeviceIndex,
    key: DirectoryKey,
    (directory, rows): &(Directory, BTreeMap<String, Row>),
) -> Result<(), NodeError> {
    let write = DirectoryWrite {
        key,
        name: directory.name.clone(),
        timestamp: directory.created.max(directory.deleted),
        change: DirectoryChange::Merge(Box::new(directory.clone())),
    };
    // Before the rows, which need it, and after them: what is deleted may have had some here.
    let before = node.write_directory(device, write.clone()).await;
    let written = node.write_rows(device, key, rows.values().cloned().collect(), RowDurability::Copied).await;
    let after = node.write_directory(device, write).await;
    before?;
    written?;
    after.map(drop)
}

/// A clock that is wrong by so many microseconds.
pub fn clock(start: Instant, skew: Arc<AtomicI64>, number: usize) -> Arc<Clock> {
    let wall = move || {
        let now = BEGIN + start.elapsed().as_micros() as u64;
        now.saturating_add_signed(skew.load(Relaxed))
    };
    Arc::new(Clock::with_wall(number as u32, Arc::new(wall)))
}

pub fn placement(nodes: usize, regions: usize) -> Placement {
    let mut ring = RingBuilder::new(4, 3.0, 0, 1).expect("a ring");
    for node in 0..nodes {
        ring.add_device(NewDevice::new(1 + (node % regions) as u32, 1, &format!("n{node}"), "d1"))
            .expect("a device");
    }
    ring.rebalance(0).expect("balanced");
    let ring = ring.ring().expect("a ring");
    Placement {
        key: PlacementKey::new([7; 32]),
        accounts: ring.clone(),
        containers: ring.clone(),
        objects: vec![Policy::new(ring, Protection::Replicated)],
        default_policy: kodiak_storage_api::PolicyIndex(0),
    }
}
