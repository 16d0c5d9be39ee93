//! A replica gets its vote when it has all that there is, and not before.

use bytes::Bytes;
use kodiak_ring::NewDevice;
use kodiak_storage_api::{Begins, BlockKey, DeviceIndex, Protection, StorageNode};

use crate::cluster::{Cluster, POLICY};

/// Node 3 takes the place of node 0, which is drained and still has its data.
fn drain_first(cluster: &mut Cluster) {
    cluster.change(|ring| {
        ring.add_device(NewDevice::new(0, 0, "n3", "d1")).unwrap();
        ring.set_weight(0, 0.0).unwrap();
    });
    cluster.assign(3, Begins::Lacking);
}

fn lose_disk(cluster: &mut Cluster, node: usize) {
    cluster.wipe(node);
    cluster.assign(node, Begins::Lacking);
}

async fn is_filled(cluster: &Cluster, node: usize) -> bool {
    cluster.nodes[node].missing(DeviceIndex(0)).await.unwrap().is_empty()
}

/// A cluster with the code 2+1, and the fragments of a block that its first three nodes are to hold.
fn cut() -> (Cluster, [(BlockKey, Bytes); 3]) {
    let cluster = Cluster::protected(4, Protection::Erasure("2+1".parse().unwrap()));
    let (key, codec) = (cluster.block(7, 0), cluster.map.codec(POLICY).unwrap().unwrap());
    let fragments = codec.split(&(0..=255).collect::<Bytes>()).unwrap();
    let primaries = cluster.map.block_replicas(POLICY, key.place).unwrap();
    let fragments = [0, 1, 2].map(|node| {
        let place = primaries.iter().position(|primary| primary.is(&cluster.replica(node))).unwrap();
        (key.of_fragment(place), fragments[place].clone())
    });
    (cluster, fragments)
}

async fn has(cluster: &Cluster, node: usize, (key, bytes): &(BlockKey, Bytes)) -> bool {
    let read = cluster.nodes[node].read_block(DeviceIndex(0), *key, 0..bytes.len() as u32).await;
    read.is_ok_and(|read| read == bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_outlives_a_disk_that_is_lost_while_its_other_copy_moves() {
    let mut cluster = Cluster::new(4);
    cluster.create("a/c", &[0, 1, 2]).await;
    cluster.write("a/c/o", Some(b"acknowledged"), &[0, 1]).await;
    drain_first(&mut cluster);
    lose_disk(&mut cluster, 1);
    cluster.pass(&[3, 1]).await;
    for node in [3, 1] {
        assert_eq!(cluster.read(node, "a/c/o").await.unwrap().as_deref(), Some(&b"acknowledged"[..]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fragment_is_computed_with_one_that_has_not_been_handed_back_yet() {
    let (mut cluster, fragments) = cut();
    for (node, (key, bytes)) in fragments.iter().enumerate() {
        cluster.put_block(*key, bytes, &[node]).await;
    }
    drain_first(&mut cluster);
    lose_disk(&mut cluster, 1);
    cluster.pass(&[1]).await;
    assert!(is_filled(&cluster, 1).await && has(&cluster, 1, &fragments[1]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fragment_of_another_place_does_not_pass_for_a_devices_own() {
    let (cluster, [first, second, third]) = cut();
    cluster.put_block(first.0, &first.1, &[0, 2]).await;
    cluster.put_block(second.0, &second.1, &[1]).await;
    cluster.assign(2, Begins::Lacking);
    cluster.pass(&[2]).await;
    assert!(is_filled(&cluster, 2).await && has(&cluster, 2, &third).await);
    assert!(!has(&cluster, 2, &first).await && cluster.equal(&[0, 1, 2]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_failed_upload_has_left_keeps_nobody_from_being_filled() {
    let (mut cluster, [(key, bytes), ..]) = cut();
    cluster.put_block(key, &bytes, &[0]).await;
    lose_disk(&mut cluster, 1);
    assert_eq!(cluster.pass(&[1]).await.healed.short, 1);
    assert!(is_filled(&cluster, 1).await);
}
