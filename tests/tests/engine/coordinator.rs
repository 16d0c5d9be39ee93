//! The real store and S3 front end over some storage nodes, with their background jobs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::request::Builder;
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};
use kodiak_proxy::http::{Front, RequestBody, RequestContext};
use kodiak_proxy::s3::{S3Front, S3Settings};
use kodiak_proxy::store::{EncryptionSettings, SharedStore, Store, StoreError, Testing, Waits};
use kodiak_proxy::swift::{SwiftFront, SwiftSettings};
use kodiak_storage_api::jobs::{JobKind, Jobs, LocalDevice, Pace};
use kodiak_storage_api::{Clock, Nodes, ObjectPath, Placement, PolicyIndex, Replica, StorageNode};
use kodiak_storage_node::repair::heal::Healer;
use kodiak_storage_node::repair::replicator::{self, PassJobs};
use kodiak_storage_node::{AuditCursor, Node};
use kodiak_tests::Answer;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::model::Name;

const SECRET: [u8; 32] = [9; 32];
const UNLIMITED: u64 = 1 << 40;
/// Short enough for tombstones to be reclaimed within a run.
const RECLAIM_AGE: Duration = Duration::from_secs(120);

/// Dropping it ends its tasks wherever they are, as a crash does.
pub struct Coordinator {
    runtime: Runtime,
    store: SharedStore,
    s3: Arc<S3Front>,
    token: String,
    jobs: Arc<Jobs>,
    devices: Vec<(Arc<Node>, LocalDevice)>,
    _stop: watch::Sender<bool>,
}

impl Coordinator {
    /// `seed` decides the identities of uploads, so each start needs another.
    pub fn start(placement: Placement, nodes: &[Arc<Node>], clock: Arc<Clock>, seed: u64) -> Coordinator {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _entered = runtime.enter();
        let named: Nodes = (0..nodes.len())
            .map(|at| (format!("n{at}"), nodes[at].clone() as Arc<dyn StorageNode>))
            .collect();
        let testing = Testing { seed: Some(seed), ..Testing::default() };
        let store = Store::for_test(placement, &named, clock.clone(), testing).unwrap();
        store.set_encryption(EncryptionSettings::default(), &SECRET).unwrap();

        let jobs = Jobs::new(clock);
        let (stop, stopped) = watch::channel(false);
        let mut devices = Vec::new();
        for node in nodes {
            let local = node.local_devices();
            store.run_workers(&(node.clone() as _), &local, (&jobs, UNLIMITED), Waits::default(), &stopped);
            devices.extend(local.into_iter().map(|device| (node.clone(), device)));
        }

        let user = FixedUser {
            account: "test".into(),
            name: "tester".into(),
            key: Secret::new("testing"),
            access_key: None,
            admin: true,
            reseller_admin: false,
        };
        let life = TokenLife(Duration::from_secs(86_400));
        let users = Arc::new(FixedUsers::new(&[user], life, &ClusterSecret::new(SECRET)));
        let swift = SwiftFront::new(store.clone(), users.clone(), SwiftSettings::default());
        let login =
            Request::get("/auth/v1.0").header("x-auth-user", "test:tester").header("x-auth-key", "testing");
        let response = runtime.block_on(send(swift, login.body(Bytes::new()).unwrap()));
        let token = response.headers["x-auth-token"].to_str().unwrap().to_owned();

        let s3 = S3Front::new(store.clone(), users, S3Settings::default());
        Coordinator { runtime, store, s3, token, jobs, devices, _stop: stop }
    }

    /// Sends an S3 request.
    pub fn call(&self, method: &str, target: &str, body: impl Into<Bytes>) -> Answer {
        self.call_with(Request::builder(), method, target, body.into())
    }

    /// Sends an S3 request that bypasses governance retention.
    pub fn call_with_bypass(&self, method: &str, target: &str, body: impl Into<Bytes>) -> Answer {
        let request = Request::builder().header("x-amz-bypass-governance-retention", "true");
        self.call_with(request, method, target, body.into())
    }

    fn call_with(&self, request: Builder, method: &str, target: &str, body: Bytes) -> Answer {
        let request = request
            .method(method)
            .uri(format!("/{target}"))
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-length", body.len());
        self.runtime.block_on(send(self.s3.clone(), request.body(body).unwrap()))
    }

    /// Moves a version as a transition does. Returns whether anything has changed.
    pub fn move_version(&self, name: &Name, to: PolicyIndex) -> Result<bool, StoreError> {
        let path = ObjectPath::new("AUTH_test", name.bucket, &name.key);
        let version = name.version.as_ref().map(|id| id.parse().unwrap());
        self.runtime.block_on(self.store.move_object(&path, version, to))
    }

    /// Gives the queue workers a turn, without waiting for their timers.
    pub fn run_workers(&self) {
        self.runtime.block_on(async {
            for _ in 0..3 {
                tokio::time::pause();
                tokio::time::advance(Duration::from_secs(1)).await;
                tokio::time::resume();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }

    /// Audits every device. Returns the number of damaged items, or `None` if a device failed.
    pub fn audit(&self) -> Option<usize> {
        let audit = |(node, device): &(Arc<Node>, LocalDevice)| {
            let audited = self.runtime.block_on(node.audit(device.index, AuditCursor::default(), u64::MAX));
            Some(audited.ok()?.damaged.len())
        };
        self.devices.iter().map(audit).sum()
    }

    /// Makes a repair pass over every device. Returns whether nothing was left to repair.
    pub fn repair(&self) -> bool {
        let healer = Healer {
            map: self.store.current_map(),
            clock: self.store.shared_clock(),
            pace: Arc::new(Pace::new(UNLIMITED)),
            quiet: Duration::ZERO,
            turn: None,
            many: Default::default(),
        };

        let mut is_complete = true;
        for (node, device) in &self.devices {
            let local = Replica { node: node.clone(), device: device.index };
            let jobs = PassJobs::of(&self.jobs, &device.name, UNLIMITED);
            let pass = self.runtime.block_on(replicator::pass(&healer, &local, true, &jobs));
            is_complete &=
                pass.is_ok_and(|it| it.differing + it.missing + it.waiting == 0 && it.healed.is_whole());
        }
        is_complete
    }

    /// Deletes orphaned blocks and old tombstones. No upload may be in progress. A later call retries what fails.
    pub fn collect(&self) {
        let map = self.store.current_map();
        for (node, device) in &self.devices {
            let local = Replica { node: node.clone(), device: device.index };
            let job = self.jobs.job(JobKind::Tombstones, &device.name, UNLIMITED);
            self.runtime.block_on(async {
                let collector = self.store.collector(&local.node, device, (&self.jobs, UNLIMITED));
                let _ = collector.collect(Duration::ZERO).await;
                let pace = Pace::new(UNLIMITED);
                let _ =
                    replicator::reclaim(&map, self.store.clock(), &local, RECLAIM_AGE, (&job, &pace)).await;
            });
        }
    }
}

async fn send(front: Arc<dyn Front>, request: Request<Bytes>) -> Answer {
    let context = RequestContext { id: "tx0".into(), peer: ([127, 0, 0, 1], 1).into() };
    let uri = request.uri().clone();
    let (parts, body) = front.handle(request.map(RequestBody::full), context).await.into_parts();
    let Ok(body) = body.collect().await else { panic!("the body of {uri} was cut short") };
    Answer { status: parts.status, headers: parts.headers, body: body.to_bytes() }
}
