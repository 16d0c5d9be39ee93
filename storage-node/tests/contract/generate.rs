//! Seeded operations on a few names, so that they often conflict.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kodiak_storage_api::{
    BlockKey, BlockWrite, Bounds, DELETED, DataId, DirectoryChange, DirectoryKey, DirectoryWrite, Extent,
    KeyHash, Layout, ListQuery, NameRange, Names, ObjectKey, ObjectPath, ObjectRecord, ObjectWrite,
    Partition, Partitions, PlacementKey, PolicyIndex, Row, RowDurability, RowTarget, Stamp, Timestamp, Tree,
    Version, VersionId, WorkKind,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::operation::{DEVICE, FAR_FUTURE, Operation, QUEUES};

pub const START_MICROS: u64 = 1_800_000_000_000_000;
pub const POWER: u8 = 1;
const POLICY: PolicyIndex = PolicyIndex(0);
pub const TREES: [Tree; 4] = [Tree::Accounts, Tree::Containers, Tree::Objects(POLICY), Tree::Blocks(POLICY)];
const DIRECTORIES: [&str; 5] = ["a", "b", "a/c", "a/d", "b/c"];
const NAMES: [&str; 7] = ["k", "k/1", "k/2", "k/2/x", "l", "m/1", "ü"];
const BLOCK_LEN: u32 = 100;
/// Ballots are up to this many steps old.
const MAX_AGE: u64 = 60;
const STEP_MICROS: u64 = 10_000;

pub struct Generator {
    rng: StdRng,
    wall: Arc<AtomicU64>,
    now: u64,
    /// Makes every timestamp unique.
    issued: u32,
    /// The object writes of this phase, to be retried.
    writes: Vec<ObjectWrite>,
}

fn hash(name: &str) -> KeyHash {
    PlacementKey::new([7; 32]).hash(name.as_bytes())
}

fn directory_key(name: &str) -> DirectoryKey {
    DirectoryKey { hash: hash(name) }
}

fn object_key(path: &ObjectPath) -> ObjectKey {
    ObjectKey { policy: POLICY, hash: hash(path.as_str()) }
}

impl Generator {
    pub fn new(seed: u64, wall: Arc<AtomicU64>) -> Generator {
        Generator { rng: StdRng::seed_from_u64(seed), wall, now: START_MICROS, issued: 1, writes: Vec::new() }
    }

    /// After a restart, each node rejects ballots below a ceiling of its own. This moves time past both.
    pub fn start_phase(&mut self) {
        self.now += 3_600_000_000;
        self.wall.store(self.now, Ordering::Relaxed);
        self.writes.clear();
    }

    /// Operations that read everything that is stored.
    pub fn read_all() -> Vec<Operation> {
        let scans = |tree| Partitions::all(POWER).map(move |partition| Operation::Scan { tree, partition });
        let totals = DIRECTORIES.map(|name| Operation::ReadDirectory(directory_key(name)));
        TREES.into_iter().flat_map(scans).chain(totals).collect()
    }

    pub fn next(&mut self) -> Operation {
        self.now += STEP_MICROS;
        match self.rng.random_range(0..100) {
            0..35 => self.object_operation(),
            35..47 => self.block_operation(),
            47..60 => Operation::WriteDirectory(self.directory_write()),
            60..80 => self.listing_operation(),
            _ => self.background_operation(),
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there are choices")
    }

    fn sometimes<T>(&mut self, probability: f64, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.rng.random_bool(probability).then(|| make(self))
    }

    fn timestamp(&mut self) -> Timestamp {
        let age = self.sometimes(0.4, |it| it.rng.random_range(0..MAX_AGE)).unwrap_or(0);
        self.issued += 1;
        Timestamp::from_micros(self.now - age * STEP_MICROS, self.issued)
    }

    fn path(&mut self) -> ObjectPath {
        let full = format!("{}/{}", self.pick(&DIRECTORIES[2..4]), self.pick(&NAMES));
        ObjectPath::parse(&full).expect("the path is valid")
    }

    fn object_operation(&mut self) -> Operation {
        let earlier = self.writes.iter().rev().nth(self.rng.random_range(0..5)).cloned();
        match (self.rng.random_range(0..12), earlier) {
            (0, Some(write)) => Operation::WriteObject(write),
            (1, Some(write)) => {
                let stamp = write.stamp.again(self.timestamp().max(write.stamp.ballot));
                Operation::WriteObject(ObjectWrite { stamp, ..write })
            }
            (2, Some(write)) => {
                Operation::Prepare { key: write.key, ballot: self.timestamp(), origin: write.stamp.origin }
            }
            (3 | 4, _) => {
                let ballot = self.timestamp();
                Operation::Prepare { key: object_key(&self.path()), ballot, origin: ballot }
            }
            (5, _) => Operation::LearnObject(ObjectWrite { expect: None, ..self.object_write() }),
            (6 | 7, _) => Operation::ReadObject { key: object_key(&self.path()), data: self.rng.random() },
            _ => Operation::WriteObject(self.object_write()),
        }
    }

    fn object_write(&mut self) -> ObjectWrite {
        let (path, at) = (self.path(), self.timestamp());
        let key = object_key(&path);
        let body = Bytes::from(vec![self.issued as u8; self.rng.random_range(0..20)]);
        let version = match self.rng.random_range(0..10) {
            0..3 => Version::Deleted(at),
            3 => Version::Moved(at),
            4..7 => Version::Live(self.record(at, body.len() as u64, Layout::Inline)),
            _ => {
                let extent = Extent { data: self.block_key().data, len: BLOCK_LEN.into() };
                Version::Live(self.record(at, extent.len, Layout::Extents(vec![extent])))
            }
        };
        let last = self.writes.iter().rev().find(|write| write.key == key).map(|write| write.stamp.ballot);
        let directory = directory_key(path.container_path());
        let write = ObjectWrite {
            key,
            path,
            stamp: Stamp::first(at),
            expect: self.sometimes(0.15, |_| last.unwrap_or(Timestamp::ZERO)),
            inline: if version.is_inline() { vec![body] } else { Vec::new() },
            version,
            row: self.sometimes(0.7, |_| RowTarget { directory, device: DEVICE }),
        };
        self.writes.push(write.clone());
        write
    }

    fn record(&mut self, timestamp: Timestamp, size: u64, layout: Layout) -> ObjectRecord {
        ObjectRecord {
            timestamp,
            size,
            etag: format!("{:032x}", self.issued),
            content_type: "text/plain".into(),
            headers: vec![("x-object-meta-n".into(), self.issued.to_string())],
            listing: self.sometimes(0.2, |_| ("slo_etag".into(), "e".into())).into_iter().collect(),
            expires_at: self.sometimes(0.3, |it| timestamp.seconds() + it.rng.random_range(0..2)),
            layout,
        }
    }

    fn block_key(&mut self) -> BlockKey {
        let data = DataId([self.rng.random_range(0..6); 16]);
        BlockKey { policy: POLICY, place: hash(&format!("{data:?}")).place(), data, index: 0 }
    }

    fn block_operation(&mut self) -> Operation {
        let key = self.block_key();
        match self.rng.random_range(0..8) {
            0..3 => {
                // A block's content never changes.
                let data: Bytes = (0..BLOCK_LEN).map(|at| at as u8 ^ key.data.0[0]).collect();
                let (owner, digest) = (ObjectPath::new("a", "c", "k"), blake3::hash(&data).into());
                Operation::WriteBlock(BlockWrite { key, owner, digest, data: vec![data] })
            }
            3 => Operation::DeleteBlock(key),
            4 => Operation::BlockInfo(key),
            _ => {
                let start = self.rng.random_range(0..BLOCK_LEN);
                Operation::ReadBlock { key, range: start..self.rng.random_range(start + 1..=BLOCK_LEN) }
            }
        }
    }

    fn directory_write(&mut self) -> DirectoryWrite {
        let (name, timestamp) = (self.pick(&DIRECTORIES), self.timestamp());
        let headers = vec![("x-meta".to_owned(), self.pick(&["", "1", "2"]).to_owned())];
        let create = DirectoryChange::Create { policy: POLICY, headers: headers.clone() };
        let write =
            |change| DirectoryWrite { key: directory_key(name), name: name.into(), timestamp, change };
        write(match self.rng.random_range(0..10) {
            0..3 => create,
            3 => DirectoryChange::Update { headers },
            4 if name.contains('/') => self.bounds(timestamp).change(),
            4 => DirectoryChange::Update { headers: vec![(DELETED.into(), "True".into())] },
            5 | 6 => {
                let (mut other, _) = write(create).apply(None).expect("a creation succeeds");
                other.deleted = self.sometimes(0.5, Self::timestamp).unwrap_or_default();
                other.drop_old_headers();
                DirectoryChange::Merge(Box::new(other))
            }
            _ => DirectoryChange::Delete,
        })
    }

    fn bounds(&mut self, version: Timestamp) -> Bounds {
        let range =
            NameRange { from: self.pick(&["", "k/2"]).into(), to: self.sometimes(0.5, |_| "m".into()) };
        Bounds { version, names: Names::Range(range) }
    }

    fn listing_operation(&mut self) -> Operation {
        let directory = self.pick(&DIRECTORIES);
        let key = directory_key(directory);
        match self.rng.random_range(0..10) {
            0..4 => {
                let rows = (0..self.rng.random_range(1..4)).map(|_| self.row(directory)).collect();
                let durabilities = [RowDurability::Synced, RowDurability::Copied, RowDurability::Known];
                Operation::WriteRows { key, rows, durability: self.pick(&durabilities) }
            }
            4 => Operation::ReadDirectory(key),
            _ => Operation::ListRows { key, query: self.query() },
        }
    }

    fn row(&mut self, directory: &str) -> Row {
        let names: &[&str] = if directory.contains('/') { &NAMES } else { &["c", "d"] };
        let tombstone = Row::tombstone(self.pick(names).into(), self.timestamp());
        if self.rng.random() {
            return tombstone;
        }
        let bytes = self.rng.random_range(0..1000);
        let row = Row { deleted: false, objects: 1, bytes, ..tombstone };
        if !bytes.is_multiple_of(3) {
            return row;
        }
        let link =
            [("-version", VersionId(row.timestamp).to_string()), ("-version-bytes", bytes.to_string())];
        Row { bytes: 0, extra: link.map(|(name, value)| (name.to_owned(), value)).into(), ..row }
    }

    fn query(&mut self) -> ListQuery {
        let marker = |it: &mut Self| it.pick(&["k", "k/", "k/2", "k/2/", "l", "z"]).to_owned();
        ListQuery {
            prefix: self.pick(&["", "", "k", "k/"]).into(),
            delimiter: self.sometimes(0.5, |_| "/".into()),
            marker: self.sometimes(0.3, marker),
            end_marker: self.sometimes(0.2, marker),
            limit: self.pick(&[1, 2, 100]),
            reverse: self.rng.random(),
            tombstones: self.rng.random(),
            names: NameRange {
                from: self.sometimes(0.2, marker).unwrap_or_default(),
                to: self.sometimes(0.2, marker),
            },
            bounds: self.sometimes(0.9, |it| Timestamp::from_micros(it.now + 1, 0)).unwrap_or_default(),
        }
    }

    fn background_operation(&mut self) -> Operation {
        let (tree, partition) = (self.pick(&TREES), Partition::new(POWER, self.rng.random_range(0..2)));
        match self.rng.random_range(0..20) {
            0..8 => match self.pick(&QUEUES) {
                // The real node rounds the due times of these checks.
                kind @ WorkKind::Rows => Operation::DrainQueue { kind, now: FAR_FUTURE },
                kind => Operation::DrainQueue { kind, now: self.now / 1_000_000 },
            },
            8..10 => Operation::Digests { tree, partitions: Partitions::all(self.pick(&[1, 4, 10])) },
            10 => Operation::Buckets { tree, partition },
            11..13 => Operation::Scan { tree, partition },
            13..17 => Operation::Forget { tree, partition, choice: self.rng.random_range(0..1000) },
            17 => Operation::Missing,
            _ => Operation::Filled { tree, partition },
        }
    }
}
