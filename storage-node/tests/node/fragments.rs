//! Damage on a primary that still holds the fragment of its previous position in the ring.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{Begins, BlockKey, DeviceIndex, NodeError, Protection, StorageNode};
use kodiak_storage_node::repair::{RepairSettings, Repairer};
use tokio::sync::watch;

use crate::cluster::{Cluster, POLICY};
use crate::rig::{eventually, locate};

const D1: DeviceIndex = DeviceIndex(0);
const LEN: u32 = 4096;

/// A 2+1 block whose first primary holds fragments 0 and 1.
struct Moved {
    cluster: Cluster,
    block: BlockKey,
    primaries: Vec<usize>,
}

impl Moved {
    async fn with_damaged(damaged: usize) -> Moved {
        let cluster = Cluster::protected(3, Protection::Erasure("2+1".parse().unwrap()));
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
        let (file, offset) = locate(&cluster.folder(primaries[0]).join("d1"), &fragments[damaged]);
        std::fs::File::options().write(true).open(file).unwrap().write_all_at(b"rot", offset).unwrap();
        let audited = cluster.nodes[primaries[0]].audit(D1, Default::default(), 1 << 30).await.unwrap();
        assert_eq!(audited.damaged.len(), 1);
        assert!(cluster.equal(&primaries).await);
        Moved { cluster, block, primaries }
    }

    async fn read(&self, fragment: usize) -> Result<Bytes, NodeError> {
        self.cluster.nodes[self.primaries[0]].read_block(D1, self.block.of_fragment(fragment), 0..LEN).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_repaired_although_the_digests_match() {
    for damaged in [0, 1] {
        let moved = Moved::with_damaged(damaged).await;
        let (map, clock) = (moved.cluster.map.clone(), moved.cluster.clock.clone());
        let (name, node) = (format!("n{}", moved.primaries[0]), &moved.cluster.nodes[moved.primaries[0]]);
        let (jobs, (_stop, stopped)) = (Jobs::new(clock.clone()), watch::channel(false));
        let repairer =
            Repairer::new(RepairSettings::default(), &name, Arc::new(move || map.clone()), clock, jobs);
        repairer.observe(node);
        repairer.run(node.local_devices(), &stopped);
        eventually("the primary holds only its own fragment", async || {
            moved.read(0).await == Ok(vec![b'a'; LEN as usize].into())
                && moved.read(1).await == Err(NodeError::NoBlock)
        })
        .await;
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
