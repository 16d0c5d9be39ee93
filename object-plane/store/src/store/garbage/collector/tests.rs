use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    BlockKey, Clock, DataId, DeviceIndex, Layout, Nodes, ObjectPath, ObjectRecord, Placement, Policy,
    Protection, VersionId,
};
use parking_lot::Mutex;

use super::*;
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::{CleanupHold, CleanupHost, NewObject, PeerState, Precondition};

/// The tests count in hours.
const DAY: u64 = 24;
/// The byte of the fixture's placement key.
const KEY: u8 = 7;

#[derive(Default)]
struct Host {
    is_full: AtomicBool,
    /// Each peer's state, and its verdict on every block.
    peers: Mutex<Vec<(PeerState, Option<bool>)>>,
}

#[async_trait]
impl CleanupHost for Arc<Host> {
    fn name(&self) -> &str {
        "n1"
    }

    fn is_full(&self, _: &str) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    async fn peers(&self) -> Vec<(String, PeerState)> {
        self.peers.lock().iter().enumerate().map(|(index, (state, _))| (index.to_string(), *state)).collect()
    }

    async fn is_orphan(&self, peer: &str, _: BlockKey, _: &ObjectPath) -> Option<bool> {
        self.peers.lock()[peer.parse::<usize>().unwrap()].1
    }
}

struct Rig {
    store: Arc<Store>,
    node: Arc<MemoryNode>,
    host: Arc<Host>,
    hour: Arc<AtomicU64>,
    folder: tempfile::TempDir,
    collector: Collector,
    brake: Arc<DeviceBrake>,
    at: GarbageCursor,
    history: HashMap<(Tree, Partition), Checked>,
}

fn device(name: &str, folder: &tempfile::TempDir) -> LocalDevice {
    LocalDevice { index: DeviceIndex(0), name: name.into(), folder: Some(folder.path().into()) }
}

fn path(number: usize) -> ObjectPath {
    ObjectPath::new("a", "c", &number.to_string())
}

impl Rig {
    /// A store with this many objects of one block each.
    async fn with_objects(count: usize) -> Rig {
        let hour = Arc::new(AtomicU64::new(0));
        let system = Clock::system(1);
        let shift = hour.clone();
        let time = Arc::new(move || system.wall_micros() + shift.load(Ordering::Relaxed) * 3_600_000_000);
        let clock = Arc::new(Clock::with_confirmed(1, time.clone(), time));
        let Fixture { store, node } = Fixture::with(|store| store.clock = clock).await;
        let host = Arc::<Host>::default();
        store.set_cleanup_host(Box::new(host.clone()));

        let folder = tempfile::tempdir().unwrap();
        let device = device("d1", &folder);
        let collector =
            store.collector(&(node.clone() as _), &device, (&Jobs::new(store.shared_clock()), 1 << 30));
        let brake = store.open_brake(&device, 0);
        let rig = Rig {
            store,
            node,
            host,
            hour,
            folder,
            collector,
            brake,
            at: GarbageCursor::default(),
            history: HashMap::new(),
        };
        for number in 0..count {
            rig.upload(path(number), true).await;
        }
        rig
    }

    async fn upload(&self, path: ObjectPath, commits: bool) {
        let mut upload = self.store.upload(path, POLICY, true);
        upload.write(content(1, 300_000)).await.unwrap();
        let staged = upload.finish().await.unwrap();
        if commits {
            self.store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
        } else {
            // As in a crash, nothing cleans up.
            std::mem::forget(staged);
        }
    }

    async fn interrupt_uploads(&self, count: usize) {
        for number in 0..count {
            self.upload(path(1000 + number), false).await;
        }
    }

    /// Runs a pass at this hour, and returns how many blocks it has deleted.
    async fn pass(&mut self, hour: u64) -> u64 {
        self.hour.store(hour, Ordering::Relaxed);
        self.collector.pass(&self.brake, &mut self.at, &mut self.history).await.unwrap()
    }

    async fn passes<const N: usize>(&mut self, hours: [u64; N]) -> [u64; N] {
        let mut deleted = [0; N];
        for (index, hour) in hours.into_iter().enumerate() {
            deleted[index] = self.pass(hour).await;
        }
        deleted
    }

    fn restart_as(&mut self, name: &str) {
        self.brake = self.store.open_brake(&device(name, &self.folder), self.at.ended);
    }

    fn marks_file(&self) -> PathBuf {
        self.folder.path().join("garbage-marks.json")
    }

    async fn blocks(&self) -> Vec<BlockKey> {
        self.node.contents().await.blocks.into_iter().map(|(key, ..)| key).collect()
    }

    fn held_uploads(&self) -> usize {
        match &self.store.cleanup_holds()[..] {
            [] => 0,
            [(_, CleanupHold::Implausible(orphans))] => orphans.uploads,
            other => panic!("{other:?}"),
        }
    }

    fn is_unreliable(&self) -> bool {
        matches!(&self.store.cleanup_holds()[..], [(_, CleanupHold::Unreliable(_))])
    }

    /// Gives the store this key, and rings with one node. The data is on `n1`, and `n2` is empty.
    fn misplace(&self, key: u8, node: &str) {
        let mut builder = RingBuilder::new(0, 1.0, 0, 1).unwrap();
        builder.add_device(NewDevice::new(1, 1, node, "d1")).unwrap();
        builder.rebalance(1).unwrap();
        let ring = builder.ring().unwrap();
        let placement = Placement {
            key: PlacementKey::new([key; 32]),
            accounts: ring.clone(),
            containers: ring.clone(),
            objects: vec![Policy::new(ring, Protection::Replicated)],
            default_policy: POLICY,
        };
        let empty = MemoryNode::new(Faults::default(), self.store.shared_clock(), || Duration::ZERO);
        let nodes = Nodes::from([("n1".into(), self.node.clone() as _), ("n2".into(), empty as _)]);
        self.store.set_placement(placement, &nodes).unwrap();
    }
}

#[tokio::test]
async fn a_block_is_checked_when_it_is_a_day_old_and_then_monthly() {
    let mut rig = Rig::with_objects(3).await;
    rig.store.forget(&path(0), POLICY).await.unwrap();
    assert_eq!(rig.passes([0, 2 * DAY, 5 * DAY - 1, 5 * DAY]).await, [0, 0, 0, 1]);
    assert_eq!(rig.pass(6 * DAY).await, 0);
    rig.store.forget(&path(1), POLICY).await.unwrap();
    assert_eq!(rig.passes([8 * DAY, 29 * DAY, 31 * DAY, 34 * DAY]).await, [0, 0, 0, 1]);

    // A link whose listing of versions is gone.
    let id = VersionId(rig.store.clock.now());
    let link = move |record: &mut ObjectRecord| {
        record.layout = Layout::Version(id);
        Ok(())
    };
    rig.store.update_object(&path(2), POLICY, link).await.unwrap();
    assert_eq!(rig.passes([62 * DAY, 66 * DAY]).await, [0, 0]);
}

#[tokio::test]
async fn an_interrupted_upload_of_a_transfer_job_is_cleaned_up() {
    let mut rig = Rig::with_objects(0).await;
    let account = crate::store::transfer::ACCOUNT;
    rig.store.create_hidden(account, "jobs", POLICY).await.unwrap();
    rig.upload(ObjectPath::new(account, "jobs", "job"), true).await;
    let in_use = rig.blocks().await;
    rig.upload(ObjectPath::new(account, "jobs", "job"), false).await;
    rig.upload(ObjectPath::new(account, "jobs", "new"), false).await;
    rig.upload(ObjectPath::new(account, "dropped", "entry"), false).await;

    assert_eq!(rig.passes([2 * DAY, 5 * DAY]).await, [0, 3]);
    assert_eq!(rig.blocks().await, in_use);
}

#[tokio::test]
async fn a_store_of_nothing_but_a_little_garbage_is_cleaned_up_only_with_its_own_key() {
    let mut rig = Rig::with_objects(0).await;
    rig.interrupt_uploads(2).await;
    rig.misplace(KEY + 1, "n1");
    assert_eq!(rig.passes([2 * DAY, 6 * DAY]).await, [0, 0]);

    rig.misplace(KEY, "n1");
    assert_eq!(rig.passes([8 * DAY, 11 * DAY]).await, [0, 2]);
    assert!(rig.blocks().await.is_empty() && !rig.marks_file().exists());
}

#[tokio::test]
async fn a_wrong_key_or_ring_deletes_nothing_and_is_reported() {
    for (key, node) in [(KEY + 1, "n1"), (KEY, "n2")] {
        let mut rig = Rig::with_objects(3).await;
        rig.misplace(key, node);
        assert_eq!(rig.passes([2 * DAY, 6 * DAY]).await, [0, 0]);
        assert!(rig.is_unreliable());
        assert_eq!(rig.store.confirm_cleanup().await, []);
        assert_eq!(rig.pass(40 * DAY).await, 0);
        assert_eq!(rig.collector.collect(Duration::ZERO).await.unwrap(), 0);

        rig.misplace(KEY, "n1");
        assert_eq!(rig.pass(44 * DAY).await, 0);
        assert_eq!((rig.held_uploads(), rig.blocks().await.len()), (0, 3));
    }
}

#[tokio::test]
async fn a_mark_is_dropped_when_the_owner_is_found_again() {
    let mut rig = Rig::with_objects(6).await;
    let mut layouts = Vec::new();
    for number in 0..6 {
        layouts.push(rig.store.open(&path(number), POLICY).await.unwrap().record().layout.clone());
        rig.store.forget(&path(number), POLICY).await.unwrap();
    }
    assert_eq!((rig.pass(2 * DAY).await, rig.held_uploads()), (0, 6));

    for (number, layout) in layouts.into_iter().enumerate() {
        let Layout::Extents(extents) = layout else { panic!("{layout:?}") };
        let object = NewObject { etag: Some("e-1".into()), ..NewObject::default() };
        rig.store.assemble(path(number), POLICY, extents, object, Precondition::None).await.unwrap();
    }
    assert_eq!((rig.pass(2 * DAY + 1).await, rig.held_uploads()), (0, 0));
    assert!(!rig.marks_file().exists());
    assert_eq!((rig.pass(9 * DAY).await, rig.blocks().await.len()), (0, 6));
}

#[tokio::test]
async fn a_plausible_share_needs_no_confirmation() {
    let mut rig = Rig::with_objects(45).await;
    rig.interrupt_uploads(5).await;
    assert_eq!(rig.passes([2 * DAY, 5 * DAY]).await, [0, 5]);
}

#[tokio::test]
async fn an_implausible_share_waits_for_a_confirmation_that_covers_only_what_was_reported() {
    let mut rig = Rig::with_objects(44).await;
    rig.interrupt_uploads(5).await;
    assert_eq!(rig.passes([2 * DAY, 40 * DAY]).await, [0, 0]);
    rig.restart_as("d1");
    assert_eq!(rig.held_uploads(), 5);

    rig.interrupt_uploads(6).await;
    assert_eq!(rig.store.confirm_cleanup().await[0].1.uploads, 5);
    rig.restart_as("d1");
    rig.history.clear();
    assert_eq!(rig.passes([42 * DAY, 50 * DAY]).await, [5, 0]);
    assert_eq!((rig.held_uploads(), rig.blocks().await.len()), (6, 50));
}

#[tokio::test]
async fn a_few_orphans_on_each_device_add_up() {
    let mut rig = Rig::with_objects(0).await;
    rig.interrupt_uploads(3).await;
    assert_eq!((rig.pass(2 * DAY).await, rig.held_uploads()), (0, 0));

    let other = rig.store.open_brake(&device("d2", &rig.folder), 0);
    for data in [1, 2] {
        other.marks.lock().add(rig.store.map().block(POLICY, DataId([data; 16]), 0).unwrap(), 1, 1);
    }
    assert_eq!((rig.pass(5 * DAY).await, rig.held_uploads()), (0, 3));
}

#[tokio::test]
async fn a_confirmation_does_not_shorten_the_wait() {
    let mut rig = Rig::with_objects(0).await;
    rig.interrupt_uploads(5).await;
    assert_eq!(rig.pass(2 * DAY).await, 0);
    assert_eq!(rig.store.confirm_cleanup().await.len(), 1);
    assert_eq!(rig.passes([5 * DAY - 1, 5 * DAY]).await, [0, 5]);
}

#[tokio::test]
async fn a_full_device_waits_an_hour_and_skips_no_check() {
    let mut rig = Rig::with_objects(1).await;
    rig.interrupt_uploads(1).await;
    rig.node.set_full(true).await;
    rig.host.is_full.store(true, Ordering::Relaxed);
    // No file can be written there.
    std::fs::remove_dir(rig.folder.path()).unwrap();

    *rig.host.peers.lock() = vec![(PeerState::Ready, None)];
    assert_eq!(rig.passes([2 * DAY, 2 * DAY + 1]).await, [0, 0]);
    *rig.host.peers.lock() = vec![(PeerState::Ready, Some(true))];
    assert_eq!(rig.pass(2 * DAY + 2).await, 1);
}

#[tokio::test]
async fn another_node_must_agree_unless_all_others_run_an_older_release() {
    use PeerState::{Down, Holding, Older, Ready};
    let cases = [
        (vec![(Ready, Some(true))], 1),
        (vec![(Down, None), (Ready, None), (Ready, Some(true))], 1),
        (vec![(Older, None), (Older, None)], 1),
        (vec![(Older, None), (Down, None)], 0),
        (vec![(Older, None), (Ready, None)], 0),
        (vec![(Ready, Some(true)), (Holding, Some(true))], 0),
        (vec![(Ready, Some(false)), (Ready, Some(true))], 0),
    ];
    for (peers, deleted) in cases {
        let mut rig = Rig::with_objects(1).await;
        rig.interrupt_uploads(1).await;
        rig.host.peers.lock().clone_from(&peers);
        assert_eq!(rig.passes([2 * DAY, 5 * DAY]).await, [0, deleted], "{peers:?}");
        assert_eq!(rig.is_unreliable(), peers[0].1 == Some(false), "{peers:?}");
    }
}

#[tokio::test]
async fn a_wrong_file_of_marks_only_delays_the_deletion() {
    for mistake in ["none", "missing", "damaged", "old", "foreign"] {
        let mut rig = Rig::with_objects(1).await;
        rig.interrupt_uploads(1).await;
        rig.pass(2 * DAY).await;
        let file = rig.marks_file();
        let old = std::fs::read_to_string(&file).unwrap();
        rig.pass(3 * DAY).await;

        let current = std::fs::read_to_string(&file).unwrap();
        match mistake {
            "missing" => std::fs::remove_file(&file).unwrap(),
            "damaged" => std::fs::write(&file, current.replace("Marked", "Confirmed")).unwrap(),
            "old" => std::fs::write(&file, old).unwrap(),
            _ => {}
        }
        rig.restart_as(if mistake == "foreign" { "d2" } else { "d1" });
        let expected = if mistake == "none" { [1, 0] } else { [0, 1] };
        assert_eq!(rig.passes([5 * DAY, 8 * DAY]).await, expected, "{mistake}");
    }
}

#[tokio::test]
async fn what_the_sweeper_has_found_is_marked_at_once_and_checked_like_the_rest() {
    let mut rig = Rig::with_objects(1).await;
    rig.interrupt_uploads(1).await;
    assert!(rig.store.note_unreferenced(&rig.blocks().await));
    assert_eq!(rig.passes([0, 3 * DAY - 1, 3 * DAY, 9 * DAY]).await, [0, 0, 1, 0]);
}
