//! A survey names the devices that hold each acknowledged write.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kodiak_storage_api::{Begins, DeviceIndex, DirectoryChange, NodeError, Protection, StorageNode, Tree};
use kodiak_storage_node::AuditCursor;
use kodiak_storage_node::repair::survey::{Scope, Survey, survey};

use crate::cluster::{Cluster, POLICY};
use crate::rig::locate;

const ALL: [usize; 3] = [0, 1, 2];
const RECORDS: Tree = Tree::Objects(POLICY);
const BLOCKS: Tree = Tree::Blocks(POLICY);

async fn with_container() -> Cluster {
    let cluster = Cluster::new(3);
    cluster.create("a", &ALL).await;
    cluster.create("a/c", &ALL).await;
    cluster
}

async fn look(cluster: &Cluster) -> Survey {
    survey(&cluster.map, &Scope::default()).await
}

/// Each set of holders in a tree, as in "n0 n1".
fn holders(survey: &Survey, tree: Tree) -> Vec<String> {
    let sets = survey.gaps.iter().filter(|gap| gap.tree == tree).flat_map(|gap| gap.holders.clone().unwrap());
    let nodes = sets.map(|set| set.into_iter().map(|(node, _)| node).collect::<BTreeSet<_>>());
    Vec::from_iter(nodes.map(|nodes| Vec::from_iter(nodes).join(" ")).collect::<BTreeSet<_>>())
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_writes_are_known_after_a_restart_and_until_the_repair() {
    let mut cluster = with_container().await;
    for name in ["a/c/overwritten", "a/c/deleted"] {
        cluster.write(name, Some(b"old"), &ALL).await;
    }
    cluster.write("a/c/overwritten", Some(b"new"), &[0, 1]).await;
    cluster.write("a/c/deleted", None, &[0, 2]).await;
    cluster.put_block(cluster.block(1, 0), b"block", &[0, 1]).await;
    cluster.create("b", &[0, 2]).await;
    ALL.into_iter().for_each(|node| cluster.restart(node, |_| ()));

    let found = look(&cluster).await;
    assert_eq!(holders(&found, RECORDS), ["n0 n1", "n0 n2"]);
    assert_eq!(holders(&found, Tree::Containers), ["n0 n1", "n0 n2"]);
    assert_eq!(holders(&found, BLOCKS), ["n0 n1"]);
    assert_eq!(holders(&found, Tree::Accounts), ["n0 n2"]);
    assert_eq!(Vec::from_iter(found.lagging.iter().map(|(node, _)| node)), ["n1", "n2"]);

    cluster.pass(&ALL).await;
    assert!(look(&cluster).await.gaps.is_empty());
}

/// Zeroes some stored bytes, as a power loss does to the pages that it keeps from the disk.
fn tear(folder: &std::path::Path, bytes: &[u8]) {
    let (segment, offset) = locate(&folder.join("d1"), bytes);
    let file = std::fs::OpenOptions::new().write(true).open(segment).unwrap();
    file.write_all_at(&vec![0; bytes.len()], offset).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_a_power_loss_has_torn_is_no_replica() {
    let mut cluster = with_container().await;
    let (whole, torn, body) = (cluster.block(1, 0), cluster.block(2, 0), b"bytes of the last block");
    cluster.put_block(whole, b"an earlier block", &ALL).await;
    cluster.put_block(torn, body, &ALL).await;
    cluster.restart(2, |folder| {
        tear(folder, body);
        std::fs::remove_dir_all(folder.join("d1/index")).unwrap();
    });
    assert_eq!(holders(&look(&cluster).await, BLOCKS), ["n0 n1"]);

    cluster.pass(&ALL).await;
    // The torn record is still in the log, before its replacement.
    cluster.restart(2, |folder| std::fs::remove_dir_all(folder.join("d1/index")).unwrap());
    assert!(look(&cluster).await.gaps.is_empty());
    let read = cluster.nodes[2].read_block(DeviceIndex(0), torn, 0..body.len() as u32).await.unwrap();
    assert_eq!(read, body[..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_block_whose_write_had_completed_is_not_taken_for_torn() {
    let mut cluster = with_container().await;
    let (rotten, body) = (cluster.block(1, 0), b"bytes of an earlier block");
    cluster.put_block(rotten, body, &ALL).await;
    cluster.put_block(cluster.block(2, 0), b"the last block", &ALL).await;
    cluster.restart(2, |folder| {
        tear(folder, body);
        std::fs::remove_dir_all(folder.join("d1/index")).unwrap();
    });

    let read = cluster.nodes[2].read_block(DeviceIndex(0), rotten, 0..body.len() as u32).await;
    assert!(matches!(read, Err(NodeError::Corrupt(_))), "{read:?}");
}

/// A node whose first reads of hash buckets fail.
struct Resetting {
    node: Arc<dyn StorageNode>,
    failures: AtomicUsize,
}

macro_rules! reset {
    ($link:ident, buckets $arguments:tt) => {
        match $link.failures.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) {
            Ok(_) => Err(NodeError::Unavailable("connection reset".into())),
            Err(_) => $link.node.buckets $arguments.await,
        }
    };
    ($link:ident, $method:ident $arguments:tt) => { $link.node.$method $arguments.await };
}

kodiak_storage_api::relay!(Resetting, reset, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_is_unknown_only_if_a_replica_keeps_failing() {
    let cluster = with_container().await;
    cluster.put_block(cluster.block(1, 0), b"block", &[0, 1]).await;

    for (failures, is_known) in [(1, true), (usize::MAX, false)] {
        let link = Resetting { node: cluster.nodes[2].clone(), failures: failures.into() };
        let found = survey(&cluster.map_with(2, Arc::new(link)), &Scope::default()).await;
        assert_eq!(Vec::from_iter(found.gaps.iter().map(|gap| gap.holders.is_some())), [is_known]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_is_no_gap_and_hides_none() {
    let cluster = with_container().await;
    cluster.write("a/c/failed", Some(b"x"), &[0]).await;
    cluster.create("b", &[0]).await;
    assert!(look(&cluster).await.gaps.is_empty());

    cluster.write("a/c/o", Some(b"acknowledged"), &[0, 1]).await;
    cluster.write("a/c/o", Some(b"failed"), &[0]).await;
    assert_eq!(holders(&look(&cluster).await, RECORDS), ["n0 n1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_copy_counts_if_the_other_was_on_a_replaced_disk() {
    let mut cluster = with_container().await;
    cluster.write("a/c/o", Some(b"x"), &[0, 1]).await;
    cluster.wipe(1);
    cluster.assign(1, Begins::Lacking);
    assert_eq!(holders(&look(&cluster).await, RECORDS), ["n0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_copy_counts_if_the_other_is_quarantined() {
    let cluster = with_container().await;
    cluster.write("a/c/o", Some(b"a body to damage"), &[0, 1]).await;
    let (file, offset) = locate(&cluster.folder(1).join("d1"), b"a body to damage");
    std::fs::OpenOptions::new().write(true).open(file).unwrap().write_all_at(b"X", offset).unwrap();
    let audited = cluster.nodes[1].audit(DeviceIndex(0), AuditCursor::default(), u64::MAX).await.unwrap();
    assert_eq!(audited.damaged.len(), 1);
    assert_eq!(holders(&look(&cluster).await, RECORDS), ["n0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missed_change_of_a_containers_headers_is_a_gap() {
    let cluster = with_container().await;
    let change =
        DirectoryChange::Create { policy: POLICY, headers: vec![("x-container-read".into(), "b".into())] };
    assert!(cluster.directory("a/c", change, &[1, 2]).await.all(|done| done.is_ok()));
    assert_eq!(holders(&look(&cluster).await, Tree::Containers), ["n1 n2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn fragments_count_once_there_are_enough_for_an_acknowledgement() {
    let cluster = Cluster::protected(3, Protection::Erasure("2+1".parse().unwrap()));
    let block = cluster.block(1, 0);
    let primaries = cluster.map.block_replicas(POLICY, block.place).unwrap();
    for (node, expected) in [(0, vec![]), (1, vec!["n0 n1"]), (2, vec![])] {
        let fragment = primaries.iter().position(|it| it.is(&cluster.replica(node))).unwrap();
        cluster.put_block(block.of_fragment(fragment), b"fragment", &[node]).await;
        assert_eq!(holders(&look(&cluster).await, BLOCKS), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_affinity_can_leave_a_block_on_handoffs_alone() {
    let mut cluster = Cluster::new(4);
    cluster.change(|ring| _ = ring.add_device(kodiak_ring::NewDevice::new(0, 0, "n3", "d1")).unwrap());
    let block = cluster.block(1, 0);
    let handoff = cluster.map.handoffs(BLOCKS, block.place).unwrap().remove(0);
    let node = (0..4).find(|node| cluster.replica(*node).is(&handoff)).unwrap();
    cluster.put_block(block, b"block", &[node]).await;

    let mut scope = Scope::default();
    scope.has_write_affinity = true;
    assert_eq!(holders(&survey(&cluster.map, &scope).await, BLOCKS), [format!("n{node}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_always_one_write_behind_is_no_gap() {
    let cluster = with_container().await;
    let overwrite = async {
        let mut previous = None;
        loop {
            let write = cluster.object("a/c/hot", b"x");
            for node in &cluster.nodes[..2] {
                node.write_object(DeviceIndex(0), write.clone()).await.unwrap();
            }
            if let Some(late) = previous.replace(write) {
                cluster.nodes[2].write_object(DeviceIndex(0), late).await.unwrap();
            }
        }
    };
    cluster.write("a/c/hot", Some(b"x"), &[0, 1]).await;
    tokio::select! {
        () = overwrite => unreachable!(),
        found = look(&cluster) => assert_eq!(holders(&found, RECORDS), [""; 0]),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_deletion_is_unsafe_until_repair_has_undone_it() {
    let cluster = with_container().await;
    let setting = DirectoryChange::Update { headers: vec![("x-container-read".into(), "b".into())] };
    assert!(cluster.directory("a/c", setting, &ALL).await.all(|done| done.is_ok()));
    cluster.write("a/c/o", Some(b"x"), &[0, 1]).await;
    assert_eq!(cluster.directory("a/c", DirectoryChange::Delete, &ALL).await.flatten().count(), 1);
    assert!(look(&cluster).await.gaps.iter().any(|gap| gap.holders.is_none()));

    cluster.pass(&ALL).await;
    assert!(cluster.equal(&ALL).await);
    for node in &cluster.nodes {
        let info = node.read_directory(DeviceIndex(0), cluster.map.container("a/c")).await.unwrap().unwrap();
        assert!(info.directory.exists());
        assert_eq!((info.stats.rows, info.directory.header("x-container-read")), (1, Some("b")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_that_a_minority_missed_is_not_undone() {
    let cluster = with_container().await;
    cluster.write("a/c/o", Some(b"x"), &ALL).await;
    cluster.write("a/c/o", None, &[0, 1]).await;
    assert_eq!(cluster.directory("a/c", DirectoryChange::Delete, &ALL).await.flatten().count(), 2);

    cluster.pass(&ALL).await;
    assert!(look(&cluster).await.gaps.is_empty());
    let info = cluster.nodes[2].read_directory(DeviceIndex(0), cluster.map.container("a/c")).await.unwrap();
    assert!(!info.unwrap().directory.exists());
}
