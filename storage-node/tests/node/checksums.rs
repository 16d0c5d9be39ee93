//! Repair checks fragments against the checksums of their block, and passes the checksums on.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{
    Begins, BlockChecksums, BlockKey, BlockWrite, Codec, DeviceIndex, FragmentRead, NodeError, ObjectPath,
    Protection, StorageNode, StoredFragment,
};
use kodiak_storage_node::repair::{RepairSettings, Repairer};
use tokio::sync::watch;

use crate::cluster::{Cluster, POLICY};
use crate::rig::eventually;

const D1: DeviceIndex = DeviceIndex(0);
const NODES: usize = 4;

/// A 2+2 block on four nodes.
struct Coded {
    cluster: Cluster,
    block: BlockKey,
    fragments: Vec<Bytes>,
    checksums: BlockChecksums,
    /// The node of each fragment.
    holders: Vec<usize>,
}

fn digest(data: &[u8]) -> [u8; 32] {
    blake3::hash(data).into()
}

impl Coded {
    /// `policy` is the code that the nodes believe in.
    async fn new(policy: &str) -> Coded {
        let cluster = Cluster::build(NODES, NODES, Protection::Erasure(policy.parse().unwrap()));
        let block = cluster.block(7, 3);
        let codec = Codec::new("2+2".parse().unwrap());
        // Large enough for page-aligned parity, whose metadata is padded.
        let body: Vec<u8> = (0..200_001u32).map(|i| (i % 251) as u8).collect();
        let fragments = codec.split(&body.into()).unwrap();
        let checksums = BlockChecksums::new(block, codec.code(), fragments.iter().map(|it| digest(it)));
        let replicas = cluster.map.block_replicas(POLICY, block.place).unwrap();
        let node_of =
            |fragment: usize| (0..NODES).find(|node| replicas[fragment].is(&cluster.replica(*node))).unwrap();
        let holders = (0..NODES).map(node_of).collect();

        let coded = Coded { cluster, block, fragments, checksums, holders };
        for fragment in 0..NODES {
            coded.cluster.assign(coded.holders[fragment], Begins::Whole);
            let data = coded.fragments[fragment].clone();
            let write = BlockWrite {
                key: block.of_fragment(fragment),
                owner: ObjectPath::new("a", "c", "big"),
                digest: digest(&data),
                data: vec![data],
            };
            coded.node(fragment).write_fragment(D1, write, coded.checksums.clone()).await.unwrap();
        }
        coded
    }

    fn node(&self, fragment: usize) -> &dyn StorageNode {
        self.cluster.nodes[self.holders[fragment]].as_ref()
    }

    /// Stores what a repair by release 0.4.0 with the wrong code leaves behind.
    async fn miscompute(&self, fragment: usize) {
        let wrong = vec![9; self.fragments[fragment].len()];
        self.cluster.put_block(self.block.of_fragment(fragment), &wrong, &[self.holders[fragment]]).await;
    }

    async fn lose(&self, fragment: usize) {
        self.node(fragment).delete_blocks(D1, vec![self.block.of_fragment(fragment)]).await.unwrap();
    }

    async fn read(&self, fragment: usize) -> Result<FragmentRead, NodeError> {
        let len = self.fragments[fragment].len() as u32;
        self.node(fragment).read_fragment(D1, self.block.of_fragment(fragment), 0..len).await
    }

    async fn assert_as_written(&self, fragment: usize) {
        let data = &self.fragments[fragment];
        let read = self.read(fragment).await.unwrap();
        assert!(read.data == data);
        let checksums = Some(self.checksums.clone());
        assert_eq!(read.stored, Some(StoredFragment::new(data.len() as u32, digest(data), checksums)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn checksums_survive_a_restart() {
    let mut coded = Coded::new("2+2").await;
    for fragment in [1, 2] {
        coded.cluster.restart(coded.holders[fragment], |_| {});
        coded.assert_as_written(fragment).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_skips_a_wrong_source() {
    let coded = Coded::new("2+2").await;
    coded.miscompute(0).await;
    coded.lose(1).await;

    coded.cluster.pass(&[coded.holders[1]]).await;
    coded.assert_as_written(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_stores_nothing_without_enough_right_sources() {
    let coded = Coded::new("2+2").await;
    coded.miscompute(0).await;
    coded.miscompute(2).await;
    coded.lose(1).await;

    assert_eq!(coded.cluster.pass(&[coded.holders[1]]).await.healed.failed, 1);
    assert_eq!(coded.read(1).await, Err(NodeError::NoBlock));
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_uses_the_code_that_wrote_the_block() {
    let coded = Coded::new("3+1").await;
    coded.lose(1).await;

    coded.cluster.pass(&[coded.holders[1]]).await;
    coded.assert_as_written(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_stores_the_right_fragment_with_its_checksums() {
    // The backfill reads two of the three other fragments.
    for wrong in [None, Some(0), Some(2), Some(3)] {
        let mut coded = Coded::new("2+2").await;
        if let Some(wrong) = wrong {
            coded.miscompute(wrong).await;
        }
        let wiped = coded.holders[1];
        coded.cluster.wipe(wiped);
        coded.cluster.assign(wiped, Begins::Lacking);

        let map = coded.cluster.map.clone();
        let clock = coded.cluster.clock.clone();
        let jobs = Jobs::new(clock.clone());
        let repairer = Repairer::new(
            RepairSettings::default(),
            &format!("n{wiped}"),
            Arc::new(move || map.clone()),
            clock,
            jobs,
        );
        let node = &coded.cluster.nodes[wiped];
        let (_stop, stopped) = watch::channel(false);
        repairer.observe(node);
        repairer.run(node.local_devices(), &stopped);

        eventually("the backfill ends", async || node.missing(D1).await.unwrap().is_empty()).await;
        coded.assert_as_written(1).await;
    }
}
