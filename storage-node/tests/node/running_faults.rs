//! Devices that fail while the node runs.

use std::path::{Path, PathBuf};

use kodiak_storage_api::{Assignment, Begins, DeviceIndex, NodeError, Partitions, StorageNode, Tree};
use rustix::io::Errno;

use crate::faulty::{FaultyDisk, Operation};
use crate::rig::{POWER, Rig, Spread, block, copy, eventually, files, locate, put_block, settings};

fn everything() -> [Assignment; 1] {
    let partitions = Partitions::all(POWER).collect();
    [Assignment { tree: Tree::Accounts, power: POWER, partitions, begins: Begins::Whole, alone: false }]
}

async fn running(folder: &Path, disk: &FaultyDisk) -> (Rig, Spread) {
    let rig = Rig::open_on(settings(folder, 2), disk.shared());
    rig.node.device_indexes().for_each(|device| rig.node.adopt(device, &everything()).unwrap());
    let mut spread = Spread::create(&rig).await;
    spread.put(&rig, "before", &[0, 1]).await;
    (rig, spread)
}

#[tokio::test]
async fn a_folder_that_is_unmounted_or_replaced_fails_its_device_and_is_left_alone() {
    for is_replaced in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let (rig, mut spread) = running(folder.path(), &FaultyDisk::default()).await;
        let [device, away, other] = ["d1", "away", "other"].map(|name| folder.path().join(name));
        std::fs::create_dir(&other).unwrap();
        if is_replaced {
            copy(&device, &other);
            std::fs::write(other.join("index/000003.sst"), b"a table of another disk").unwrap();
        }
        std::fs::rename(&device, &away).unwrap();
        std::fs::rename(&other, &device).unwrap();
        let before = files(&device);
        eventually("the device fails", async || rig.failed() == ["d1"]).await;
        assert!(rig.node.status()[0].failed);
        assert!(rig.node.holdings().unwrap().iter().map(|holding| &holding.device).eq(["d2"]));
        assert!(matches!(put_block(&rig, 0, b"block").await, Err(NodeError::Unavailable(_))));
        assert_eq!(rig.node.adopt(DeviceIndex(0), &[]), Ok(()));
        spread.put(&rig, "after", &[1]).await;
        assert_eq!(spread.unavailable(&rig).await, 5);
        rig.stop();
        assert_eq!(files(&device), before);
        std::fs::remove_dir_all(&device).unwrap();
        std::fs::rename(&away, &device).unwrap();
        assert_eq!(spread.unavailable(&Rig::open(settings(folder.path(), 2))).await, 0);
    }
}

#[tokio::test]
async fn a_device_whose_segments_are_deleted_fails() {
    let folder = tempfile::tempdir().unwrap();
    let (rig, _) = running(folder.path(), &FaultyDisk::default()).await;
    std::fs::remove_dir_all(folder.path().join("d2/volumes")).unwrap();
    eventually("the device fails", async || rig.failed() == ["d2"]).await;
    assert!(rig.node.failed_devices()[0].reason.contains(".vol is missing"));
}

#[tokio::test]
async fn a_write_error_makes_the_device_read_only_unless_it_is_transient() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let (rig, mut spread) = running(folder.path(), &disk).await;
    for (errno, recovers) in [(Errno::NOMEM, true), (Errno::IO, false)] {
        let segments = folder.path().join("d1/volumes");
        disk.fail(move |path, operation| {
            (*operation == Operation::Write && path.starts_with(&segments)).then_some(errno)
        });
        assert!(matches!(put_block(&rig, 0, b"block").await, Err(NodeError::Unavailable(_))));
        disk.heal();
        assert_eq!(put_block(&rig, 0, b"block").await.is_ok(), recovers);
        assert_eq!(rig.failed().is_empty(), recovers);
    }
    spread.put(&rig, "after", &[1]).await;
    assert_eq!(spread.unavailable(&rig).await, 0);
    rig.node.checkpoint().expect("the other device is checkpointed");
    rig.stop();
    assert_eq!(spread.unavailable(&Rig::open(settings(folder.path(), 2))).await, 0);
}

/// Puts folders where RocksDB will create its next tables, so that a flush fails as it does on `EMFILE`.
fn obstruct_tables(index: &Path) -> Vec<PathBuf> {
    let tables = (0..200).map(|number| index.join(format!("{number:06}.sst")));
    tables.filter(|table| std::fs::create_dir(table).is_ok()).collect()
}

#[tokio::test]
async fn indexes_that_failed_to_flush_are_reopened_with_everything_that_was_acknowledged() {
    for stalled in [&["d1"][..], &["d1", "d2"]] {
        let folder = tempfile::tempdir().unwrap();
        let (rig, mut spread) = running(folder.path(), &FaultyDisk::default()).await;
        let obstruct = |device: &&str| obstruct_tables(&folder.path().join(device).join("index"));
        let obstacles: Vec<_> = stalled.iter().flat_map(obstruct).collect();
        assert!(rig.node.checkpoint().is_err());
        assert!(!folder.path().join("d1/checkpoint.json").exists(), "the checkpoint has moved");
        obstacles.iter().for_each(|obstacle| std::fs::remove_dir(obstacle).unwrap());
        for path in [0, 1].map(|device| rig.paths_on(device, "a/probe", 1).remove(0)) {
            let create = || kodiak_storage_api::DirectoryChange::Create {
                policy: kodiak_storage_api::PolicyIndex(0),
                headers: Vec::new(),
            };
            eventually("writes succeed", async || rig.directory(&path, create()).await.is_ok()).await;
        }
        assert_eq!(rig.failed(), [""; 0]);
        spread.put(&rig, "after", &[0, 1]).await;
        assert_eq!(spread.unavailable(&rig).await, 0);
        assert_eq!(rig.node.holdings().unwrap().len(), 2, "the assignments are kept");
        rig.node.checkpoint().unwrap();
        drop(rig);
        assert_eq!(spread.unavailable(&Rig::open(settings(folder.path(), 2))).await, 0);
    }
}

#[tokio::test]
async fn a_file_system_without_fallocate_stores_and_deletes() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    disk.fail(|_, operation| (*operation == Operation::Allocate).then_some(Errno::OPNOTSUPP));
    let (rig, spread) = running(folder.path(), &disk).await;
    put_block(&rig, 0, &[7; 100_000]).await.unwrap();
    rig.node.delete_blocks(DeviceIndex(0), vec![block(0)]).await.unwrap();
    drop(rig);
    let rig = Rig::open_on(settings(folder.path(), 2), disk.shared());
    assert_eq!(spread.unavailable(&rig).await, 0);
    assert_eq!(rig.node.read_block(DeviceIndex(0), block(0), 0..1).await, Err(NodeError::NoBlock));
}

#[tokio::test]
async fn a_disk_whose_writes_hang_is_taken_out_and_returns_with_the_new_rings() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let (rig, mut spread) = running(folder.path(), &disk).await;
    rig.node.checkpoint().unwrap();
    disk.hang(Some(folder.path().join("d1")));
    // Its listing entry needs a write to the hung disk.
    let crossing = rig.paths_on(1, &format!("{}/crossing", spread.containers[0]), 1).remove(0);
    let body = Spread::body(&crossing);
    let blocks = futures_util::future::join_all((0..20).map(|index| put_block(&rig, index, b"block")));
    let beside = async {
        assert_eq!(rig.put(&crossing, &body).await, Err(NodeError::NoVote));
        spread.put(&rig, "early", &[1]).await;
        assert!(rig.failed().is_empty(), "the healthy device has waited for the deadline");
    };
    let (blocks, ()) = tokio::join!(blocks, beside);
    spread.objects.push(crossing);
    assert!(blocks.iter().all(|written| matches!(written, Err(NodeError::Unavailable(_)))));
    assert_eq!(rig.failed(), ["d1"]);
    rig.node.checkpoint().unwrap();
    let [accounts] = everything();
    let more =
        Assignment { tree: Tree::Blocks(block(0).policy), begins: Begins::Lacking, ..accounts.clone() };
    rig.node.adopt(DeviceIndex(0), &[accounts, more]).unwrap();

    disk.hang(None);
    eventually("the device returns", async || rig.failed().is_empty()).await;
    assert_eq!(rig.node.status()[0].missing, 1 << POWER);
    spread.put(&rig, "after", &[0, 1]).await;
    drop(rig);
    assert_eq!(spread.unavailable(&Rig::open(settings(folder.path(), 2))).await, 0);
}

#[tokio::test]
async fn a_rebuilt_index_reports_a_rotten_last_write_instead_of_its_older_version() {
    let folder = tempfile::tempdir().unwrap();
    let (rig, device) = (Rig::open(settings(folder.path(), 1)), folder.path().join("d1"));
    rig.create("a/c").await;
    rig.node.adopt(DeviceIndex(0), &everything().map(|it| Assignment { alone: true, ..it })).unwrap();
    rig.put("a/c/o", b"the older version").await.unwrap();
    rig.put("a/c/o", b"the newer version").await.unwrap();
    rig.stop();
    let (segment, offset) = locate(&device, b"the newer version");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[offset as usize] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    std::fs::remove_dir_all(device.join("index")).unwrap();
    let rig = Rig::open(settings(folder.path(), 1));
    assert!(matches!(rig.get("a/c/o").await, Err(NodeError::Corrupt(_))));
    assert!(rig.node.needs_check() && rig.node.lost_record_markers().is_empty());
}

#[tokio::test]
async fn lost_records_are_not_reported_for_a_device_with_other_replicas() {
    let folder = tempfile::tempdir().unwrap();
    Rig::open(settings(folder.path(), 1)).stop();
    let marker = folder.path().join("d1/lost-records");
    std::fs::write(&marker, "").unwrap();

    let rig = Rig::open(settings(folder.path(), 1));
    rig.node.adopt(DeviceIndex(0), &everything()).unwrap();

    assert!(rig.node.lost_record_markers().is_empty());
    assert!(!marker.exists());
}
