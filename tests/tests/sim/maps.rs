//! Rings that change: who goes by which, and who learns of them late.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_proxy::store::{NewObject, Nodes, Placement, Precondition, StoreError};
use kodiak_storage_api::remote::Gate;
use kodiak_storage_api::{Begins, ListQuery, ObjectPath, PolicyIndex};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::link::Link;
use crate::world::{PROXIES, World};

const POLICY: PolicyIndex = PolicyIndex(0);
/// Maps that follow one another.
const MAPS: usize = 8;
/// Names that are asked for while each is new.
const STEPS: usize = 4;
/// Milliseconds after which the last one has heard of a map.
const LATE: u64 = 700;

impl World {
    /// The rings of an epoch. Where nobody changes them, calls are made by epoch 0.
    pub fn rings(&self, epoch: u64) -> Placement {
        self.maps.lock()[epoch.saturating_sub(1) as usize].clone()
    }

    fn newest(&self) -> u64 {
        self.maps.lock().len() as u64
    }

    /// From now on there are newer rings; nobody knows of them yet.
    pub fn publish(&self, rings: Placement) {
        self.maps.lock().push(rings);
        self.published.notify_waiters();
    }

    /// Ways from a process to all nodes, for calls that are placed by the rings of an epoch.
    pub fn links(self: &Arc<World>, number: usize, place: usize, epoch: u64) -> Nodes {
        let link =
            |node| Link { world: self.clone(), proxy: number, node, home: place == PROXIES + node, epoch };
        (0..self.nodes.len()).map(|node| (format!("n{node}"), Arc::new(link(node)) as Arc<_>)).collect()
    }

    /// Which rings the process of a node goes by.
    pub fn gate(&self, node: usize) -> Arc<Gate> {
        self.gates.lock()[node].clone()
    }

    /// All nodes are new, and nobody lacks anything.
    pub async fn begin(&self) {
        for (number, node) in self.nodes.iter().enumerate() {
            let mut all = self.rings(1).assignments(&format!("n{number}"), "d1", |_| false);
            all.iter_mut().for_each(|assignment| assignment.begins = Begins::Whole);
            node.adopt(&all).await;
            let Ok(()) = self.gate(number).adopt(1, async || Ok::<(), Infallible>(())).await;
        }
    }

    /// The process of a node starts, with the rings that it knew.
    pub async fn start_node(&self, node: usize) {
        let epoch = self.known[PROXIES + node].load(Relaxed);
        let gate = Arc::new(Gate::default());
        let Ok(()) = gate.adopt(epoch, async || self.tell(node, &self.rings(epoch)).await).await;
        self.gates.lock()[node] = gate;
    }

    /// A node is told what the rings give to it.
    async fn tell(&self, number: usize, rings: &Placement) -> Result<(), Infallible> {
        let node = &self.nodes[number];
        let assigned = rings.assignments(&format!("n{number}"), "d1", |tree| node.was_assigned(tree));
        node.adopt(&assigned).await;
        Ok(())
    }

    /// Waits until there are newer rings than the process of a place goes by.
    pub async fn wait_for_rings(&self, place: usize) {
        while self.known[place].load(Relaxed) == self.newest() {
            self.published.notified().await;
        }
    }

    /// The process of a place goes by the newest rings from now on.
    pub async fn take_up(self: &Arc<World>, place: usize) {
        let epoch = self.newest();
        self.known[place].store(epoch, Relaxed);
        let (rings, (number, store)) = (self.rings(epoch), self.process(place));
        let nodes = self.links(number, place, epoch);
        let place_by = || store.set_placement(rings.clone(), &nodes).expect("rings of nodes that there are");
        let Some(node) = place.checked_sub(PROXIES) else { return place_by() };
        let adopt = async || {
            self.tell(node, &rings).await?;
            place_by();
            Ok::<(), Infallible>(())
        };
        let Ok(()) = self.gate(node).adopt(epoch, adopt).await;
    }

    /// Whether the process of every place goes by the newest rings.
    pub fn are_taken_up(&self) -> bool {
        let newest = self.newest();
        let known = self.known.iter().all(|known| known.load(Relaxed) == newest);
        known && (0..self.nodes.len()).all(|node| self.is_taken_up(node))
    }

    /// Whether a machine goes by the newest rings.
    pub fn is_taken_up(&self, node: usize) -> bool {
        self.gate(node).epoch() == self.newest()
    }
}

/// Maps that follow one another, of which everybody hears at another moment; whoever asks meanwhile is answered.
pub async fn correct(world: Arc<World>) -> Result<(), String> {
    let places = world.places();
    (PROXIES..places).for_each(|place| drop(world.replace(place)));
    world.begin().await;
    let mut followers = JoinSet::new();
    (0..places).for_each(|place| drop(followers.spawn(follow(world.clone(), place))));
    let made = world.proxy().create_container("a", "c", POLICY, Vec::new()).await;
    made.map_err(|error| error.to_string())?;
    for number in 0..MAPS {
        world.publish(world.rings(1));
        for step in 0..STEPS {
            let name = format!("{number}.{step}");
            let asked = ask(&world, &name).await;
            asked.map_err(|error| format!("{name}, after {:?}: {error}", world.known))?;
        }
    }
    Ok(())
}

async fn follow(world: Arc<World>, place: usize) {
    loop {
        world.wait_for_rings(place).await;
        let late = world.random(|random| random.random_range(0..LATE));
        sleep(Duration::from_millis(late)).await;
        world.take_up(place).await;
    }
}

/// Everything that clients do, each time by another proxy.
async fn ask(world: &Arc<World>, name: &str) -> Result<(), StoreError> {
    let path = ObjectPath::new("a", "c", name);
    for blocks in [false, true] {
        let mut upload = world.proxy().upload(path.clone(), POLICY, blocks);
        upload.write(Bytes::from_static(b"bytes")).await?;
        let staged = upload.finish().await?;
        let condition = if blocks { Precondition::Matches(vec!["*".into()]) } else { Precondition::Absent };
        world.proxy().commit(staged, NewObject::default(), condition).await?;
        let object = world.proxy().open(&path, POLICY).await?;
        assert_eq!(object.read(0..5).try_collect::<Vec<Bytes>>().await?.concat(), b"bytes");
    }
    let query = ListQuery { limit: 10_000, ..ListQuery::default() };
    let page = world.proxy().list_objects("a", "c", query).await?;
    assert!(page.entries.iter().any(|entry| entry.name() == name), "{name} is not listed");
    world.proxy().update_container("a", "c", vec![("x-container-meta-m".into(), name.into())]).await?;
    world.proxy().container("a", "c").await?;
    world.proxy().create_container("a", name, POLICY, Vec::new()).await?;
    world.proxy().delete_container("a", name).await
}
