//! A partition without a spare replica is served before repair has reached it.

use std::sync::Arc;

use kodiak_ring::NewDevice;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{
    Begins, DeviceIndex, DirectoryChange, ListQuery, NodeError, ObjectWrite, Share, StorageNode, Timestamp,
    Tree,
};
use kodiak_storage_node::repair::{RepairSettings, Repairer};
use tokio::sync::watch;

use crate::cluster::{Cluster, POLICY};
use crate::fragments::damage;

const DEVICE: DeviceIndex = DeviceIndex(0);

/// Makes node 1 a replica of everything, without any data. No repair pass runs.
fn add_second_node(cluster: &mut Cluster, replicas: f64) -> watch::Sender<bool> {
    cluster.change(|ring| {
        ring.add_device(NewDevice::new(0, 0, "n1", "d1")).unwrap();
        ring.set_replicas(replicas).unwrap();
        if replicas < 2.0 {
            ring.set_weight(0, 0.0).unwrap();
        }
    });
    cluster.assign(1, Begins::Lacking);
    let (map, clock, (stop, stopped)) = (cluster.map.clone(), cluster.clock.clone(), watch::channel(false));
    let jobs = Jobs::new(clock.clone());
    Repairer::new(RepairSettings::default(), "n1", Arc::new(move || map.clone()), clock, jobs)
        .serve_moving_partitions(&cluster.nodes[1], &stopped);
    stop
}

/// Node 0 holds the only replica of the container `a/c` and its object `o`.
async fn filled() -> (Cluster, Timestamp) {
    let cluster = Cluster::with_replicas(2, 1);
    cluster.create("a/c", &[0]).await;
    let (written, _) = cluster.write("a/c/o", Some(b"before"), &[0]).await;
    (cluster, written)
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_blocks_and_listings_are_read_while_their_only_replica_moves() {
    let (mut cluster, _) = filled().await;
    let block = cluster.block(7, 0);
    cluster.put_block(block, b"block", &[0]).await;
    let _stop = add_second_node(&mut cluster, 1.0);
    let node = &cluster.nodes[1];
    assert_eq!(cluster.read(1, "a/c/o").await.unwrap().unwrap(), "before");
    assert_eq!(cluster.read(1, "a/c/absent").await, Ok(None));
    assert_eq!(node.read_block(DEVICE, block, 1..4).await.unwrap(), "loc");
    let query = ListQuery { limit: 10, ..ListQuery::default() };
    let page = node.list_rows(DEVICE, cluster.map.container("a/c"), query).await.unwrap();
    assert_eq!(page.entries.iter().map(|entry| entry.name()).collect::<Vec<_>>(), ["o"]);
    let missing = node.missing(DEVICE).await.unwrap();
    assert_eq!(missing.iter().filter(|(tree, _)| *tree == Tree::Objects(POLICY)).count(), 16);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conditional_write_sees_the_version_on_the_previous_device() {
    let (mut cluster, written) = filled().await;
    let _stop = add_second_node(&mut cluster, 1.0);
    let over = |expect| ObjectWrite { expect: Some(expect), ..cluster.object("a/c/o", b"after") };
    let create = cluster.nodes[1].write_object(DEVICE, over(Timestamp::ZERO)).await;
    assert!(matches!(create, Err(NodeError::Stale(_))), "{create:?}");
    cluster.nodes[1].write_object(DEVICE, over(written)).await.unwrap();
    cluster.pass(&[1, 0]).await;
    assert_eq!(cluster.read(1, "a/c/o").await.unwrap().unwrap(), "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_during_the_move_is_not_undone_by_the_backfill() {
    let (mut cluster, _) = filled().await;
    let _stop = add_second_node(&mut cluster, 1.0);
    assert_eq!(cluster.write("a/c/o", None, &[1]).await.1, [true]);
    assert_eq!(cluster.read(1, "a/c/o").await, Ok(None));
    cluster.pass(&[1, 0]).await;
    assert_eq!(cluster.read(1, "a/c/o").await, Ok(None));
    let container = cluster.nodes[1].read_directory(DEVICE, cluster.map.container("a/c")).await;
    assert_eq!(container.unwrap().unwrap().stats.rows, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_reported_absent_while_the_previous_device_is_unavailable() {
    let (mut cluster, _) = filled().await;
    let block = cluster.block(7, 0);
    cluster.put_block(block, b"block", &[0]).await;
    cluster.unmount(0);
    let _stop = add_second_node(&mut cluster, 1.0);
    assert_eq!(cluster.read(1, "a/c/o").await, Err(Share::no_vote()));
    let write = cluster.nodes[1].write_object(DEVICE, cluster.object("a/c/o", b"after")).await;
    assert_eq!(write, Err(Share::no_vote()), "it might be older than the version on that device");
    assert_eq!(cluster.nodes[1].read_block(DEVICE, block, 0..5).await, Err(Share::no_vote()));
    let container = cluster.nodes[1].read_directory(DEVICE, cluster.map.container("a/c")).await;
    assert_eq!(container.err(), Some(Share::no_vote()));
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_are_changed_and_deleted_while_a_second_replica_is_added() {
    let (mut cluster, _) = filled().await;
    cluster.create("a/empty", &[0]).await;
    let _stop = add_second_node(&mut cluster, 2.0);
    assert_eq!(cluster.read(1, "a/c/o").await, Err(Share::no_vote()), "the first replica serves reads");
    let update = DirectoryChange::Update { headers: vec![("color".into(), "red".into())] };
    for (name, change) in [("a/empty", DirectoryChange::Delete), ("a/c", update)] {
        assert_eq!(cluster.directory(name, change, &[0, 1]).await.collect::<Vec<_>>(), [Ok(()), Ok(())]);
    }
    let refused: Vec<_> = cluster.directory("a/c", DirectoryChange::Delete, &[1]).await.collect();
    assert_eq!(refused, [Err(NodeError::NotEmpty)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_previous_device_replaces_copies_that_were_damaged_after_the_backfill() {
    let (mut cluster, _) = filled().await;
    let block = cluster.block(7, 0);
    cluster.put_block(block, b"moved block", &[0]).await;
    let _stop = add_second_node(&mut cluster, 1.0);
    cluster.pass(&[1]).await;
    damage(&cluster, 1, b"before");
    damage(&cluster, 1, b"moved block");
    cluster.pass(&[0]).await;
    assert_eq!(cluster.read(0, "a/c/o").await.unwrap().unwrap(), "before");
    assert_eq!(cluster.nodes[0].read_block(DEVICE, block, 0..11).await.unwrap(), "moved block");
    assert_eq!(cluster.pass(&[0]).await.handed_back, 2);
    assert_eq!(cluster.read(1, "a/c/o").await.unwrap().unwrap(), "before");
    assert_eq!(cluster.nodes[1].read_block(DEVICE, block, 0..11).await.unwrap(), "moved block");
}
