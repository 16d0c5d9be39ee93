//! The S3 and Swift workload of [`kodiak_tests::workload`], sent to the real fronts of every simulated process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};
use kodiak_proxy::http::{Front, RequestBody, RequestContext};
use kodiak_proxy::s3::{Remote, S3Front, S3Settings, run_lifecycle};
use kodiak_proxy::store::{EncryptionSettings, LifecycleSettings, Weakness};
use kodiak_proxy::swift::{SwiftFront, SwiftSettings};
use kodiak_storage_api::jobs::Jobs;
use kodiak_tests::Answer;
use kodiak_tests::workload::{Api, BUCKETS, ClockRange, Lost, Report, Round, Session, Size, Transport};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{begin, machine};
use crate::world::{Mutation, PROXIES, World};
use crate::{LIMIT, seeds};

const SIZE: Size = Size { lanes: 3, keys: 1, large_objects: false };
const SECRET: [u8; 32] = [9; 32];
/// Time after the faults in which late messages arrive, and replaced blocks are freed.
const QUIET: Duration = Duration::from_secs(10);

/// The fronts of one process. Dropping them stops its lifecycle job.
struct Fronts {
    process: usize,
    s3: Arc<dyn Front>,
    swift: Arc<dyn Front>,
    _stop: watch::Sender<bool>,
}

pub(super) struct Cluster {
    world: Arc<World>,
    users: Arc<FixedUsers>,
    /// By place.
    fronts: Mutex<BTreeMap<usize, Fronts>>,
    /// Gives the process with this number its remote.
    pub(super) remote: Option<Box<dyn Fn(usize) -> Remote + Send + Sync>>,
}

impl Cluster {
    pub(super) fn new(world: Arc<World>) -> Cluster {
        let user = FixedUser {
            account: "test".into(),
            name: "tester".into(),
            key: Secret::new("testing"),
            access_key: None,
            admin: true,
            reseller_admin: false,
        };
        let admin = FixedUser { name: "admin".into(), reseller_admin: true, ..user.clone() };
        let users = FixedUsers::new(&[user, admin], TokenLife(LIMIT), &ClusterSecret::new(SECRET));
        Cluster { world, users: Arc::new(users), fronts: Mutex::default(), remote: None }
    }

    /// A process gets its fronts and its lifecycle job with its first request.
    pub(super) fn front(&self, place: usize, api: Api) -> Option<Arc<dyn Front>> {
        let (process, store) = self.world.process(place);
        if self.world.dead.lock().contains(&process) {
            return None;
        }
        let mut all = self.fronts.lock();
        if all.get(&place).is_none_or(|fronts| fronts.process != process) {
            let mut encryption = EncryptionSettings::default();
            encryption.customer_keys_over_http = true;
            store.set_encryption(encryption, &SECRET).expect("no key file");
            store.set_lifecycle(LifecycleSettings { day: 1, ..LifecycleSettings::default() });
            let (stop, stopped) = watch::channel(false);
            if place >= PROXIES {
                run_lifecycle(&store, &Jobs::new(store.shared_clock()), &stopped);
            }
            if place >= PROXIES && store.policies().count() > 1 {
                store.run_moves(1 << 40, &stopped);
            }
            let s3 = S3Front::new(store.clone(), self.users.clone(), S3Settings::default());
            if let Some(remote) = &self.remote {
                s3.run_transfers([("other".into(), remote(process))].into(), &stopped);
            }
            let swift = SwiftFront::new(store, self.users.clone(), SwiftSettings::default());
            all.insert(place, Fronts { process, s3, swift, _stop: stop });
        }
        all.get(&place).map(|fronts| if api == Api::S3 { fronts.s3.clone() } else { fronts.swift.clone() })
    }

    /// A new process starts its jobs together with its fronts.
    pub(super) async fn restart_jobs(self: Arc<Self>) {
        loop {
            (0..self.nodes()).for_each(|place| drop(self.front(place, Api::S3)));
            sleep(Duration::from_millis(200)).await;
        }
    }
}

#[async_trait]
impl Transport for Cluster {
    fn nodes(&self) -> usize {
        self.world.places()
    }

    async fn send(&self, place: usize, api: Api, request: Request<Bytes>) -> Result<Answer, Lost> {
        let front = self.front(place, api).ok_or(Lost::NotSent)?;
        let process = self.world.process(place).0;
        let context = RequestContext { id: "tx0".into(), peer: ([127, 0, 0, 1], 1).into() };
        let (parts, body) = front.handle(request.map(RequestBody::full), context).await.into_parts();
        let body = body.collect().await.map_err(|_| Lost::NoResponse)?.to_bytes();
        if self.world.dead.lock().contains(&process) {
            return Err(Lost::NoResponse);
        }
        Ok(Answer { status: parts.status, headers: parts.headers, body })
    }

    fn clock(&self, place: usize) -> Option<ClockRange> {
        // Its wall clock can jump back before the next timestamp, so only the last one is certain.
        let last = self.world.process(place).1.clock().last();
        Some(ClockRange::new(last, last))
    }
}

/// One kind of bucket. Three of four seeds have faults, and one of three an erasure-coded default policy.
async fn simulate(seed: u64, mutation: Mutation) -> Result<Report, String> {
    let (plane, map) = begin(seed, 3, mutation).await;
    let world = &plane.world;
    let mut tasks = JoinSet::new();
    (0..world.nodes.len()).for_each(|node| drop(tasks.spawn(plane.clone().live(node))));
    (0..PROXIES).for_each(|place| drop(tasks.spawn(machine::follow(world.clone(), place))));
    sleep(Duration::from_millis(1)).await;
    let session = Session::log_in(Arc::new(Cluster::new(world.clone())), "test:tester", "testing").await?;
    let mut bucket = BUCKETS[seed as usize % BUCKETS.len()];
    bucket.erasure = false;
    let round = Round::prepare(&session, &[bucket], SIZE, seed).await?;
    if !seed.is_multiple_of(4) {
        world.calm.store(false, Relaxed);
        let (storm, operator) = (plane.clone().storm(map.directory_replicas), plane.clone().operate(map));
        tasks.spawn(async move { drop(tokio::join!(biased; storm, operator)) });
    }
    round.run().await;
    world.calm.store(true, Relaxed);
    sleep(Duration::from_secs(1)).await;
    world.cut.lock().clear();
    for node in &world.nodes {
        node.set_full(false).await;
    }
    sleep(QUIET).await;
    let report = round.finish().await;
    plane.over.send_replace(true);
    world.close();
    report
}

fn run(seed: u64, mutation: Mutation) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let run =
        async { timeout(LIMIT, simulate(seed, mutation)).await.unwrap_or(Err("it does not end".into())) };
    runtime.expect("a runtime").block_on(run).unwrap_or_else(|error| panic!("seed {seed}: {error}"))
}

fn check_seeds(versioned: bool) {
    let mut total = Report::default();
    for seed in
        seeds(0..880).filter(|seed| BUCKETS[*seed as usize % BUCKETS.len()].is_versioned() == versioned)
    {
        let mut report = run(seed, Mutation::default());
        if seed.is_multiple_of(4) {
            report
                .violations
                .extend(report.server_errors.iter().map(|error| format!("5xx without a fault: {error}")));
        }
        for violation in &mut report.violations {
            *violation = format!("SIM_SEEDS={seed}..{}: {violation}", seed + 1);
        }
        total.add(report);
    }
    println!("{total}");
    if let Err(error) = total.verify(40) {
        panic!("{error}");
    }
}

#[test]
fn histories_of_plain_buckets_are_valid() {
    check_seeds(false);
}

#[test]
fn histories_of_versioned_buckets_are_valid() {
    check_seeds(true);
}

/// In these seeds, a delete lost the race to correct its listing entry, or a turn delayed its holder's write-back.
#[test]
fn contention_alone_causes_no_server_error() {
    for seed in [440, 444, 568, 596, 660] {
        let errors = run(seed, Mutation::default()).server_errors;
        assert!(errors.is_empty(), "seed {seed}: {errors:?}");
    }
}

#[test]
fn a_seed_repeats_its_histories_exactly() {
    for seed in [1, 5] {
        assert_eq!(run(seed, Mutation::default()), run(seed, Mutation::default()), "seed {seed}");
    }
}

#[test]
fn histories_show_a_broken_compare_and_set() {
    let mutation = Mutation { store: Weakness::NoPrepare, ..Mutation::default() };
    let caught = (0..2000).find(|seed| !run(*seed, mutation).violations.is_empty());
    println!("{mutation:?}: seed {caught:?}");
    assert!(caught.is_some());
}
