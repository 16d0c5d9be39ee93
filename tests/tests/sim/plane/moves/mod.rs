//! Versions move between a replicated and an erasure-coded policy, under the faults of the object plane scenario.
//!
//! Three things move them at once: the bucket's move, lifecycle rules, and calls of `Store::move_object`.

mod blocks;
mod client;
mod histories;
mod mistakes;
mod parts;
mod unchanged;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kodiak_cluster::ClusterMap;
use kodiak_cluster::change::RecordCount;
use kodiak_storage_api::{ObjectPath, PolicyIndex, Protection};
use kodiak_tests::scaled;
use kodiak_tests::workload::{Api, ERASURE_POLICY, Mover, REPLICATED_POLICY, Session, Transport};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::histories::Cluster;
use super::{Mistake, Plane, begin_with, machine, operator};
use crate::world::{Mutation, PROXIES};
use crate::{LIMIT, seeds};
use client::{Client, Listed};

const ACCOUNT: &str = "AUTH_test";
/// In most runs, one of them is in no ring at first.
const NODES: usize = 5;
/// By policy index.
const POLICIES: [&str; 2] = [REPLICATED_POLICY, ERASURE_POLICY];
/// Concurrent callers of `Store::move_object`. Two of them often move the same version.
const MOVERS: usize = 2;
const GATE_SEEDS: usize = 4;
/// Time after the faults in which late messages arrive.
const QUIET: Duration = Duration::from_secs(10);

/// The versions that have moved in one or more runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Moves {
    singly: u64,
    with_their_bucket: u64,
}

/// What sets a run apart from the usual one.
#[derive(Clone, Copy, Default)]
struct Setup {
    mistake: Mistake,
    /// While the clients work, both policies get record rings with a replica on every node.
    raises_records: bool,
}

/// A running cluster with both policies.
struct Run {
    seed: u64,
    setup: Setup,
    plane: Arc<Plane>,
    map: ClusterMap,
    cluster: Arc<Cluster>,
    client: Client,
    mover: Mover,
    moved_singly: AtomicU64,
    _tasks: JoinSet<()>,
}

impl Run {
    async fn start(seed: u64, setup: Setup) -> Result<Run, String> {
        // With every node in the rings, the records go from three replicas to five in one step.
        let up = if setup.raises_records && seed % 4 < 2 { NODES } else { NODES - 1 };
        let mut map = operator::found(NODES, up, 3, Protection::Replicated);
        map.policies[0].name = REPLICATED_POLICY.into();
        let code = Protection::Erasure("2+1".parse().expect("a code"));
        let map = operator::add_policy(&map, ERASURE_POLICY, code);
        let mutation = Mutation { plane: setup.mistake, ..Mutation::default() };
        let plane = begin_with(seed, mutation, NODES, &map).await;

        let mut tasks = JoinSet::new();
        for node in 0..NODES {
            tasks.spawn(plane.clone().live(node));
        }
        for place in 0..PROXIES {
            tasks.spawn(machine::follow(plane.world.clone(), place));
        }
        sleep(Duration::from_millis(1)).await;

        let cluster = Arc::new(Cluster::new(plane.world.clone()));
        tasks.spawn(cluster.clone().restart_jobs());
        let client = Client::log_in(plane.world.clone(), cluster.clone()).await;
        let mover = Mover::new(Session::log_in(cluster.clone(), "test:admin", "testing").await?);
        Ok(Run {
            seed,
            setup,
            plane,
            map,
            cluster,
            client,
            mover,
            moved_singly: AtomicU64::new(0),
            _tasks: tasks,
        })
    }

    /// Three of four seeds have faults. Of those that raise records only half do, because more requests fail there.
    fn has_faults(&self) -> bool {
        !self.seed.is_multiple_of(if self.setup.raises_records { 2 } else { 4 })
    }

    fn below(&self, limit: usize) -> usize {
        self.plane.world.random(|random| random.random_range(0..limit))
    }

    async fn pause(&self, longest_millis: usize) {
        sleep(Duration::from_millis(1 + self.below(longest_millis) as u64)).await;
    }

    /// Runs `clients` during moves and faults. Only versions of keys that `is_moved_singly` get a class of their own.
    async fn disturb(
        &self,
        bucket: &str,
        is_moved_singly: impl Fn(&str) -> bool,
        clients: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        let world = &self.plane.world;
        let mut faults = JoinSet::new();
        if self.has_faults() {
            world.calm.store(false, Relaxed);
            let storm = self.plane.clone().storm(self.map.directory_replicas);
            let operator = self.operate();
            faults.spawn(async move { tokio::join!(biased; storm, operator).1 });
        } else if self.setup.raises_records {
            faults.spawn(self.operate());
        }

        let buckets = [bucket.to_owned()];
        let movers = join_all((0..MOVERS).map(|_| self.move_versions(bucket, &is_moved_singly)));
        tokio::select! {
            biased;
            ended = clients => ended?,
            _ = movers => unreachable!("the movers never stop"),
            () = self.mover.keep_moving(&buckets) => unreachable!("the administrator never stops"),
        }

        world.calm.store(true, Relaxed);
        for operated in faults.join_all().await {
            operated?;
        }
        world.cut.lock().clear();
        for node in &world.nodes {
            node.set_full(false).await;
        }
        sleep(QUIET).await;
        Ok(())
    }

    fn operate(&self) -> BoxFuture<'static, Result<usize, String>> {
        let plane = self.plane.clone();
        if !self.setup.raises_records {
            return Box::pin(plane.operate(self.map.clone()));
        }
        let count = RecordCount::new(NODES as u16, POLICIES.map(String::from).to_vec());
        Box::pin(plane.raise_records(self.map.clone(), count))
    }

    async fn move_versions(&self, bucket: &str, is_moved_singly: impl Fn(&str) -> bool) {
        loop {
            self.pause(200).await;
            let Some(listing) = self.client.try_get(&format!("{bucket}?versions")).await else { continue };
            let mut versions = Listed::all(&listing, "Version");
            versions.retain(|version| is_moved_singly(&version.key));

            // The later of these go by a stale listing.
            for _ in 0..versions.len().min(4) {
                self.move_version(bucket, &versions[self.below(versions.len())]).await;
                self.pause(100).await;
            }
        }
    }

    async fn move_version(&self, bucket: &str, version: &Listed) {
        let place = self.below(self.cluster.nodes());
        if self.cluster.front(place, Api::S3).is_none() {
            return;
        }

        // `null` is no ID, and selects the current version.
        let id = version.id.as_ref().and_then(|id| id.parse().ok());
        let path = ObjectPath::new(ACCOUNT, bucket, &version.key);
        let to = PolicyIndex(self.below(POLICIES.len()) as u16);
        if self.plane.world.proxy_at(place).move_object(&path, id, to).await == Ok(true) {
            self.moved_singly.fetch_add(1, Relaxed);
        }
    }

    /// Finishes a move of the bucket, and checks the cluster at rest.
    async fn finish(&self, bucket: &str) -> Result<Moves, String> {
        self.client.abort_uploads(bucket).await?;
        let to = self.below(POLICIES.len());
        self.mover.finish(bucket, POLICIES[to]).await?;
        if let Err(misplaced) = self.plane.settle().await {
            return Err(format!("{misplaced}\n{}", blocks::describe_orphans(&self.plane.world).await));
        }

        blocks::are_in_policy(&self.plane.world, PolicyIndex(to as u16)).await?;
        self.client.check_classes(bucket).await?;
        Ok(Moves { singly: self.moved_singly.load(Relaxed), with_their_bucket: self.mover.moved() })
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.plane.over.send_replace(true);
        self.plane.world.close();
    }
}

fn simulate<T>(
    seed: u64,
    setup: Setup,
    scenario: impl AsyncFn(&Run) -> Result<T, String>,
) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let run = async {
        let run = Run::start(seed, setup).await?;
        tokio::select! {
            biased;
            ended = scenario(&run) => ended,
            lost = blocks::watch(&run.plane.world) => Err(lost),
        }
    };
    let limited = async { timeout(LIMIT, run).await.unwrap_or(Err("it does not end".into())) };
    let result = runtime.expect("a runtime").block_on(limited);
    result.map_err(|error| format!("SIM_SEEDS={seed}..{}: {error}", seed + 1))
}

/// Runs a scenario for `all` seeds, or for a few in the gate. Returns its results, after all seeds have run.
fn check_seeds<T>(
    all: u64,
    setup: Setup,
    scenario: impl AsyncFn(&Run) -> Result<(T, Moves), String>,
) -> Vec<T> {
    let mut results = Vec::new();
    let mut failed = Vec::new();
    let mut moved = Moves { singly: 0, with_their_bucket: 0 };
    let gate_seeds = if setup.raises_records { GATE_SEEDS / 2 } else { GATE_SEEDS };
    for seed in seeds(0..all) {
        // A small sample can move too little by chance. The gate then goes on.
        if is_gate() && results.len() >= gate_seeds && has_moved(moved, results.len()) {
            break;
        }
        match simulate(seed, setup, &scenario) {
            Ok((result, moves)) => {
                results.push(result);
                moved.singly += moves.singly;
                moved.with_their_bucket += moves.with_their_bucket;
            }
            Err(failure) => {
                println!("{failure}");
                failed.push(seed);
            }
        }
    }

    let runs = results.len();
    println!("{moved:?} in {runs} runs");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    // A single seed, chosen to reproduce a failure, may move nothing.
    assert!(runs == 1 || has_moved(moved, runs), "hardly anything has moved");
    results
}

fn has_moved(moved: Moves, runs: usize) -> bool {
    moved.singly >= runs as u64 && 2 * moved.with_their_bucket >= runs as u64
}

fn is_gate() -> bool {
    scaled(u64::MAX) < u64::MAX && std::env::var_os("SIM_SEEDS").is_none()
}
