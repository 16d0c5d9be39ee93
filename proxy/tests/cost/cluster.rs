//! Both front ends over three in-memory nodes that count their calls. Time is simulated, so the counts are exact.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};
use kodiak_proxy::http::{Front, RequestBody, RequestContext, ResponseBody};
use kodiak_proxy::s3::{Remote, S3Front, Transport};
use kodiak_proxy::store::{SharedStore, Store, Waits};
use kodiak_proxy::swift::SwiftFront;
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::jobs::{Jobs, LocalDevice};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    Clock, DeviceIndex, KeyHash, Nodes, Placement, Policy, PolicyIndex, Protection, StorageNode, WorkKind,
};
use md5::{Digest, Md5};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// Long enough for the last replica to finish a write, and for the proxy's caches to expire.
const IDLE: Duration = Duration::from_secs(600);

/// Totals over all nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub calls: usize,
    /// Listing entries that were read or written, including tombstones.
    pub rows: usize,
    pub deleted_blocks: usize,
    pub time: Duration,
}

struct Counted {
    node: Arc<MemoryNode>,
    cost: Arc<Mutex<Cost>>,
}

macro_rules! count {
    (@call $counted:ident, $method:ident $arguments:tt) => {{
        $counted.cost.lock().calls += 1;
        sleep(ROUND_TRIP).await;
        $counted.node.$method $arguments.await
    }};
    (@page $counted:ident, $method:ident $arguments:tt) => {{
        let page = count!(@call $counted, $method $arguments)?;
        $counted.cost.lock().rows += page.entries.len();
        Ok(page)
    }};
    ($counted:ident, list_rows $arguments:tt) => { count!(@page $counted, list_rows $arguments) };
    ($counted:ident, list_first_rows $arguments:tt) => { count!(@page $counted, list_first_rows $arguments) };
    ($counted:ident, write_rows($device:ident, $key:ident, $rows:ident, $durability:ident)) => {{
        $counted.cost.lock().rows += $rows.len();
        count!(@call $counted, write_rows($device, $key, $rows, $durability))
    }};
    ($counted:ident, delete_blocks($device:ident, $keys:ident)) => {{
        $counted.cost.lock().deleted_blocks += $keys.len();
        count!(@call $counted, delete_blocks($device, $keys))
    }};
    ($counted:ident, write_object($device:ident, $write:ident)) => {{
        $counted.cost.lock().rows += usize::from($write.row.is_some());
        count!(@call $counted, write_object($device, $write))
    }};
    ($counted:ident, $method:ident $arguments:tt) => { count!(@call $counted, $method $arguments) };
}

kodiak_storage_api::relay!(Counted, count, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

pub struct Response {
    pub status: u16,
    pub body: String,
    headers: HeaderMap,
}

impl Response {
    pub fn header(&self, name: &str) -> String {
        self.headers[name].to_str().unwrap().into()
    }

    /// The content of each XML element with this name.
    pub fn elements(&self, name: &str) -> Vec<String> {
        let start = format!("<{name}>");
        let end = format!("</{name}>");
        self.body.split(&start).skip(1).map(|rest| rest.split_once(&end).unwrap().0.into()).collect()
    }
}

pub struct Cluster {
    pub store: SharedStore,
    s3: Arc<S3Front>,
    swift: Arc<SwiftFront>,
    token: String,
    cost: Arc<Mutex<Cost>>,
}

fn store(cost: &Arc<Mutex<Cost>>) -> SharedStore {
    let mut builder = RingBuilder::new(0, 3.0, 0, 1).unwrap();
    for (zone, node) in (1..).zip(NODES) {
        builder.add_device(NewDevice::new(1, zone, node, "d1")).unwrap();
    }
    builder.rebalance(1).unwrap();
    let ring = builder.ring().unwrap();
    let placement = Placement {
        key: PlacementKey::new([7; 32]),
        accounts: ring.clone(),
        containers: ring.clone(),
        objects: vec![Policy::new(ring, Protection::Replicated)],
        default_policy: PolicyIndex(0),
    };

    let clock = Arc::new(Clock::system(1));
    let nodes = NODES.map(|name| {
        let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
        (name.to_owned(), Arc::new(Counted { node, cost: cost.clone() }) as Arc<dyn StorageNode>)
    });
    Store::new(placement, &Nodes::from_iter(nodes), clock).unwrap()
}

fn context() -> RequestContext {
    RequestContext { id: "id".into(), peer: "127.0.0.1:1".parse().unwrap() }
}

impl Cluster {
    /// Requests come from the owner of the account `AUTH_t`.
    pub async fn new() -> Cluster {
        let owner = FixedUser {
            account: "t".into(),
            name: "owner".into(),
            key: Secret::new("secret"),
            access_key: None,
            admin: true,
            reseller_admin: false,
        };
        let life = TokenLife(Duration::from_secs(3600));
        let users = Arc::new(FixedUsers::new(&[owner], life, &ClusterSecret::new([1; 32])));
        let cost = Arc::default();
        let store = store(&cost);
        let s3 = S3Front::new(store.clone(), users.clone(), Default::default());
        let swift = SwiftFront::new(store.clone(), users, Default::default());

        let cluster = Cluster { store, s3, swift, token: String::new(), cost };
        let login = cluster.ok("GET /auth/v1.0\n> x-auth-user: t:owner\n> x-auth-key: secret").await;
        Cluster { token: login.header("x-auth-token"), ..cluster }
    }

    /// A cluster with the remote `far`, which has the versioned bucket `replica`.
    pub async fn with_remote() -> Cluster {
        // The channel is closed, so no background job runs and adds to the counts.
        let (_, stopped) = watch::channel(false);
        let far = Cluster::new().await;
        far.s3.run_transfers(Default::default(), &stopped);
        far.create_versioned("replica").await;
        let remote = Remote::new("localhost", "t:owner", Secret::new("secret"), Arc::new(far));

        let cluster = Cluster::new().await;
        cluster
            .s3
            .run_transfers([("far".to_owned(), remote.for_accounts(vec!["*".into()]))].into(), &stopped);
        cluster
    }

    /// Sends a request in the notation of `cases`: `METHOD TARGET`, then headers, then the body.
    pub async fn request(&self, text: &str) -> Response {
        let mut lines = text.split('\n').peekable();
        let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(target).header("host", "localhost");
        while let Some(line) = lines.next_if(|line| line.starts_with("> ")) {
            let (name, value) = line[2..].split_once(": ").unwrap();
            request = request.header(name, value);
        }
        let body = lines.collect::<Vec<_>>().join("\r\n");
        if body.starts_with('<') {
            request = request.header("content-md5", BASE64_STANDARD.encode(Md5::digest(&body)));
        }

        let is_swift = ["/v1/", "/auth/", "/info"].iter().any(|prefix| target.starts_with(prefix));
        let front: &dyn Front = if is_swift {
            request = request.header("x-auth-token", &self.token);
            &*self.swift
        } else {
            request = request.header("authorization", format!("Bearer {}", self.token));
            &*self.s3
        };
        let request = request.header("content-length", body.len()).body(RequestBody::full(body)).unwrap();

        let (head, body) = front.handle(request, context()).await.into_parts();
        let body = String::from_utf8_lossy(&body.collect().await.unwrap().to_bytes()).into_owned();
        Response { status: head.status.as_u16(), body, headers: head.headers }
    }

    pub async fn ok(&self, text: &str) -> Response {
        let response = self.request(text).await;
        assert!(response.status < 300, "{text:.200}: {} {}", response.status, response.body);
        response
    }

    pub async fn create_versioned(&self, bucket: &str) {
        self.ok(&format!("PUT /v1/AUTH_t/{bucket}\n> x-versions-enabled: true")).await;
    }

    /// Runs one node's background workers until they have freed the queued blocks.
    pub async fn measure_freeing(&self) -> Cost {
        let replica = self
            .store
            .current_map()
            .object_replicas(PolicyIndex(0), KeyHash([0; 16]).place())
            .unwrap()
            .remove(0);
        let queued = async || {
            replica.node.next_work(replica.device, WorkKind::Free, u32::MAX.into(), 1).await.unwrap()
        };
        sleep(IDLE).await;
        assert!(!queued().await.is_empty());
        *self.cost.lock() = Cost::default();

        let (_stop, stopped) = watch::channel(false);
        let device = LocalDevice { index: replica.device, name: "d1".into(), folder: None };
        let jobs = Jobs::new(self.store.shared_clock());
        self.store.run_queues(&replica.node, &[device], (&jobs, 1 << 30), Waits::default(), &stopped);
        let start = Instant::now();
        while !queued().await.is_empty() {
            assert!(start.elapsed() < IDLE, "blocks are still queued");
            sleep(Duration::from_secs(1)).await;
        }
        *self.cost.lock()
    }

    /// Sends the requests one after the other.
    pub async fn measure(&self, requests: &[String]) -> (Vec<Response>, Cost) {
        sleep(IDLE).await;
        *self.cost.lock() = Cost::default();

        let start = Instant::now();
        let mut responses = Vec::new();
        for request in requests {
            responses.push(self.request(request).await);
        }
        let time = start.elapsed();

        sleep(IDLE).await;
        (responses, Cost { time, ..*self.cost.lock() })
    }
}

#[async_trait]
impl Transport for Cluster {
    async fn send(&self, request: Request<ResponseBody>) -> Result<http::Response<ResponseBody>, String> {
        let (head, body) = request.into_parts();
        let body = RequestBody::full(body.collect().await.unwrap().to_bytes());
        Ok(self.s3.handle(Request::from_parts(head, body), context()).await)
    }
}
