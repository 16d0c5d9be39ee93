//! Deliberate bugs of a move, made on the way to the nodes. The checks must report each as lost data.

use kodiak_storage_api::{BlockWrite, DeviceIndex, ObjectPath, StorageNode};

use super::{Setup, simulate, unchanged};
use crate::plane::Mistake;
use crate::world::World;

/// Begins the owner of a block in another policy than its record, which is in the first one.
const OTHER_POLICY: &str = "\0policy-0\0";

impl World {
    /// Makes the run's mistake, if a block is about to be written outside its record's policy.
    pub async fn before_block_write(&self, mut block: BlockWrite) -> BlockWrite {
        let Some(account) = block.owner.account().strip_prefix(OTHER_POLICY) else { return block };
        let record = ObjectPath::new(account, block.owner.container(), block.owner.object());
        match self.mutation.plane {
            Mistake::OwnerWithoutPolicy => block.owner = record,
            Mistake::FreeBeforeCommit => self.delete_blocks_of(&record).await,
            Mistake::None | Mistake::ShortGrace | Mistake::EarlyHandBack => {}
        }
        block
    }

    /// Only blocks in the record's own policy have exactly its path as their owner.
    async fn delete_blocks_of(&self, record: &ObjectPath) {
        for node in &self.nodes {
            let mut blocks = node.contents().await.blocks;
            blocks.retain(|(_, info, _)| info.owner == *record);
            let keys = Vec::from_iter(blocks.into_iter().map(|(key, ..)| key));
            let _ = node.delete_blocks(DeviceIndex(0), keys).await;
        }
    }
}

/// A seed takes seconds, so the search begins at one that has shown the mistake before.
fn assert_loss_is_noticed(mistake: Mistake, first_seed: u64) {
    let setup = Setup { mistake, ..Setup::default() };
    let loses_blocks = |seed: &u64| {
        simulate(*seed, setup, unchanged::scenario).is_err_and(|failure| failure.contains("are deleted"))
    };

    let caught = (first_seed..first_seed + 120).find(loses_blocks);
    println!("{mistake:?}: seed {caught:?}");
    assert!(caught.is_some(), "{mistake:?}");
}

#[test]
fn a_collector_that_reads_the_records_of_the_wrong_policy_is_noticed() {
    assert_loss_is_noticed(Mistake::OwnerWithoutPolicy, 0);
}

#[test]
fn freeing_the_old_copy_before_the_commit_is_noticed() {
    assert_loss_is_noticed(Mistake::FreeBeforeCommit, 7);
}
