//! Log records that a start or a compaction cannot read.

use std::path::{Path, PathBuf};

use kodiak_storage_api::{Assignment, Begins, DeviceIndex, NodeError, Partitions, StorageNode};
use rustix::io::Errno;

use crate::cluster::TREES;
use crate::faulty::{FaultyDisk, Operation};
use crate::rig::{POWER, Rig, Spread, locate, settings};

#[derive(Clone, Copy, PartialEq)]
enum Replicas {
    One,
    Several,
}

fn assign(rig: &Rig, replicas: Replicas) {
    let assignments = TREES.map(|tree| Assignment {
        tree,
        power: POWER,
        partitions: Partitions::all(POWER).collect(),
        begins: Begins::Whole,
        alone: replicas == Replicas::One,
    });
    for device in rig.node.device_indexes() {
        rig.node.adopt(device, &assignments).unwrap();
    }
}

/// A node that crashed with three objects in the log of d1, and their container on d2.
struct Crashed {
    folder: tempfile::TempDir,
    container: String,
    objects: Vec<String>,
    replicas: Replicas,
}

/// Longer than a page, so that no two headers share one.
fn body(path: &str) -> Vec<u8> {
    Spread::body(path).repeat(300)
}

impl Crashed {
    async fn new(replicas: Replicas) -> Crashed {
        let folder = tempfile::tempdir().unwrap();
        let rig = Rig::open(settings(folder.path(), 2));
        // Only the latest rings count.
        assign(&rig, Replicas::Several);
        assign(&rig, replicas);

        let container = rig.paths_on(1, "a/c", 1).remove(0);
        rig.create(&container).await;
        let objects = rig.paths_on(0, &format!("{container}/o"), 3);
        for path in &objects {
            rig.put(path, &body(path)).await.unwrap();
        }
        Crashed { folder, container, objects, replicas }
    }

    /// The segment of an object's record, and the offset of its header.
    fn record(&self, object: usize) -> (PathBuf, u64) {
        let (segment, data) = locate(&self.folder.path().join("d1"), &Spread::body(&self.objects[object]));
        let bytes = std::fs::read(&segment).unwrap();
        let header = bytes[..data as usize].windows(4).rposition(|magic| magic == b"KDN2").unwrap();
        (segment, header as u64)
    }

    fn start(&self, disk: &FaultyDisk) -> Rig {
        let rig = Rig::degraded(settings(self.folder.path(), 2), &[], disk.shared());
        assign(&rig, self.replicas);
        rig
    }

    async fn assert_is_taken_out_and_loses_nothing(&self, disk: &FaultyDisk) {
        let rig = self.start(disk);
        assert_eq!(rig.failed(), ["d1"]);
        rig.stop();

        let rig = self.start(&FaultyDisk::default());
        for path in &self.objects {
            assert_eq!(rig.get(path).await.unwrap().unwrap(), body(path));
        }
        assert_eq!(rig.list(&self.container).await.len(), self.objects.len());
    }
}

async fn end_backfill(rig: &Rig, device: DeviceIndex) {
    for tree in TREES {
        rig.node.filled(device, tree, Partitions::all(POWER).collect()).await.unwrap();
    }
}

#[tokio::test]
async fn a_replicated_device_keeps_its_other_records_and_has_no_vote_until_it_is_backfilled() {
    const HEADER: u64 = 0;
    const METADATA: u64 = 60;
    const DATA: u64 = 2000;

    for (lost, part) in [(1, HEADER), (1, METADATA), (2, HEADER), (2, DATA)] {
        let crashed = Crashed::new(Replicas::Several).await;
        let disk = FaultyDisk::default();
        let (segment, header) = crashed.record(lost);
        disk.bad_block((segment, header + part));

        // The second start no longer replays the record.
        crashed.start(&disk).stop();
        let rig = crashed.start(&disk);
        assert_eq!(rig.failed(), [""; 0], "{lost} {part}");
        let read = rig.get(&crashed.objects[lost]).await;
        assert!(matches!(read, Err(NodeError::Unavailable(_))), "{lost} {part}: {read:?}");
        let listed = rig.try_list(&crashed.container).await;
        assert!(matches!(listed, Err(NodeError::Unavailable(_))), "{lost} {part}: {listed:?}");
        let on_d2 = rig.paths_on(1, "a/c/absent", 1).remove(0);
        assert_eq!(rig.get(&on_d2).await, Ok(None), "d2 keeps its vote on objects");

        for device in rig.node.device_indexes() {
            end_backfill(&rig, device).await;
        }
        for path in crashed.objects.iter().filter(|path| **path != crashed.objects[lost]) {
            assert_eq!(rig.get(path).await.unwrap().unwrap(), body(path));
        }
        assert_eq!(rig.list(&crashed.container).await.len(), 2);
    }
}

#[tokio::test]
async fn an_only_replica_gives_up_no_record() {
    let crashed = Crashed::new(Replicas::One).await;
    let disk = FaultyDisk::default();
    disk.bad_block(crashed.record(1));

    crashed.assert_is_taken_out_and_loses_nothing(&disk).await;
}

#[tokio::test]
async fn a_read_error_that_ends_before_the_next_write_gives_up_no_record() {
    let crashed = Crashed::new(Replicas::Several).await;
    let disk = FaultyDisk::default();
    let (segment, header) = crashed.record(2);
    let mut has_ended = false;
    disk.fail(move |path: &Path, operation| {
        has_ended |= path.ends_with("probe");
        let is_hit = matches!(operation, Operation::ReadAt(range) if range.contains(&header));
        (is_hit && path == segment && !has_ended).then_some(Errno::IO)
    });

    crashed.assert_is_taken_out_and_loses_nothing(&disk).await;
}

#[tokio::test]
async fn compaction_drops_an_unreadable_header_only_if_it_is_garbage_on_a_replicated_device() {
    for (replicas, is_garbage) in
        [(Replicas::Several, true), (Replicas::Several, false), (Replicas::One, true)]
    {
        let folder = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::default();
        let rig = Rig::open_on(settings(folder.path(), 1), disk.shared());
        assign(&rig, replicas);
        rig.create("a/c").await;
        let objects = rig.paths_on(0, "a/c/o", 3);
        for path in &objects {
            rig.put(path, &body(path)).await.unwrap();
        }
        for _ in 0..4 {
            rig.put("a/c/garbage", &vec![1; 100_000]).await.unwrap();
        }
        if is_garbage {
            rig.delete(&objects[1]).await.unwrap();
        }
        rig.stop();

        let stopped = Crashed { folder, container: "a/c".into(), objects, replicas };
        let rig = Rig::open_on(settings(stopped.folder.path(), 1), disk.shared());
        assign(&rig, replicas);
        rig.delete("a/c/garbage").await.unwrap();
        let (segment, header) = stopped.record(1);
        disk.bad_block((segment.clone(), header));
        let node = rig.node.clone();
        tokio::task::spawn_blocking(move || node.compact(0)).await.unwrap().unwrap();
        rig.stop();

        let is_dropped = is_garbage && replicas == Replicas::Several;
        assert_eq!(segment.exists(), !is_dropped);
        let rig = Rig::open(settings(stopped.folder.path(), 1));
        for (number, path) in stopped.objects.iter().enumerate() {
            let expected = (number != 1 || !is_garbage).then(|| body(path).into());
            assert_eq!(rig.get(path).await, Ok(expected));
        }
    }
}
