//! Damage on a primary that still holds the fragment of its previous position in the ring.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::jobs::{JobKind, Jobs, Tally};
use kodiak_storage_api::{Begins, BlockKey, DataId, DeviceIndex, NodeError, Protection, StorageNode};
use kodiak_storage_node::repair::{RepairSettings, Repairer};
use tokio::sync::watch;

use crate::cluster::{Cluster, POLICY};
use crate::rig::{audit_all, eventually, locate};

const D1: DeviceIndex = DeviceIndex(0);
const LEN: u32 = 4096;
/// The node outside the rings.
const HANDOFF: usize = 3;

pub fn damage(cluster: &Cluster, node: usize, content: &[u8]) {
    let (file, offset) = locate(&cluster.folder(node).join("d1"), content);
    std::fs::File::options().write(true).open(file).unwrap().write_all_at(b"rot", offset).unwrap();
}

/// A 2+1 block whose first primary holds fragments 0 and 1.
struct Moved {
    cluster: Cluster,
    block: BlockKey,
    primaries: Vec<usize>,
}

impl Moved {
    async fn with_damaged(damaged: usize) -> Moved {
        let cluster = Cluster::protected(4, Protection::Erasure("2+1".parse().unwrap()));
        let (block, codec) = (cluster.block(7, 0), cluster.map.codec(POLICY).unwrap().unwrap());
        let body = Bytes::from([[b'a'; LEN as usize], [b'b'; LEN as usize]].concat());
        let fragments = codec.split(&body).unwrap();
        let mut primaries = Vec::new();
        for (fragment, replica) in cluster.map.block_replicas(POLICY, block.place).unwrap().iter().enumerate()
        {
            let node = (0..3).find(|node| replica.is(&cluster.replica(*node))).unwrap();
            cluster.assign(node, Begins::Whole);
            cluster.put_block(block.of_fragment(fragment), &fragments[fragment], &[node]).await;
            primaries.push(node);
        }
        cluster.put_block(block.of_fragment(1), &fragments[1], &primaries[..1]).await;
        damage(&cluster, primaries[0], &fragments[damaged]);
        let audited = audit_all(&cluster.nodes[primaries[0]]).await.unwrap();
        assert_eq!(audited.damaged.len(), 1);
        assert!(cluster.equal(&primaries).await);
        Moved { cluster, block, primaries }
    }

    /// Starts the repair of the first primary, and returns the result of its first pass over fragments.
    async fn repair(&self) -> Tally {
        let (map, clock) = (self.cluster.map.clone(), self.cluster.clock.clone());
        let (name, node) = (format!("n{}", self.primaries[0]), &self.cluster.nodes[self.primaries[0]]);
        let (jobs, (_stop, stopped)) = (Jobs::new(clock.clone()), watch::channel(false));
        let repairer = Repairer::new(
            RepairSettings::default(),
            &name,
            Arc::new(move || map.clone()),
            clock,
            jobs.clone(),
        );
        repairer.observe(node);
        repairer.run(node.local_devices(), &stopped);
        let last = || jobs.statuses().into_iter().find(|job| job.kind == JobKind::Fragments)?.last;
        eventually("the pass ends", async || last().is_some()).await;
        last().unwrap().tally
    }

    /// Runs passes on `node` until the second primary holds its fragment intact.
    async fn wait_for_second_fragment(&self, node: usize) {
        let (owner, key) = (&self.cluster.nodes[self.primaries[1]], self.block.of_fragment(1));
        eventually("the second fragment is restored", async || {
            self.cluster.pass(&[node]).await;
            owner.read_block(D1, key, 0..LEN).await == Ok(vec![b'b'; LEN as usize].into())
        })
        .await;
    }

    async fn read(&self, fragment: usize) -> Result<Bytes, NodeError> {
        self.cluster.nodes[self.primaries[0]].read_block(D1, self.block.of_fragment(fragment), 0..LEN).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_repaired_although_the_digests_match() {
    for damaged in [0, 1] {
        let moved = Moved::with_damaged(damaged).await;
        assert_eq!(moved.repair().await.failed, 0);
        assert_eq!(moved.read(0).await, Ok(vec![b'a'; LEN as usize].into()));
        assert_eq!(moved.read(1).await, Err(NodeError::NoBlock));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantined_fragment_is_kept_while_its_primary_lacks_it() {
    let moved = Moved::with_damaged(1).await;
    let (cluster, key) = (&moved.cluster, moved.block.of_fragment(1));
    cluster.nodes[moved.primaries[1]].delete_blocks(D1, vec![key]).await.unwrap();
    cluster.healer().repair_quarantined(&cluster.replica(moved.primaries[0]), &[key]).await.unwrap();
    assert!(matches!(moved.read(1).await, Err(NodeError::Corrupt(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_repair_is_counted_although_the_digests_match() {
    let moved = Moved::with_damaged(0).await;
    let node = moved.primaries[2];
    let parity = moved.cluster.nodes[node].read_block(D1, moved.block.of_fragment(2), 0..LEN).await.unwrap();
    damage(&moved.cluster, node, &parity);
    assert_eq!(moved.repair().await.failed, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leftover_fragment_replaces_one_with_undetected_damage() {
    let moved = Moved::with_damaged(0).await;
    damage(&moved.cluster, moved.primaries[1], &[b'b'; LEN as usize]);
    moved.repair().await;
    assert_eq!(moved.read(0).await, Ok(vec![b'a'; LEN as usize].into()));
    moved.wait_for_second_fragment(moved.primaries[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handoff_keeps_a_fragment_that_is_damaged_on_its_primary() {
    let moved = Moved::with_damaged(1).await;
    let (cluster, key, body) = (&moved.cluster, moved.block.of_fragment(1), [b'b'; LEN as usize]);
    cluster.put_block(key, &body, &[HANDOFF]).await;
    damage(cluster, moved.primaries[1], &body);
    let pass = cluster.pass(&[HANDOFF]).await;
    assert_eq!((pass.handed_back, pass.waiting), (0, 1));
    moved.wait_for_second_fragment(HANDOFF).await;
    assert_eq!(cluster.nodes[HANDOFF].read_block(D1, key, 0..LEN).await, Err(NodeError::NoBlock));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_peer_does_not_delay_the_fragments_of_other_primaries() {
    for stopped in [1, 2] {
        let mut moved = Moved::with_damaged(1).await;
        moved.cluster.unmount(moved.primaries[stopped]);
        moved.cluster.change(|_| {});
        moved.repair().await;
        assert_eq!(moved.read(1).await == Err(NodeError::NoBlock), stopped == 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unrepairable_fragments_do_not_block_later_ones() {
    let moved = Moved::with_damaged(1).await;
    let (cluster, node) = (&moved.cluster, moved.primaries[0]);
    for number in 0..300_u16 {
        // These keys sort before the block's.
        let mut data = DataId([0; 16]);
        data.0[14..].copy_from_slice(&number.to_be_bytes());
        let body = format!("unrepairable fragment {number:03}");
        cluster.put_block(BlockKey { data, ..moved.block }.of_fragment(1), body.as_bytes(), &[node]).await;
        damage(cluster, node, body.as_bytes());
    }
    let audited = audit_all(&cluster.nodes[node]).await.unwrap();
    assert!(audited.damaged.len() >= 300);
    moved.repair().await;
    assert_eq!(moved.read(1).await, Err(NodeError::NoBlock));
}
