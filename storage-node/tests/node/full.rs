//! A full device, compared with a model: nothing is lost, deletes work, and their space returns.
//!
//! Segments have their default size, which is far more than the whole disk.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use kodiak_storage_api::{
    DeviceIndex, DirectoryChange, Extent, Layout, NodeError, Note, NoteReply, ObjectPath, ObjectRecord,
    ObjectWrite, PolicyIndex, Stamp, StorageNode, Timestamp, Version,
};
use kodiak_storage_node::NodeSettings;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::rig::{Rig, block, object_key, put_block, record, settings};
use crate::small::{SmallDisk, used};

const MIB: u64 = 1 << 20;
/// The default reserve of a small disk, and the ballast.
const RESERVE: u64 = 16 * MIB;
const BALLAST: u64 = 4 * MIB;
const DEVICE: DeviceIndex = DeviceIndex(0);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Item {
    Object(u32),
    Block(u32),
}

/// The length of an item, and the byte that it repeats.
type Content = (usize, u8);

fn path(number: u32) -> String {
    format!("a/c/{number:06}")
}

/// A node on a small disk, and what it has acknowledged.
struct Full {
    rig: Rig,
    disk: SmallDisk,
    total: u64,
    random: StdRng,
    stored: BTreeMap<Item, Content>,
    deleted: BTreeSet<Item>,
    next: u32,
    folder: TempDir,
}

impl Full {
    /// A device with `capacity` bytes for data.
    async fn new(seed: u64, capacity: u64) -> Full {
        let folder = tempfile::tempdir().unwrap();
        let total = capacity + RESERVE + BALLAST;
        let (rig, disk) = Full::open(&folder, total);
        rig.create("a/c").await;
        let random = StdRng::seed_from_u64(seed);
        Full { rig, disk, total, random, stored: BTreeMap::new(), deleted: BTreeSet::new(), next: 0, folder }
    }

    fn open(folder: &TempDir, total: u64) -> (Rig, SmallDisk) {
        let disk = SmallDisk::new(folder.path(), total);
        let settings = NodeSettings { compaction_interval: u64::MAX, ..settings(folder.path(), 1) };
        (Rig::open_on(settings, Arc::new(disk.clone())), disk)
    }

    /// Restarts the node without a checkpoint.
    fn crash(self, keeps_index: bool) -> Full {
        drop(self.rig);
        if !keeps_index {
            std::fs::remove_dir_all(self.folder.path().join("d1/index")).unwrap();
        }
        let (rig, disk) = Full::open(&self.folder, self.total);
        Full { rig, disk, ..self }
    }

    /// Returns false if the device is full.
    async fn put(&mut self, item: Item, len: usize) -> bool {
        let byte = self.random.random_range(1..=255);
        let written = match item {
            Item::Object(number) => self.rig.put(&path(number), &vec![byte; len]).await,
            Item::Block(number) => put_block(&self.rig, number, &vec![byte; len]).await,
        };
        if written == Err(NodeError::Full) {
            return false;
        }
        written.unwrap();
        self.stored.insert(item, (len, byte));
        true
    }

    async fn put_new(&mut self, len: usize) -> bool {
        self.next += 1;
        let item = if len > 256 << 10 { Item::Block(self.next) } else { Item::Object(self.next) };
        self.put(item, len).await
    }

    /// Writes items of these lengths until even the shortest is refused.
    async fn fill(&mut self, lengths: &[usize]) {
        loop {
            let len = lengths[self.random.random_range(0..lengths.len())];
            if !self.put_new(len).await && !self.put_new(lengths[0]).await {
                return;
            }
        }
    }

    /// Deletes a random share of the items. Returns their bytes.
    async fn delete(&mut self, percent: usize) -> u64 {
        let mut items: Vec<Item> = self.stored.keys().copied().collect();
        items.shuffle(&mut self.random);
        items.truncate(items.len() * percent / 100);

        let before = self.live();
        for item in items {
            match item {
                Item::Object(number) => self.rig.delete(&path(number)).await,
                Item::Block(number) => self.rig.node.delete_blocks(DEVICE, vec![block(number)]).await,
            }
            .unwrap_or_else(|error| {
                panic!("delete of {item:?} with {} bytes free: {error}", self.disk.available())
            });
            self.stored.remove(&item);
            self.deleted.insert(item);
        }
        before - self.live()
    }

    async fn compact(&self) -> Result<(), NodeError> {
        let node = self.rig.node.clone();
        tokio::task::spawn_blocking(move || node.compact(0)).await.unwrap()
    }

    fn live(&self) -> u64 {
        self.stored.values().map(|(len, _)| *len as u64).sum()
    }

    fn log(&self) -> u64 {
        used(&self.folder.path().join("d1/volumes"))
    }

    async fn read(&self, item: Item, len: usize) -> Option<bytes::Bytes> {
        match item {
            Item::Object(number) => self.rig.get(&path(number)).await.unwrap(),
            Item::Block(number) => match self.rig.node.read_block(DEVICE, block(number), 0..len as u32).await
            {
                Err(NodeError::NoBlock) => None,
                read => Some(read.unwrap()),
            },
        }
    }

    async fn verify(&self) {
        for (item, (len, byte)) in &self.stored {
            assert!(self.read(*item, *len).await.is_some_and(|data| data == vec![*byte; *len]), "{item:?}");
        }
        for item in &self.deleted {
            assert_eq!(self.read(*item, 1).await, None, "{item:?} was deleted");
        }

        let name = |item: &Item| match item {
            Item::Object(number) => Some(format!("{number:06}")),
            Item::Block(_) => None,
        };
        assert_eq!(self.rig.list("a/c").await, self.stored.keys().filter_map(name).collect::<Vec<_>>());
        assert!(self.rig.node.digests_are_right().unwrap());
        assert!(!self.rig.node.needs_check(), "the log looks damaged");
    }

    /// The bound of docs/design/storage-engine.md, after a compaction.
    fn assert_space_is_bounded(&self) {
        let records = self.live() + 512 * (self.stored.len() + self.deleted.len()) as u64;
        let spare = self.disk.available().saturating_sub(RESERVE);
        let garbage = self.log().saturating_sub(records);
        let allowed = (self.log() / 100).max(2 * spare) + 2 * MIB;
        assert!(
            garbage <= allowed,
            "{garbage} bytes of garbage in a log of {}, with {spare} spare",
            self.log()
        );
    }
}

#[tokio::test]
async fn deleting_any_share_of_small_objects_returns_their_space() {
    for percent in [5, 40, 60] {
        let mut full = Full::new(1, 32 * MIB).await;
        full.fill(&[200 << 10]).await;

        let deleted = full.delete(percent).await;
        full.rig.node.measure_space();
        let announced = full.rig.node.reclaimable_bytes();
        assert!(announced.abs_diff(deleted) < deleted / 100, "{announced} of {deleted} bytes are announced");
        full.compact().await.unwrap();

        assert_eq!(full.rig.node.compaction_failures(), []);
        assert!(full.disk.lowest() > RESERVE / 2, "compaction left only {} bytes", full.disk.lowest());
        assert!(full.put_new(MIB as usize).await, "still full after deleting {percent}%");
        let mut full = full.crash(false);
        full.verify().await;

        full.delete(100).await;
        full.compact().await.unwrap();
        assert!(full.log() < 2 * MIB, "an empty device has a log of {} bytes", full.log());
    }
}

#[tokio::test]
async fn refused_writes_cost_no_space_and_new_names_cannot_block_deletes() {
    let mut full = Full::new(2, 8 * MIB).await;
    full.fill(&[1000, 100_000]).await;
    full.delete(2).await;

    let before = full.log();
    for number in 1_000_000..1_000_300 {
        assert!(!full.put(Item::Object(number), 1000).await && !full.put(Item::Block(number), 1000).await);
        full.rig.node.delete_blocks(DEVICE, vec![block(number)]).await.unwrap();
    }
    assert_eq!(full.log(), before);

    let headers = vec![("x-container-meta-text".to_owned(), "x".repeat(30_000))];
    let create = DirectoryChange::Create { policy: PolicyIndex(0), headers };
    let mut containers = 0;
    while full.rig.directory(&format!("a/{containers}"), create.clone()).await.is_ok() {
        containers += 1;
    }
    assert!(containers > 50 && full.disk.available() > RESERVE / 2, "after {containers} containers");

    full.delete(100).await;
    full.compact().await.unwrap();
    assert!(full.put_new(MIB as usize).await);
    full.verify().await;
}

#[tokio::test]
async fn the_record_of_stored_blocks_is_accepted() {
    let mut full = Full::new(2, 8 * MIB).await;
    full.fill(&[1000, 100_000]).await;

    let path = ObjectPath::new("a", "c", "large");
    let extents = Layout::Extents(vec![Extent { data: block(0).data, len: MIB }]);
    for (layout, expected) in [(Layout::Inline, Err(NodeError::Full)), (extents, Ok(()))] {
        let stamp = Stamp::first(full.rig.clock.now());
        let version =
            Version::Live(ObjectRecord { layout, etag: "e".repeat(2000), ..record(stamp.ballot, 0) });
        let write = ObjectWrite {
            key: object_key(&path),
            path: path.clone(),
            version,
            stamp,
            expect: None,
            inline: Vec::new(),
            row: None,
        };
        assert_eq!(full.rig.node.write_object(DEVICE, write).await, expected);
    }
}

#[tokio::test]
async fn replaced_metadata_is_garbage_too() {
    let mut full = Full::new(3, 8 * MIB).await;
    full.fill(&[100_000]).await;

    // Twice the reserve in all.
    for round in 0..8 {
        for update in 0..40 {
            let headers =
                vec![("x-container-meta-text".to_owned(), format!("{round} {update}").repeat(24_000))];
            full.rig.directory("a/c", DirectoryChange::Update { headers }).await.unwrap();
        }
        full.compact().await.unwrap();
    }

    assert!(full.disk.available() > RESERVE - 2 * MIB, "{} bytes are free", full.disk.available());
    full.crash(false).verify().await;
}

#[tokio::test]
async fn a_compaction_that_lacks_space_says_so_and_continues_when_a_little_returns() {
    for returned in [3 * MIB, 7 * MIB / 2, 4 * MIB] {
        compaction_continues_with(returned).await;
    }
}

async fn compaction_continues_with(returned: u64) {
    let mut full = Full::new(4, 24 * MIB).await;
    full.fill(&[200 << 10]).await;
    // Gives up the ballast, and takes that too.
    full.disk.leave(MIB);
    let ballast = full.folder.path().join("d1/ballast");
    crate::rig::eventually("the ballast is freed", async || !ballast.exists()).await;
    full.disk.leave(MIB / 2);

    let deleted = full.delete(30).await;
    full.compact().await.unwrap();
    assert_eq!(full.rig.node.compaction_failures(), [("d1".to_owned(), NodeError::Full)]);

    full.disk.leave(returned);
    full.compact().await.unwrap();
    assert_eq!(full.rig.node.compaction_failures(), []);
    assert!(full.disk.available() > 2 * MIB + deleted * 9 / 10, "{} bytes are free", full.disk.available());
    full.verify().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_and_the_auditor_do_not_notice_a_segment_that_shrinks() {
    let mut full = Full::new(5, 32 * MIB).await;
    full.fill(&[4000, 100_000, 300_000]).await;
    full.delete(30).await;

    let node = full.rig.node.clone();
    let compaction = tokio::task::spawn_blocking(move || node.compact(32 * MIB));
    while !compaction.is_finished() {
        for (item, (len, _)) in full.stored.iter().rev() {
            assert!(full.read(*item, *len).await.is_some());
        }
        assert_eq!(crate::rig::audit_all(&full.rig.node).await.unwrap().damaged, []);
    }

    compaction.await.unwrap().unwrap();
    full.verify().await;
}

#[tokio::test]
async fn a_power_cut_at_any_step_of_a_compaction_loses_nothing() {
    for changes in 0.. {
        let mut full = Full::new(6, 64 * MIB).await;
        for len in [300_000, 5000, 300_000, 100_000, 100_000, 100_000] {
            assert!(full.put_new(len).await);
        }
        for _ in 0..10 {
            assert!(full.put(Item::Object(6), 100_000).await);
        }
        let full = full.crash(true);
        full.rig.node.checkpoint().unwrap();

        full.disk.fail_after(changes);
        let _ = full.compact().await;
        let was_interrupted = full.disk.has_failed();
        let full = full.crash(true);
        full.compact().await.unwrap();
        full.verify().await;

        if !was_interrupted {
            assert!(changes > 5 && full.log() < 2 * MIB, "{changes} changes left {} bytes", full.log());
            break;
        }
    }
}

#[tokio::test]
async fn a_torn_write_is_garbage() {
    let full = Full::new(7, 8 * MIB).await;
    full.rig.put("a/c/torn", &[7; 200_000]).await.unwrap();
    let (segment, offset) = crate::rig::locate(&full.folder.path().join("d1"), &[7; 512]);
    let segment = std::fs::File::options().write(true).open(segment).unwrap();
    segment.write_all_at(&[0; 512], offset).unwrap();

    let full = full.crash(true);
    full.compact().await.unwrap();

    assert!(!full.folder.path().join("d1/volumes/00000001.vol").exists());
    full.verify().await;
}

/// A replay cannot tell such a block from a torn one.
#[tokio::test]
async fn a_deleted_block_at_the_end_of_a_segment_is_not_counted_as_garbage() {
    let mut full = Full::new(7, 8 * MIB).await;
    assert!(full.put(Item::Block(1), 300_000).await && full.put(Item::Block(2), 1 << 20).await);
    let mut full = full.crash(true);
    full.rig.node.delete_blocks(DEVICE, vec![block(2)]).await.unwrap();
    full.stored.remove(&Item::Block(2));
    full.deleted.insert(Item::Block(2));

    let full = full.crash(false);
    full.rig.node.measure_space();
    assert_eq!(full.rig.node.reclaimable_bytes(), 0);
    full.verify().await;
}

/// Fills the device, deletes from it, and cuts the power during the compaction, again and again.
#[tokio::test]
async fn a_device_that_is_filled_and_emptied_between_power_cuts_matches_its_model() {
    let first: u64 = std::env::var("KODIAK_SEED").map_or(1, |seed| seed.parse().unwrap());
    let seeds = if std::env::var_os("KODIAK_LONG_TESTS").is_some() { 20 } else { 1 };

    let mut cuts = 0;
    for seed in first..first + seeds {
        println!("KODIAK_SEED={seed}");
        let mut full = Full::new(seed, 24 * MIB).await;
        for round in 0..8 {
            full.fill(&[3000, 20_000, 100_000, 256 << 10, 300_000, 1 << 20]).await;
            let percent = full.random.random_range(5..70);
            full.delete(percent).await;
            let objects = full.stored.keys().filter(|item| matches!(item, Item::Object(_)));
            for item in objects.step_by(9).copied().collect::<Vec<_>>() {
                full.put(item, 50_000).await;
            }

            // The second cut interrupts the compaction that continues the first.
            for _ in 0..2 {
                full.disk.fail_after(full.random.random_range(0..40));
                let compacted = full.compact().await;
                assert!(compacted.is_ok() || full.disk.has_failed(), "{compacted:?}");
                assert!(full.disk.lowest() > RESERVE / 4, "only {} bytes were left", full.disk.lowest());
                cuts += u64::from(full.disk.has_failed());
                full = full.crash(round % 3 != 2);
            }

            let before = full.disk.available();
            full.compact().await.unwrap();
            assert_eq!(full.rig.node.compaction_failures(), []);
            full.verify().await;
            full.assert_space_is_bounded();
            // The checkpoint after a pass takes a little space. That lowers the threshold, and can make a segment due.
            if full.disk.available() < before {
                full.compact().await.unwrap();
            }
            full.rig.node.measure_space();
            assert_eq!(full.rig.node.reclaimable_bytes(), 0, "compaction has ended, but announces more");
        }
    }
    assert!(cuts >= 4 * seeds, "only {cuts} compactions were interrupted");
}

#[tokio::test]
async fn a_device_tells_whether_a_write_back_would_fit() {
    let mut full = Full::new(2, 8 * MIB).await;
    full.fill(&[1000, 100_000]).await;
    let announce = async |rig: &Rig, name: &str, ballot| {
        let key = object_key(&ObjectPath::parse(name).unwrap());
        rig.node.note(DEVICE, Note::WriteBack(key, ballot)).await.unwrap()
    };

    let mut accepted = 0;
    loop {
        let (name, ballot) = (format!("a/c/back-{accepted}"), full.rig.clock.now());
        if announce(&full.rig, &name, Timestamp::ZERO).await == NoteReply::No {
            break;
        }
        announce(&full.rig, &name, ballot).await;
        full.rig.write(&name, ballot, Some(&[1; 20_000])).await.unwrap();
        accepted += 1;
    }
    assert!(accepted > 50, "{accepted}");

    full.delete(75).await;
    full.compact().await.unwrap();
    assert_eq!(announce(&full.rig, "a/c/again", Timestamp::ZERO).await, NoteReply::Yes);
}
