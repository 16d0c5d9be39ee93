//! Peers that are down, slow or busy.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_storage_api::fair::{Flow, cpu};
use kodiak_storage_api::remote::{RemoteNode, Settings};
use kodiak_storage_api::{
    BlockKey, BlockWrite, DeviceIndex, DirectoryInfo, DirectoryKey, DirectoryWrite, Health, ListQuery,
    NodeError, ObjectKey, ObjectPath, ObjectWrite, Page, Promise, Row, RowDurability, StorageNode,
    StoredVersion, Timestamp, WorkId, WorkItem, WorkKind,
};
use kodiak_storage_node::{Server, ServerSettings};
use tokio::sync::Semaphore;

use crate::machine::{CLUSTER, Machines, Serving, ask, party, patient, refusal};
use crate::rig::{block, directory_key};

/// Lets a call for a directory or a block through for each permit.
struct Gate {
    node: Arc<dyn StorageNode>,
    open: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

/// Counts a call while it waits.
struct Waiting(Arc<AtomicUsize>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Gate {
    async fn pass(&self) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let waiting = Waiting(self.waiting.clone());
        self.open.acquire().await.expect("open").forget();
        drop(waiting);
    }
}

#[async_trait]
impl StorageNode for Gate {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
    async fn write_object(&self, device: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        self.node.write_object(device, write).await
    }
    async fn prepare(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    ) -> Result<Promise, NodeError> {
        self.node.prepare(device, key, ballot, origin).await
    }
    async fn read_object(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        data: bool,
    ) -> Result<Option<StoredVersion>, NodeError> {
        self.node.read_object(device, key, data).await
    }
    async fn write_block(&self, device: DeviceIndex, block: BlockWrite) -> Result<(), NodeError> {
        let bucket = Flow::of_bucket(block.owner.account(), block.owner.container(), ());
        assert_eq!(cpu::current_flow(), bucket, "the CPU time of a block is charged to its bucket");
        self.pass().await;
        self.node.write_block(device, block).await
    }
    async fn read_block(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<Bytes, NodeError> {
        self.node.read_block(device, key, range).await
    }
    async fn delete_blocks(&self, device: DeviceIndex, keys: Vec<BlockKey>) -> Result<(), NodeError> {
        self.node.delete_blocks(device, keys).await
    }
    async fn write_directory(
        &self,
        device: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        self.node.write_directory(device, write).await
    }
    async fn read_directory(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError> {
        self.pass().await;
        self.node.read_directory(device, key).await
    }
    async fn write_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    ) -> Result<(), NodeError> {
        self.node.write_rows(device, key, rows, durability).await
    }
    async fn list_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        self.node.list_rows(device, key, query).await
    }
    async fn next_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
    ) -> Result<Vec<WorkItem>, NodeError> {
        self.node.next_work(device, kind, now, limit).await
    }
    async fn finish_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        ids: Vec<WorkId>,
    ) -> Result<(), NodeError> {
        self.node.finish_work(device, kind, ids).await
    }
}

/// Ends a wait that would otherwise hang. Shorter than the deadlines of `patient()`, which also end a call.
const WAIT_TIMEOUT: Duration = Duration::from_secs(50);

struct Gated {
    machines: Machines,
    open: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

impl Gated {
    async fn start(server: ServerSettings, settings: Settings) -> Gated {
        let (open, waiting) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
        let gate = (open.clone(), waiting.clone());
        let decorate = |node| Arc::new(Gate { node, open: gate.0, waiting: gate.1 }) as Arc<dyn StorageNode>;
        Gated { machines: Machines::with(server, settings, None, decorate).await, open, waiting }
    }

    async fn waiting(&self, wanted: usize) {
        let reached = async {
            while self.waiting.load(Ordering::SeqCst) != wanted {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, reached).await.expect("calls wait");
    }
}

fn short() -> Settings {
    Settings { message_deadline: Duration::from_secs(3), ..patient() }
}

#[tokio::test]
async fn a_call_ends_at_its_deadline_here_and_there() {
    let gated = Gated::start(ServerSettings::default(), short()).await;
    let (why, ()) = tokio::join!(refusal(&gated.machines.remote), gated.waiting(1));
    assert!(why.contains(": timed out after 3s"), "{why}");
    gated.waiting(0).await;
    gated.open.add_permits(1);
    ask(&gated.machines.remote).await.expect("answered");
}

#[tokio::test]
async fn a_call_that_is_dropped_is_cancelled_there() {
    let gated = Gated::start(ServerSettings::default(), patient()).await;
    let remote = gated.machines.remote.clone();
    let call = tokio::spawn(async move { ask(&remote).await });
    let remote = gated.machines.remote.clone();
    let device = remote.device("d1").expect("a name");
    let bulk = tokio::spawn(async move { remote.write_block(device, block_write()).await });
    gated.waiting(2).await;
    call.abort();
    bulk.abort();
    gated.waiting(0).await;
}

fn block_write() -> BlockWrite {
    let data = vec![Bytes::from(vec![7; 100_000])];
    BlockWrite { key: block(3), owner: ObjectPath::new("a", "c", "o"), digest: [0; 32], data }
}

#[tokio::test]
async fn too_many_calls_are_refused_at_once_by_the_caller() {
    let settings = Settings { messages: 2, ..patient() };
    let gated = Gated::start(ServerSettings::default(), settings).await;
    let calls: Vec<_> = (0..2)
        .map(|_| {
            let remote = gated.machines.remote.clone();
            tokio::spawn(async move { ask(&remote).await })
        })
        .collect();
    gated.waiting(2).await;
    assert_eq!(ask(&gated.machines.remote).await, Err(NodeError::Overloaded));
    gated.open.add_permits(2);
    for call in calls {
        call.await.expect("joined").expect("answered");
    }
}

#[tokio::test]
async fn too_many_calls_are_refused_at_once_by_the_server() {
    let server = ServerSettings { calls: 1, ..ServerSettings::default() };
    let gated = Gated::start(server, patient()).await;
    let remote = gated.machines.remote.clone();
    let call = tokio::spawn(async move { ask(&remote).await });
    gated.waiting(1).await;
    let remote = &gated.machines.remote;
    let device = remote.device("d1").expect("a name");
    assert_eq!(ask(remote).await, Err(NodeError::Overloaded));
    assert_eq!(remote.write_block(device, block_write()).await, Err(NodeError::Overloaded));
    assert!(matches!(remote.health(), Health::Remote { .. }), "a busy peer is not down");
    gated.open.add_permits(2);
    call.await.expect("joined").expect("answered");
    remote.write_block(device, block_write()).await.expect("there is room again");
}

#[tokio::test]
async fn calls_do_not_wait_for_each_other_and_are_answered_when_the_server_stops() {
    let gated = Gated::start(ServerSettings::default(), patient()).await;
    let remote = gated.machines.remote.clone();
    let slow = tokio::spawn(async move { ask(&remote).await });
    gated.waiting(1).await;
    // Over the same connection, past the one that waits.
    let remote = gated.machines.remote.clone();
    let device = remote.device("d1").expect("a name");
    remote.next_work(device, WorkKind::Free, 0, 1).await.expect("answered");
    let stopping = tokio::spawn(gated.machines.serving.stop());
    // It accepts nothing any more, and still has an answer to give.
    let refused = async {
        while remote.next_work(device, WorkKind::Free, 0, 1).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), refused).await.expect("it accepts no more");
    assert!(!slow.is_finished() && !stopping.is_finished());
    gated.open.add_permits(1);
    slow.await.expect("joined").expect("answered");
    tokio::time::timeout(WAIT_TIMEOUT, stopping).await.expect("it ends").expect("joined");
}

/// Why a call is refused without being made. Now and then one is made all the same, as a probe.
async fn left_alone(remote: &RemoteNode) -> String {
    for _ in 0..20 {
        let why = refusal(remote).await;
        if why.contains("circuit breaker open") {
            return why;
        }
    }
    panic!("it is called again and again");
}

#[tokio::test]
async fn a_peer_that_is_gone_is_left_alone_and_found_again_when_it_is_back() {
    let machines = Machines::start().await;
    let remote = machines.remote.clone();
    ask(&remote).await.expect("answered");
    let device = remote.device("d1").expect("a name");
    remote.write_block(device, block_write()).await.expect("written");
    let address = machines.serving.address.to_string();
    machines.serving.stop().await;
    let begun = Instant::now();
    while remote.health() != Health::Down {
        ask(&remote).await.expect_err("nobody is there");
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the breaker does not open");
    }
    let why = left_alone(&remote).await;
    assert!(why.contains(&address), "{why}");
    // The same node, served anew: calls of all kinds find it without help.
    let (again, _) = party(CLUSTER, "n2", machines.server_clock.clone());
    let config = machines.authority.node("n2", CLUSTER).server();
    let server = Server::new(machines.node.clone(), again, &config, None, ServerSettings::default());
    let serving = Serving::start(server, &address).await;
    while ask(&remote).await.is_err() {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the peer is not found again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(remote.read_block(device, block(3), 0..3).await.expect("read"), Bytes::from_static(&[7; 3]));
    serving.stop().await;
}

#[tokio::test]
async fn a_peer_that_accepts_and_says_nothing_opens_the_breaker() {
    let machines = Machines::with(ServerSettings::default(), Settings::default(), None, |node| node).await;
    // A listener whose backlog takes connections that nobody serves.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("an address");
    machines.remote.moved(&silent.local_addr().expect("bound").to_string());
    let begun = Instant::now();
    while machines.remote.health() != Health::Down {
        let why = refusal(&machines.remote).await;
        assert!(why.contains("connection timed out after 1s"), "{why}");
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the breaker does not open");
    }
    left_alone(&machines.remote).await;
}

#[tokio::test]
async fn a_block_connection_waits_longer_unless_the_peer_is_down() {
    let machines = Machines::with(ServerSettings::default(), Settings::default(), None, |node| node).await;
    let remote = &machines.remote;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("an address");
    remote.moved(&silent.local_addr().expect("bound").to_string());
    let device = remote.device("d1").expect("a name");
    let failure = async || remote.write_block(device, block_write()).await.unwrap_err().to_string();
    tokio::time::pause();
    while remote.health() != Health::Down {
        let why = failure().await;
        assert!(why.contains("connection timed out after 5s"), "{why}");
    }
    tokio::time::advance(Duration::from_secs(5)).await;
    let why = failure().await;
    assert!(why.contains("connection timed out after 1s"), "{why}");
}

#[tokio::test]
async fn a_call_that_nobody_waits_for_does_not_keep_others_from_connecting() {
    let machines = Machines::start().await;
    let (remote, key) = (machines.remote.clone(), directory_key("nobody"));
    let device = remote.device("d1").expect("a name");
    let mut first = Box::pin(remote.read_directory(device, key));
    // It has begun to connect, and is then dropped.
    assert!(futures_util::FutureExt::now_or_never(&mut first).is_none());
    drop(first);
    ask(&remote).await.expect("answered");
}

#[tokio::test]
async fn blocks_beyond_the_limit_wait_for_their_turn() {
    let gated = Gated::start(ServerSettings::default(), Settings { blocks: 1, ..patient() }).await;
    let remote = &gated.machines.remote;
    let write = || remote.write_block(remote.device("d1").expect("a name"), block_write());
    let open = async {
        gated.waiting(1).await;
        gated.open.add_permits(2);
    };
    assert_eq!(tokio::join!(write(), write(), open), (Ok(()), Ok(()), ()));
}

#[tokio::test]
async fn a_small_call_does_not_wait_behind_a_listing_on_the_wire() {
    let machines = Machines::start().await;
    let remote = &machines.remote;
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("an address");
    remote.moved(&relay.local_addr().expect("bound").to_string());

    let query = ListQuery { limit: 1000, ..ListQuery::default() };
    let mut listing = remote.list_rows(remote.device("d1").expect("a name"), directory_key("a/c"), query);
    assert!(futures_util::FutureExt::now_or_never(&mut listing).is_none());
    let _stalled = relay.accept().await.expect("the listing's connection");

    let server = machines.serving.address;
    tokio::spawn(async move {
        let (mut caller, _) = relay.accept().await?;
        let mut server = tokio::net::TcpStream::connect(server).await?;
        tokio::io::copy_bidirectional(&mut caller, &mut server).await
    });
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, ask(remote)).await, Ok(Ok(())));
}

#[tokio::test]
async fn bursts_of_blocks_reuse_their_connections_and_the_surplus_is_closed_later() {
    const BURST: usize = 40;
    let gated = Gated::start(ServerSettings::default(), patient()).await;
    let remote = &gated.machines.remote;
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("an address");
    remote.moved(&relay.local_addr().expect("bound").to_string());

    let server = gated.machines.serving.address;
    let closed = Arc::new(Semaphore::new(0));
    let counter = closed.clone();
    // A further connection is refused.
    tokio::spawn(async move {
        for _ in 0..BURST {
            let (mut caller, _) = relay.accept().await.expect("a connection");
            let mut server = tokio::net::TcpStream::connect(server).await.expect("the server");
            let counter = counter.clone();
            tokio::spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut caller, &mut server).await;
                counter.add_permits(1);
            });
        }
    });

    // Time stands still while a blocking task runs.
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    tokio::time::pause();
    tokio::task::spawn_blocking(move || resumed.recv());
    for _ in 0..2 {
        let writes =
            (0..BURST).map(|_| remote.write_block(remote.device("d1").expect("a name"), block_write()));
        let open = async {
            while gated.waiting.load(Ordering::SeqCst) < BURST {
                tokio::task::yield_now().await;
            }
            gated.open.add_permits(BURST);
            Ok(())
        };
        tokio::try_join!(futures_util::future::try_join_all(writes), open).expect("written");
    }

    tokio::time::resume();
    drop(resume);
    let surplus = tokio::time::timeout(WAIT_TIMEOUT, closed.acquire_many(BURST as u32 - 16)).await;
    assert!(surplus.is_ok());
}
