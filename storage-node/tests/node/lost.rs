//! Devices that have lost something, and what only they had.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kodiak_storage_api::{Begins, DeviceIndex, Pending, StorageNode, Version, Work, WorkKind};

use crate::cluster::Cluster;

const D: DeviceIndex = DeviceIndex(0);
const ALL: [usize; 3] = [0, 1, 2];

/// Flips a bit in each place of a node's volumes where these bytes are; how many.
fn damage(folder: &Path, bytes: &[u8]) -> usize {
    let mut places = 0;
    for entry in std::fs::read_dir(folder.join("d1/volumes")).unwrap() {
        let path = entry.unwrap().path();
        let stored = std::fs::read(&path).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        for at in (0..stored.len()).filter(|at| stored[*at..].starts_with(bytes)) {
            file.write_all_at(&[stored[at] ^ 1], at as u64).unwrap();
            places += 1;
        }
    }
    places
}

/// As after a crash before anything was flushed: the index is made anew from the volumes.
fn forget_index(folder: &Path) {
    std::fs::remove_dir_all(folder.join("d1/index")).unwrap();
}

async fn three(names: &[&str]) -> Cluster {
    let cluster = Cluster::new(3);
    ALL.iter().for_each(|node| cluster.assign(*node, Begins::Whole));
    cluster.create("a", &ALL).await;
    cluster.create("a/c", &ALL).await;
    for name in names {
        cluster.write(&format!("a/c/{name}"), Some(format!("bytes of {name}").as_bytes()), &ALL).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_lost_what_it_acknowledged_has_no_vote_until_it_is_filled() {
    let mut cluster = three(&["first", "second", "third"]).await;
    cluster.restart(1, |folder| {
        assert_eq!(damage(folder, b"bytes of second"), 1);
        forget_index(folder);
    });
    for _ in 0..2 {
        cluster.assign(1, Begins::Whole);
        assert!(!cluster.nodes[1].missing(D).await.unwrap().is_empty());
        assert!(cluster.read(1, "a/c/second").await.is_err(), "absent is not what it may say");
        // The next start does not see the damage, and knows of it all the same.
        cluster.restart(1, |_| {});
    }
    cluster.assign(1, Begins::Whole);
    cluster.pass(&[1]).await;
    assert!(cluster.nodes[1].missing(D).await.unwrap().is_empty());
    assert_eq!(cluster.read(1, "a/c/second").await.unwrap().as_deref(), Some(&b"bytes of second"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_last_write_that_is_torn_costs_no_vote() {
    let mut cluster = three(&["first", "second"]).await;
    // Its row is written after it, so the object's own needle alone is the last of another volume.
    cluster.restart(1, |_| {});
    let write = cluster.object("a/c/last", b"bytes of last");
    cluster.nodes[1].write_object(D, write).await.unwrap();
    cluster.restart(1, |folder| {
        assert_eq!(damage(folder, b"bytes of last"), 1);
        forget_index(folder);
    });
    cluster.assign(1, Begins::Whole);
    assert!(cluster.nodes[1].missing(D).await.unwrap().is_empty());
    assert_eq!(cluster.read(1, "a/c/last").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_replicas_a_wiped_one_is_filled_from_the_other() {
    let mut cluster = Cluster::new(2);
    let both = [0, 1];
    both.iter().for_each(|node| cluster.assign(*node, Begins::Whole));
    cluster.create("a", &both).await;
    cluster.create("a/c", &both).await;
    for i in 0..50 {
        cluster.write(&format!("a/c/o{i}"), Some(&[i; 500]), &both).await;
    }
    cluster.wipe(1);
    cluster.assign(1, Begins::Lacking);
    let pass = cluster.pass(&[1]).await;
    assert_eq!((pass.healed.failed, pass.healed.settled), (0, 0), "{pass:?}");
    assert!(cluster.nodes[1].missing(D).await.unwrap().is_empty());
    assert!(cluster.equal(&both).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_without_a_row_wait_for_somebody_who_looks_for_it() {
    let mut cluster = three(&[]).await;
    let node = cluster.nodes[2].clone();
    let write = cluster.object("a/c/o", b"x");
    let wanted = Work::Row { path: write.path.clone(), policy: write.key.policy, ballot: write.stamp.ballot };
    node.write_object(D, write).await.unwrap();
    node.learn_object(D, cluster.object("a/c/learned", b"x")).await.unwrap();
    let queued = async |cluster: &Cluster| {
        let items = cluster.nodes[2].next_work(D, WorkKind::Rows, u64::MAX, 10).await.unwrap();
        items.into_iter().map(|item| item.work).collect::<Vec<_>>()
    };
    assert_eq!(queued(&cluster).await, std::slice::from_ref(&wanted));
    drop(node);
    cluster.restart(2, forget_index);
    assert!(queued(&cluster).await.contains(&wanted), "a crash does not take it");
    let items = cluster.nodes[2].next_work(D, WorkKind::Rows, u64::MAX, 10).await.unwrap();
    let ids = items.into_iter().map(|item| item.id).collect();
    cluster.nodes[2].finish_work(D, WorkKind::Rows, ids).await.unwrap();
    assert_eq!(queued(&cluster).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_queues_the_journal_records_that_were_not_replaced() {
    let mut cluster = three(&[]).await;
    for path in ["a/c/abandoned", "a/c/folded"] {
        let mut write = cluster.object(path, b"x");
        let Version::Live(record) = &mut write.version else { panic!("the write is no delete") };
        record.listing = Pending::Add.fields(true);
        cluster.nodes[2].write_object(D, write).await.unwrap();
    }
    cluster.nodes[2].write_object(D, cluster.object("a/c/folded", b"x")).await.unwrap();

    let queued = async |cluster: &Cluster| {
        let items = cluster.nodes[2].next_work(D, WorkKind::Rows, u64::MAX, 10).await.unwrap();
        let names = items.into_iter().filter_map(|item| match item.work {
            Work::Listed { path, .. } => Some(path.object().to_owned()),
            _ => None,
        });
        names.collect::<Vec<_>>()
    };
    assert!(queued(&cluster).await.is_empty(), "a write does not pay for the queue");

    cluster.nodes[2].checkpoint().unwrap();
    assert_eq!(queued(&cluster).await, ["abandoned"]);

    cluster.restart(2, forget_index);
    cluster.nodes[2].checkpoint().unwrap();
    assert_eq!(queued(&cluster).await, ["abandoned"], "a replay finds it too");
}
