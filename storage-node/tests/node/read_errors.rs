//! Read errors during start-up, audits and compaction.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kodiak_storage_api::{DeviceIndex, ItemKey, NodeError, ObjectPath, StorageNode};
use kodiak_storage_node::{Audited, NodeSettings};
use rustix::io::Errno;

use crate::degraded::crashed;
use crate::faulty::FaultyDisk;
use crate::rig::{Rig, Spread, audit_all, block, copy, locate, object_key, put_block, settings};

const D1: DeviceIndex = DeviceIndex(0);

/// How reads of the first device fail, from some read of the start-up on.
#[derive(Clone, Copy, Debug)]
struct Outage {
    errno: Errno,
    /// The number of consecutive reads that fail.
    reads: usize,
}

/// Starts copies of a crashed node, with an outage that begins at each read in turn. Returns how many of the
/// starts took the device out.
async fn at_every_read(outage: Outage) -> usize {
    let original = tempfile::tempdir().unwrap();
    let spread = crashed(original.path()).await;
    let mut taken_out = 0;
    for first in 0.. {
        let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
        copy(original.path(), folder.path());
        let (device, reads) = (folder.path().join("d1"), Arc::new(AtomicUsize::new(0)));
        let counter = reads.clone();
        disk.fail(move |path, operation| {
            // The node's own threads begin to read before the start returns.
            let is_background = matches!(std::thread::current().name(), Some("maintenance" | "monitor"));
            let counts = operation.is_read() && path.starts_with(&device) && !is_background;
            let since = counts.then(|| counter.fetch_add(1, Ordering::Relaxed))?.checked_sub(first)?;
            (since < outage.reads).then_some(outage.errno)
        });
        let rig = Rig::degraded(settings(folder.path(), 2), &[], disk.shared());
        disk.heal();
        if reads.load(Ordering::Relaxed) <= first {
            assert!(first > 10, "only {first} reads");
            break;
        }
        println!("{outage:?} from read {first}: {:?}", rig.node.failed_devices());
        assert!(rig.failed().iter().all(|name| name == "d1"));
        taken_out += rig.failed().len();
        let unavailable = spread.unavailable(&rig).await;
        if outage.reads == 1 {
            assert_eq!(unavailable, 0);
            continue;
        }
        // The shutdown moves every checkpoint that it may.
        rig.stop();
        assert_eq!(spread.unavailable(&Rig::open(settings(folder.path(), 2))).await, 0);
    }
    taken_out
}

#[tokio::test]
async fn a_single_failed_read_at_start_up_is_retried() {
    assert_eq!(at_every_read(Outage { errno: Errno::IO, reads: 1 }).await, 0);
}

#[tokio::test]
async fn read_errors_that_outlast_the_retries_lose_nothing() {
    assert!(at_every_read(Outage { errno: Errno::IO, reads: 3 }).await > 0);
}

#[tokio::test]
async fn a_device_that_dies_at_any_read_of_the_start_up_is_taken_out_and_loses_nothing() {
    assert!(at_every_read(Outage { errno: Errno::NODEV, reads: usize::MAX }).await > 10);
}

/// Ten objects and two blocks on a single device.
async fn filled(settings: NodeSettings, disk: &FaultyDisk) -> Rig {
    let rig = Rig::open_on(settings, disk.shared());
    rig.create("a/c").await;
    for path in (0..10).map(|number| format!("a/c/o{number}")) {
        rig.put(&path, &Spread::body(&path)).await.unwrap();
    }
    put_block(&rig, 0, b"first block").await.unwrap();
    put_block(&rig, 1, b"second block").await.unwrap();
    rig
}

fn body_of(folder: &Path, path: &str) -> (std::path::PathBuf, u64) {
    locate(&folder.join("d1"), &Spread::body(path))
}

async fn audit(rig: &Rig) -> Result<Audited, NodeError> {
    audit_all(&rig.node).await
}

#[tokio::test]
async fn the_audit_quarantines_a_bad_block_goes_on_and_releases_it_when_it_is_readable() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let rig = filled(settings(folder.path(), 1), &disk).await;
    let tree = kodiak_storage_api::Tree::Objects(kodiak_storage_api::PolicyIndex(0));
    let digests = async || rig.node.digests(D1, tree, kodiak_storage_api::Partitions::all(4)).await.unwrap();
    let intact = digests().await;
    disk.bad_block(body_of(folder.path(), "a/c/o3"));
    assert!(matches!(rig.get("a/c/o3").await, Err(NodeError::Unavailable(_))));
    let audited = audit(&rig).await.unwrap();
    let key = ItemKey::Object(object_key(&ObjectPath::new("a", "c", "o3")));
    assert_eq!((audited.needles, audited.damaged, audited.next), (12, vec![key], None));
    assert!(matches!(rig.get("a/c/o3").await, Err(NodeError::Corrupt(_))));
    assert_ne!(digests().await, intact, "repair sees the difference and heals it");
    assert_eq!(rig.failed(), [""; 0]);
    disk.heal();
    assert_eq!(audit(&rig).await.unwrap().damaged, []);
    assert_eq!(rig.get("a/c/o3").await.unwrap().unwrap(), Spread::body("a/c/o3"));
    assert_eq!(digests().await, intact);
    assert!(rig.node.digests_are_right().unwrap());
}

#[tokio::test]
async fn a_transient_error_and_a_dead_device_quarantine_nothing() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let rig = filled(settings(folder.path(), 1), &disk).await;
    for (errno, failed) in [(Errno::NOMEM, 0), (Errno::IO, 1)] {
        disk.fail(move |_, _| Some(errno));
        assert!(matches!(audit(&rig).await, Err(NodeError::Unavailable(_))));
        disk.heal();
        assert_eq!(rig.failed().len(), failed);
        for path in (0..10).map(|number| format!("a/c/o{number}")) {
            assert_eq!(rig.get(&path).await.unwrap().unwrap(), Spread::body(&path));
        }
    }
}

#[tokio::test]
async fn a_handoff_block_is_not_dropped_for_being_unreadable() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let rig = filled(settings(folder.path(), 1), &disk).await;
    rig.node.adopt(D1, &[]).unwrap();
    disk.bad_block(locate(&folder.path().join("d1"), b"first block"));
    assert_eq!(audit(&rig).await.unwrap().damaged, [ItemKey::Block(block(0))]);
    assert_eq!(rig.node.drop_strays(D1).await, Ok(0));
    disk.heal();
    audit(&rig).await.unwrap();
    assert_eq!(rig.node.read_block(D1, block(0), 0..11).await.unwrap(), "first block");
}

#[tokio::test]
async fn a_bad_block_in_replayed_data_costs_only_that_object() {
    let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    drop(filled(settings(folder.path(), 1), &disk).await);
    disk.bad_block(body_of(folder.path(), "a/c/o3"));
    let rig = Rig::open_on(settings(folder.path(), 1), disk.shared());
    assert!(matches!(rig.get("a/c/o3").await, Err(NodeError::Unavailable(_))));
    assert_eq!(rig.get("a/c/o4").await.unwrap().unwrap(), Spread::body("a/c/o4"));
    assert_eq!(rig.list("a/c").await.len(), 10);
    rig.stop();
    let rig = Rig::open(settings(folder.path(), 1));
    assert_eq!(rig.get("a/c/o3").await.unwrap().unwrap(), Spread::body("a/c/o3"));
}

/// A segment that is mostly dead, whose last record is the object `a/c/last`.
async fn worth_compacting(folder: &Path, disk: &FaultyDisk) -> Rig {
    let settings = NodeSettings { compaction_interval: u64::MAX, ..settings(folder, 1) };
    let rig = filled(settings.clone(), disk).await;
    rig.put("a/c/dead", &[[7; 100_000].as_slice(), b"dead bytes"].concat()).await.unwrap();
    rig.delete("a/c/dead").await.unwrap();
    rig.put("a/c/last", &Spread::body("a/c/last")).await.unwrap();
    rig.stop();
    Rig::open_on(settings, disk.shared())
}

async fn compact(rig: &Rig) {
    let node = rig.node.clone();
    // A rate of 0 means no limit.
    tokio::task::spawn_blocking(move || node.compact(0)).await.unwrap().unwrap();
}

#[tokio::test]
async fn compaction_deletes_a_segment_with_a_bad_block_only_if_that_is_in_dead_data() {
    for (bytes, is_kept) in [(Spread::body("a/c/o3"), true), (b"dead bytes".to_vec(), false)] {
        let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
        let rig = worth_compacting(folder.path(), &disk).await;
        let (segment, offset) = locate(&folder.path().join("d1"), &bytes);
        disk.bad_block((segment.clone(), offset));
        compact(&rig).await;
        disk.heal();
        assert_eq!(segment.exists(), is_kept);
        assert_eq!(rig.get("a/c/o3").await.unwrap().unwrap(), Spread::body("a/c/o3"));
    }
}

#[tokio::test]
async fn compaction_keeps_a_segment_whose_live_record_has_a_damaged_header() {
    for path in ["a/c/o3", "a/c/last"] {
        let (folder, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
        let rig = worth_compacting(folder.path(), &disk).await;
        let (segment, offset) = body_of(folder.path(), path);
        let intact = std::fs::read(&segment).unwrap();
        let mut damaged = intact.clone();
        damaged[intact[..offset as usize].windows(4).rposition(|magic| magic == b"KDN2").unwrap()] ^= 1;
        std::fs::write(&segment, damaged).unwrap();
        compact(&rig).await;
        assert!(segment.exists(), "{path}");
        std::fs::write(&segment, intact).unwrap();
        assert_eq!(rig.get(path).await.unwrap().unwrap(), Spread::body(path));
    }
}
