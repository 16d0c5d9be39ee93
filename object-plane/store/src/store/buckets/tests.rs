//! Races between two proxies over three nodes. The seed chooses disk latencies, clock skew and when requests start.

use std::sync::Arc;
use std::time::Duration;

use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    Clock, DeviceIndex, DirectoryChange, DirectoryWrite, HeaderValue, ListQuery, ObjectPath, Policy,
    PolicyIndex, Protection, Row, RowDurability, StorageNode,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::store::fence::UNDO;
use crate::store::fixture::POLICY;
use crate::store::versions::versions_container;
use crate::store::{
    ENABLED, EncryptionSettings, Mode, NewObject, Nodes, Placement, Precondition, SharedStore, Store,
    StoreError, Testing, UPLOADS,
};

const SEEDS: u64 = 60;
const ACCOUNT: &str = "AUTH_a";
const BUCKET: &str = "bucket";
const ACL: &str = "x-container-read";

struct Cluster {
    one: SharedStore,
    two: SharedStore,
    nodes: Vec<Arc<MemoryNode>>,
    random: Arc<Mutex<StdRng>>,
}

impl Cluster {
    /// It has two storage policies and an empty bucket with these headers.
    async fn new(seed: u64, headers: &[(&str, &str)]) -> Cluster {
        let random = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
        let start = Instant::now();
        let clock = |number| {
            let epoch = 1_800_000_000_000_000 + random.lock().random_range(0..20_000);
            Arc::new(Clock::with_wall(number, Arc::new(move || epoch + start.elapsed().as_micros() as u64)))
        };
        let (mut builder, mut nodes, mut named) =
            (RingBuilder::new(0, 3.0, 0, 1).unwrap(), Vec::new(), Vec::new());
        for number in 1..=3 {
            let (name, random) = (format!("n{number}"), random.clone());
            builder.add_device(NewDevice::new(1, number, &name, "d1")).unwrap();
            let sync = move || Duration::from_millis(random.lock().random_range(0..8));
            let node = MemoryNode::new(Faults::default(), clock(number), sync);
            named.push((name, node.clone() as Arc<dyn StorageNode>));
            nodes.push(node);
        }
        builder.rebalance(1).unwrap();
        let (ring, named): (_, Nodes) = (builder.ring().unwrap(), named.into_iter().collect());
        let proxy = |number| {
            let placement = Placement {
                key: PlacementKey::new([7; 32]),
                accounts: ring.clone(),
                containers: ring.clone(),
                objects: [0, 1].map(|_| Policy::new(ring.clone(), Protection::Replicated)).into(),
                default_policy: POLICY,
            };
            let testing = Testing { seed: Some(u64::from(number)), ..Testing::default() };
            Store::build(placement, &named, clock(number), testing).unwrap()
        };
        let (one, two) = (proxy(10), proxy(20));
        one.create_bucket(ACCOUNT, BUCKET, POLICY, owned(headers)).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        Cluster { one, two, nodes, random }
    }

    /// Starts a request within so many milliseconds.
    async fn within<T>(&self, millis: u64, request: impl Future<Output = T>) -> T {
        let delay = self.random.lock().random_range(0..millis);
        sleep(Duration::from_millis(delay)).await;
        request.await
    }

    async fn header(&self, name: &str) -> Option<String> {
        self.two.container(ACCOUNT, BUCKET).await.unwrap().directory.header(name).map(str::to_owned)
    }
}

fn owned(headers: &[(&str, &str)]) -> Vec<(String, String)> {
    headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

async fn put(
    store: &SharedStore,
    mode: Mode,
    path: &ObjectPath,
    policy: PolicyIndex,
) -> Result<(), StoreError> {
    let staged = store.upload(path.clone(), policy, false).finish().await?;
    store.commit_as(mode, staged, NewObject::default(), Precondition::None).await.map(drop)
}

async fn begin_upload(store: &SharedStore, id: &str, policy: PolicyIndex) -> Result<(), StoreError> {
    let account = format!("{UPLOADS}{ACCOUNT}");
    store.ensure_hidden((ACCOUNT, BUCKET), (&account, BUCKET), policy).await?;
    put(store, Mode::Replace, &ObjectPath::new(&account, BUCKET, id), policy).await
}

async fn uploads(store: &Store) -> Vec<String> {
    let query = ListQuery { limit: 10, ..ListQuery::default() };
    let page = store.list_objects(&format!("{UPLOADS}{ACCOUNT}"), BUCKET, query).await.unwrap_or_default();
    page.entries.iter().map(|entry| entry.name().to_owned()).collect()
}

async fn until_deleted(store: &Store) {
    while store.container(ACCOUNT, BUCKET).await.is_ok() {
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_deletion_does_not_undo_a_concurrent_setting() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[(ACL, ".r:*"), ("x-container-meta-kept", "yes")]).await;
        // The third replica lacks the entry, and so accepts the deletion.
        let key = cluster.one.map().container(&format!("{ACCOUNT}/{BUCKET}"));
        let row = Row { deleted: false, objects: 1, ..Row::tombstone("o".into(), cluster.one.clock().now()) };
        for node in &cluster.nodes[..2] {
            node.write_rows(DeviceIndex(0), key, vec![row.clone()], RowDurability::Synced).await.unwrap();
        }
        let changes = owned(&[(ACL, ""), ("x-container-meta-new", "yes")]);
        let (deleted, updated) = tokio::join!(
            cluster.within(20, cluster.one.delete_container(ACCOUNT, BUCKET)),
            cluster.within(20, cluster.two.update_container(ACCOUNT, BUCKET, changes)),
        );
        assert_eq!((deleted, updated), (Err(StoreError::NotEmpty), Ok(())), "seed {seed}");
        assert_eq!(cluster.header(ACL).await, None, "seed {seed}");
        for name in ["x-container-meta-kept", "x-container-meta-new"] {
            assert_eq!(cluster.header(name).await.as_deref(), Some("yes"), "{name}, seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_bucket_has_no_setting_that_raced_with_the_deletion() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        let (deleted, _) = tokio::join!(
            cluster.within(20, cluster.one.delete_bucket(ACCOUNT, BUCKET)),
            cluster.within(20, cluster.two.update_container(ACCOUNT, BUCKET, owned(&[(ACL, ".r:*")]))),
        );
        deleted.unwrap();
        cluster.one.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await.unwrap();
        assert_eq!(cluster.header(ACL).await, None, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_bucket_has_no_setting_that_reached_one_replica_of_the_old_one() {
    for replica in 0..3 {
        let cluster = Cluster::new(1, &[]).await;
        let name = format!("{ACCOUNT}/{BUCKET}");
        let (key, node) = (cluster.one.map().container(&name), &cluster.nodes[replica]);
        let mut late = node.read_directory(DeviceIndex(0), key).await.unwrap().unwrap().directory;
        cluster.one.delete_bucket(ACCOUNT, BUCKET).await.unwrap();
        let timestamp = cluster.one.clock().now();
        late.headers.insert(ACL.into(), HeaderValue { value: ".r:*".into(), timestamp });
        let change = DirectoryChange::Merge(Box::new(late));
        node.write_directory(DeviceIndex(0), DirectoryWrite { key, name, timestamp, change }).await.unwrap();
        cluster.two.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let held = node.read_directory(DeviceIndex(0), key).await.unwrap().unwrap();
        assert_eq!(held.directory.header(ACL), None, "replica {replica}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_bucket_has_no_setting_whose_only_replica_is_down_at_its_creation() {
    let name = format!("{ACCOUNT}/{BUCKET}");
    let mut stranded = 0;
    for seed in 0..SEEDS * 3 {
        let cluster = Cluster::new(seed, &[]).await;
        // A stale entry makes the last replica miss the deletion.
        let (key, lagging) = (cluster.one.map().container(&name), &cluster.nodes[2]);
        let row = Row { deleted: false, objects: 1, ..Row::tombstone("o".into(), cluster.one.clock().now()) };
        lagging.write_rows(DeviceIndex(0), key, vec![row], RowDurability::Synced).await.unwrap();
        let (deleted, updated) = tokio::join!(
            cluster.one.delete_bucket(ACCOUNT, BUCKET),
            cluster.within(20, cluster.two.update_container(ACCOUNT, BUCKET, owned(&[(ACL, ".r:*")]))),
        );
        deleted.unwrap();
        let late = lagging.read_directory(DeviceIndex(0), key).await.unwrap().unwrap().directory;
        stranded += usize::from(updated.is_err() && late.header(ACL).is_some());
        lagging.lose_directories().await;
        cluster.one.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await.unwrap();
        // The replica returns, and repair spreads its record.
        cluster.one.change(key, &name, DirectoryChange::Merge(Box::new(late))).await.unwrap();
        assert_eq!(cluster.header(ACL).await, None, "seed {seed}");
    }
    assert!(stranded > 0);
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_of_different_settings_all_apply() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        let names: Vec<String> = (0..12).map(|number| format!("x-container-meta-{number}")).collect();
        let updates =
            names.iter().zip([&cluster.one, &cluster.two].into_iter().cycle()).map(|(name, store)| {
                cluster.within(10, store.update_container(ACCOUNT, BUCKET, owned(&[(name, "set")])))
            });
        futures_util::future::try_join_all(updates).await.unwrap();
        for name in &names {
            assert_eq!(cluster.header(name).await.as_deref(), Some("set"), "{name}, seed {seed}");
        }
    }
}

/// Leaves what a proxy leaves that crashes after the replicas have deleted a versioned bucket.
async fn interrupted_deletion(has_versions: bool) -> Cluster {
    let cluster = Cluster::new(1, &[(ENABLED, "True"), (ACL, "other")]).await;
    cluster.one.prepare_versions(ACCOUNT, BUCKET, POLICY).await.unwrap();
    if has_versions {
        let path = ObjectPath::new(ACCOUNT, BUCKET, "o");
        put(&cluster.two, Mode::Keep, &path, POLICY).await.unwrap();
        cluster.two.delete_as(Mode::Keep, &path, POLICY, Precondition::None).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    cluster.one.remove_container(ACCOUNT, BUCKET).await.unwrap();
    assert_eq!(cluster.two.container(ACCOUNT, BUCKET).await, Err(StoreError::NoContainer));
    cluster
}

async fn assert_is_back(cluster: &Cluster) {
    assert_eq!(cluster.header(ENABLED).await.as_deref(), Some("True"));
    assert_eq!(cluster.header(ACL).await.as_deref(), Some("other"));
    assert_eq!(cluster.header(UNDO).await, None);
    let all = ListQuery { limit: 10, ..ListQuery::default() };
    let versions = cluster.one.list_objects(ACCOUNT, &versions_container(BUCKET), all.clone()).await.unwrap();
    assert_eq!(versions.entries.len(), 2);
    let buckets = cluster.one.list_all_containers(ACCOUNT, all).await.unwrap();
    assert!(buckets.entries.iter().any(|entry| entry.name() == BUCKET));
}

#[tokio::test(start_paused = true)]
async fn a_new_bucket_does_not_get_the_versions_of_an_interrupted_deletion() {
    let cluster = interrupted_deletion(true).await;
    let created = cluster.two.create_bucket(ACCOUNT, BUCKET, POLICY, owned(&[(ACL, ".r:*")])).await;
    assert_eq!(created, Err(StoreError::NotEmpty));
    assert_is_back(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_rolls_back_an_interrupted_deletion_that_left_versions() {
    let cluster = interrupted_deletion(true).await;
    let versions = format!("{ACCOUNT}/{}", versions_container(BUCKET));
    let resumed = tokio::join!(
        cluster.one.resume_deletion_of_owner(&versions),
        cluster.two.resume_deletion_of_owner(&versions)
    );
    assert_eq!(resumed, (Ok(()), Ok(())));
    assert_is_back(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_deletion_without_versions_stands() {
    let cluster = interrupted_deletion(false).await;
    assert_eq!(cluster.two.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await, Ok(true));
    for name in [ENABLED, ACL, UNDO] {
        assert_eq!(cluster.header(name).await, None, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_of_a_bucket_that_was_found_does_not_bring_it_back() {
    let cluster = Cluster::new(1, &[]).await;
    let found = cluster.two.container(ACCOUNT, BUCKET).await.unwrap().directory;
    cluster.one.delete_bucket(ACCOUNT, BUCKET).await.unwrap();
    let updated = cluster.two.update_found_container(found, owned(&[(ACL, ".r:*")])).await;
    assert_eq!(updated, Err(StoreError::NoContainer));
    let tombstone = cluster.one.record_or_tombstone(ACCOUNT, BUCKET).await.unwrap().unwrap();
    assert!(!tombstone.exists() && tombstone.header(UNDO).is_none(), "{tombstone:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stale_replica_does_not_bring_a_deleted_bucket_back() {
    let cluster = Cluster::new(1, &[(ACL, ".r:*")]).await;
    // The first replica has missed the deletion of an object, and so misses that of the bucket.
    let key = cluster.one.map().container(&format!("{ACCOUNT}/{BUCKET}"));
    let row = Row { deleted: false, objects: 1, ..Row::tombstone("o".into(), cluster.one.clock().now()) };
    cluster.nodes[0].write_rows(DeviceIndex(0), key, vec![row], RowDurability::Synced).await.unwrap();
    cluster.one.delete_bucket(ACCOUNT, BUCKET).await.unwrap();
    assert_eq!(cluster.two.container_record(ACCOUNT, BUCKET).await, Err(StoreError::NoContainer));
    cluster.nodes[1].lose_directories().await;
    let read = cluster.two.container_record(ACCOUNT, BUCKET).await;
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bucket_with_an_acknowledged_version_is_not_deleted() {
    let path = ObjectPath::new(ACCOUNT, BUCKET, "o");
    // Another key, because changes of one key wait for each other.
    let other = ObjectPath::new(ACCOUNT, BUCKET, "other");
    let mut written = 0;
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[(ENABLED, "True"), (ACL, "other")]).await;
        cluster.one.prepare_versions(ACCOUNT, BUCKET, POLICY).await.unwrap();
        let hidden_version = async {
            put(&cluster.two, Mode::Keep, &path, POLICY).await?;
            Ok::<_, StoreError>(cluster.two.delete_as(Mode::Keep, &path, POLICY, Precondition::None).await)
        };
        // The first of these writes re-creates the container of versions, which takes as long as its deletion.
        let (deleted, stored) = tokio::join!(
            cluster.one.delete_bucket(ACCOUNT, BUCKET),
            cluster.within(200, async {
                let first = cluster.two.delete_as(Mode::Keep, &other, POLICY, Precondition::None);
                tokio::join!(first, cluster.within(40, hidden_version)).1
            }),
        );
        if stored.is_ok() {
            written += 1;
            assert_eq!(deleted, Err(StoreError::NotEmpty), "seed {seed}");
            assert_eq!(cluster.header(ENABLED).await.as_deref(), Some("True"), "seed {seed}");
            assert_eq!(cluster.header(ACL).await.as_deref(), Some("other"), "seed {seed}");
        }
    }
    assert!(written > 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_bucket_has_no_uploads_that_a_crash_left() {
    let cluster = Cluster::new(1, &[]).await;
    begin_upload(&cluster.one, "old", POLICY).await.unwrap();
    cluster.one.delete_container(ACCOUNT, BUCKET).await.unwrap();
    cluster.two.create_bucket(ACCOUNT, BUCKET, PolicyIndex(1), Vec::new()).await.unwrap();
    begin_upload(&cluster.two, "new", PolicyIndex(1)).await.unwrap();
    assert_eq!(uploads(&cluster.one).await, ["new"]);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_spares_the_uploads_of_the_next_bucket() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        let recreate = async {
            until_deleted(&cluster.two).await;
            cluster.two.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await?;
            begin_upload(&cluster.two, "new", POLICY).await
        };
        let delete = async {
            cluster.one.delete_container(ACCOUNT, BUCKET).await?;
            cluster.within(400, cluster.one.discard_uploads(ACCOUNT, BUCKET)).await
        };
        assert_eq!(tokio::join!(delete, recreate), (Ok(()), Ok(())), "seed {seed}");
        assert_eq!(uploads(&cluster.one).await, ["new"], "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hidden_container_of_another_storage_policy_is_replaced() {
    let cluster = Cluster::new(1, &[]).await;
    cluster.one.prepare_versions(ACCOUNT, "other", POLICY).await.unwrap();
    cluster.two.prepare_versions(ACCOUNT, "other", PolicyIndex(1)).await.unwrap();
    cluster.two.create_bucket(ACCOUNT, "other", PolicyIndex(1), owned(&[(ENABLED, "True")])).await.unwrap();
    put(&cluster.one, Mode::Keep, &ObjectPath::new(ACCOUNT, "other", "o"), PolicyIndex(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn of_concurrent_creations_with_different_storage_policies_one_fails() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        let created = tokio::join!(
            cluster.within(10, cluster.one.create_bucket(ACCOUNT, "new", PolicyIndex(0), Vec::new())),
            cluster.within(10, cluster.two.create_bucket(ACCOUNT, "new", PolicyIndex(1), Vec::new())),
        );
        let winner = match created {
            (Ok(true), Err(StoreError::Conflict(_))) => PolicyIndex(0),
            (Err(StoreError::Conflict(_)), Ok(true)) => PolicyIndex(1),
            other => panic!("seed {seed}: {other:?}"),
        };
        sleep(Duration::from_secs(1)).await;
        let key = cluster.one.map().container(&format!("{ACCOUNT}/new"));
        for node in &cluster.nodes {
            let held = node.read_directory(DeviceIndex(0), key).await.unwrap().unwrap();
            assert_eq!(held.directory.policy, winner, "seed {seed}");
        }
        cluster.one.delete_bucket(ACCOUNT, "new").await.unwrap();
        let other = PolicyIndex(1 - winner.0);
        assert_eq!(
            cluster.two.create_bucket(ACCOUNT, "new", other, Vec::new()).await,
            Ok(true),
            "seed {seed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_is_created_during_a_deletion_keeps_its_name() {
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        assert!(cluster.one.claim_bucket_name(ACCOUNT, BUCKET).await.unwrap());
        // Leases the record.
        assert!(cluster.two.named_bucket(BUCKET).await.unwrap().is_some());
        let recreate = async {
            until_deleted(&cluster.two).await;
            assert!(cluster.two.claim_bucket_name(ACCOUNT, BUCKET).await?);
            cluster.two.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await
        };
        let (deleted, created) = tokio::join!(cluster.one.delete_bucket(ACCOUNT, BUCKET), recreate);
        assert!(deleted.is_ok() && created.is_ok(), "seed {seed}: {deleted:?} {created:?}");
        assert_eq!(cluster.one.claim_bucket_name("AUTH_b", BUCKET).await, Ok(false), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_created_during_a_rewrap_opens_with_the_new_root_key() {
    let (old, new) = ("11".repeat(32), "22".repeat(32));
    let file = tempfile::NamedTempFile::new().unwrap();
    for seed in 0..SEEDS {
        let cluster = Cluster::new(seed, &[]).await;
        std::fs::write(&file, &old).unwrap();
        for store in [&cluster.one, &cluster.two] {
            let settings = EncryptionSettings { root_key: Some(file.path().into()), ..Default::default() };
            store.set_encryption(settings, &[1; 32]).unwrap();
        }
        cluster.one.create_key("first").await.unwrap();
        std::fs::write(&file, format!("{new}\n{old}")).unwrap();
        let (rewrapped, created) = tokio::join!(
            cluster.within(200, cluster.one.rewrap_keys()),
            cluster.within(20, cluster.two.create_key("second")),
        );
        assert!(rewrapped.is_ok() && created.is_ok(), "seed {seed}: {rewrapped:?} {created:?}");
        std::fs::write(&file, &new).unwrap();
        let keys = cluster.one.list_keys().await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(keys.iter().filter(|key| key.active).count(), 2, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_missed_the_creation_completes_a_quorum() {
    for request in 0..4 {
        let cluster = Cluster::new(request, &[(ACL, ".r:*")]).await;
        cluster.nodes[2].wipe().await;
        cluster.nodes[0].lose_directories().await;
        sleep(Duration::from_secs(1)).await;
        let (store, headers) = (&cluster.two, owned(&[("x-meta", "1")]));
        let result = match request {
            0 => put(store, Mode::Replace, &ObjectPath::new(ACCOUNT, BUCKET, "o"), POLICY).await,
            1 => store.update_container(ACCOUNT, BUCKET, headers).await,
            2 => store.update_account(ACCOUNT, headers).await,
            _ => store.create_bucket(ACCOUNT, "other", POLICY, headers).await.map(drop),
        };
        assert_eq!(result, Ok(()), "request {request}");
        assert_eq!(cluster.header(ACL).await.as_deref(), Some(".r:*"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_missed_the_deletion_does_not_restore_the_bucket() {
    let cluster = Cluster::new(1, &[]).await;
    let name = format!("{ACCOUNT}/{BUCKET}");
    let (key, timestamp) = (cluster.one.map().container(&name), cluster.one.clock().now());
    let deletion = DirectoryWrite { key, name, timestamp, change: DirectoryChange::Delete };
    cluster.nodes[2].write_directory(DeviceIndex(0), deletion).await.unwrap();
    cluster.nodes[0].lose_directories().await;
    put(&cluster.two, Mode::Replace, &ObjectPath::new(ACCOUNT, BUCKET, "o"), POLICY).await.unwrap_err();
    cluster.two.update_container(ACCOUNT, BUCKET, owned(&[(ACL, ".r:*")])).await.unwrap_err();
    let held = cluster.nodes[2].read_directory(DeviceIndex(0), key).await.unwrap().unwrap();
    assert!(!held.directory.exists());
}
