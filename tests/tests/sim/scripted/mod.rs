//! Three nodes with their background workers, and faults that each test chooses itself.

mod accounts;
mod full;
mod moves;
mod overwrites;
mod readers;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, Store, StoreError, Testing, Waits};
use kodiak_storage_api::jobs::{Jobs, LocalDevice};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    DeviceIndex, DirectoryKey, NodeError, Note, NoteReply, ObjectPath, Placement, PolicyIndex, StorageNode,
    Timestamp,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::world::{clock, placement};

const NODES: usize = 3;
const POLICY: PolicyIndex = PolicyIndex(0);
/// Longer than the workers need to free replaced blocks.
const SETTLE: Duration = Duration::from_secs(30);

/// What goes wrong on the way to the nodes.
#[derive(Default)]
struct Script {
    down: Option<usize>,
    is_overloaded: bool,
    /// Clients' proxies pause for seconds before some of their calls.
    has_pauses: bool,
    /// Notes for which this returns a reply never reach a node.
    forge: Option<fn(&Note) -> Option<NoteReply>>,
    /// This node serves blocks and listings, but no object records.
    without_records: Option<usize>,
    /// No node reads or writes the record of this account or container.
    without_directory: Option<DirectoryKey>,
    minority: Option<Minority>,
    /// The record writes since `minority` was set, by their origins.
    writes: Vec<Timestamp>,
}

/// After some record writes, the later ones reach only one node.
#[derive(Clone, Copy, Debug)]
struct Minority {
    node: usize,
    after: usize,
}

impl Script {
    fn lets_write(&mut self, node: usize, origin: Timestamp) -> bool {
        let Some(minority) = self.minority else { return true };
        if !self.writes.contains(&origin) {
            self.writes.push(origin);
        }
        node == minority.node || self.writes.iter().take(minority.after).any(|early| *early == origin)
    }

    fn has_cut_off_a_write(&self) -> bool {
        self.minority.is_some_and(|minority| self.writes.len() > minority.after)
    }
}

struct Network {
    script: Mutex<Script>,
    random: Mutex<StdRng>,
}

struct Link {
    network: Arc<Network>,
    number: usize,
    node: Arc<MemoryNode>,
    /// When the current pause of a client's proxy ends. A worker has none.
    paused_until: Option<Arc<Mutex<Instant>>>,
}

impl Link {
    async fn reach(&self) -> Result<&MemoryNode, NodeError> {
        sleep(self.delay()).await;
        let script = self.network.script.lock();
        if script.down == Some(self.number) {
            return Err(NodeError::Unavailable("the node is down".into()));
        }
        if script.is_overloaded { Err(NodeError::Overloaded) } else { Ok(&self.node) }
    }

    /// `write` is the origin of the record that the call writes.
    async fn reach_records(&self, write: Option<Timestamp>) -> Result<&MemoryNode, NodeError> {
        let node = self.reach().await?;
        let mut script = self.network.script.lock();
        let is_let = write.is_none_or(|origin| script.lets_write(self.number, origin));
        if !is_let || script.without_records == Some(self.number) {
            return Err(NodeError::Unavailable("the message was lost".into()));
        }
        Ok(node)
    }

    async fn reach_directory(&self, key: DirectoryKey) -> Result<&MemoryNode, NodeError> {
        let node = self.reach().await?;
        if self.network.script.lock().without_directory == Some(key) {
            return Err(NodeError::Unavailable("the message was lost".into()));
        }
        Ok(node)
    }

    fn delay(&self) -> Duration {
        let mut random = self.network.random.lock();
        let latency = Duration::from_millis(random.random_range(0..4));
        let Some(paused_until) = &self.paused_until else { return latency };
        let mut paused_until = paused_until.lock();
        if self.network.script.lock().has_pauses && random.random_ratio(1, 15) {
            *paused_until = Instant::now() + Duration::from_secs(5);
        }
        latency + paused_until.saturating_duration_since(Instant::now())
    }
}

macro_rules! pass {
    ($link:ident, note($device:ident, $note:ident)) => {{
        let node = $link.reach().await?;
        let forged = $link.network.script.lock().forge.and_then(|forge| forge(&$note));
        match forged {
            Some(reply) => Ok(reply),
            None => node.note($device, $note).await,
        }
    }};
    ($link:ident, write_object($device:ident, $write:ident)) => {
        $link.reach_records(Some($write.stamp.origin)).await?.write_object($device, $write).await
    };
    ($link:ident, read_object($($argument:ident),*)) => {
        $link.reach_records(None).await?.read_object($($argument),*).await
    };
    ($link:ident, read_directory($device:ident, $key:ident)) => {
        $link.reach_directory($key).await?.read_directory($device, $key).await
    };
    ($link:ident, write_directory($device:ident, $write:ident)) => {
        $link.reach_directory($write.key).await?.write_directory($device, $write).await
    };
    ($link:ident, prepare($($argument:ident),*)) => {
        $link.reach_records(None).await?.prepare($($argument),*).await
    };
    ($link:ident, $method:ident($($argument:ident),*)) => {
        $link.reach().await?.$method($($argument),*).await
    };
}

kodiak_storage_api::relay!(Link, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

struct Cluster {
    network: Arc<Network>,
    nodes: Vec<Arc<MemoryNode>>,
    /// The clients' proxies. The workers run in other processes.
    proxies: Vec<SharedStore>,
    _stop: watch::Sender<bool>,
}

impl Cluster {
    async fn start(seed: u64) -> Cluster {
        Cluster::start_with(seed, placement(NODES, 1)).await
    }

    async fn start_with(seed: u64, placement: Placement) -> Cluster {
        let start = Instant::now();
        let network =
            Arc::new(Network { script: Mutex::default(), random: StdRng::seed_from_u64(seed).into() });
        let node = |number| {
            MemoryNode::new(Faults::default(), clock(start, Arc::default(), 100 + number), || {
                Duration::from_millis(1)
            })
        };
        let nodes: Vec<_> = (0..NODES).map(node).collect();
        let store = |process: usize, paused_until: Option<Arc<Mutex<Instant>>>| {
            let link = |number: usize| {
                let node = nodes[number].clone();
                let link =
                    Link { network: network.clone(), number, node, paused_until: paused_until.clone() };
                (format!("n{number}"), Arc::new(link) as Arc<dyn StorageNode>)
            };
            let testing = Testing { seed: Some(seed << 8 | process as u64), ..Testing::default() };
            let clock = clock(start, Arc::default(), process + 1);
            Store::for_test(placement.clone(), &(0..NODES).map(link).collect(), clock, testing)
                .expect("a store")
        };

        let (stop, stopped) = watch::channel(false);
        for (number, node) in nodes.iter().enumerate() {
            let worker = store(NODES + number, None);
            let device = LocalDevice { index: DeviceIndex(0), name: "d1".into(), folder: None };
            let jobs = Jobs::new(worker.shared_clock());
            worker.run_queues(&(node.clone() as _), &[device], (&jobs, 1 << 30), Waits::default(), &stopped);
        }
        let proxies: Vec<_> =
            (0..NODES).map(|process| store(process, Some(Arc::new(start.into())))).collect();
        proxies[0].create_container("a", "c", POLICY, Vec::new()).await.expect("a container");
        sleep(Duration::from_secs(1)).await;
        Cluster { network, nodes, proxies, _stop: stop }
    }

    fn set(&self, script: Script) {
        *self.network.script.lock() = script;
    }

    /// The blocks on all nodes together.
    async fn blocks(&self) -> usize {
        let mut blocks = 0;
        for node in &self.nodes {
            blocks += node.contents().await.blocks.len();
        }
        blocks
    }
}

/// Where an object's data is stored.
#[derive(Clone, Copy, PartialEq)]
enum Data {
    Inline,
    Blocks,
}

fn path(key: &str) -> ObjectPath {
    ObjectPath::new("a", "c", key)
}

async fn put(proxy: &SharedStore, key: &str, body: &str, data: Data) -> Result<(), StoreError> {
    put_if(proxy, key, body, data, Precondition::None).await
}

async fn put_if(
    proxy: &SharedStore,
    key: &str,
    body: &str,
    data: Data,
    condition: Precondition,
) -> Result<(), StoreError> {
    let mut upload = proxy.upload(path(key), POLICY, data == Data::Blocks);
    upload.write(Bytes::from(body.to_owned())).await?;
    proxy.commit(upload.finish().await?, NewObject::default(), condition).await.map(drop)
}

async fn get(proxy: &SharedStore, key: &str) -> Result<String, StoreError> {
    read(&proxy.open(&path(key), POLICY).await?).await
}

async fn read(object: &kodiak_proxy::store::OpenObject) -> Result<String, StoreError> {
    let pieces: Vec<Bytes> = object.read(0..object.record().size).try_collect().await?;
    Ok(String::from_utf8(pieces.concat()).expect("text"))
}

fn simulate<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(test)
}
