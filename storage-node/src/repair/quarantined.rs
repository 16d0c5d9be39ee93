//! Repair of quarantined fragments, which a comparison of digests can miss.
//!
//! After a ring change, a primary can also hold the fragment of its previous position. If that one is damaged, it is
//! in no digest, and is deleted here once its own primary returns it intact. If the primary's current fragment is
//! damaged instead, the previous one makes the digests match, so the partition is repaired regardless.

use std::collections::HashSet;

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{BlockKey, NodeError, Replica, Tree};

use super::heal::{Healed, Healer, Slice};
use super::replicator::heal;
use crate::node::Node;
use crate::replica::audit;

/// Quarantined fragments that are listed at once.
const PAGE: usize = 256;

/// The state of one pass over a device's quarantine.
#[derive(Default)]
pub(super) struct QuarantineRepair {
    /// Partitions whose repair this pass has already attempted and counted.
    pub attempted: HashSet<Slice>,
    /// Peers that are not asked again, because each fragment could wait for a timeout.
    unreachable: Vec<Replica>,
    healed: Healed,
}

impl QuarantineRepair {
    /// Attempts every quarantined fragment of the device. Errors are counted in the result.
    pub(super) async fn run(mut self, healer: &Healer, local: &Replica, node: &Node) -> Healed {
        if let Err(error) = self.scan(healer, local, node).await {
            self.fail(&error);
        }
        self.healed
    }

    async fn scan(&mut self, healer: &Healer, local: &Replica, node: &Node) -> Result<(), NodeError> {
        let mut after = None;
        loop {
            let device = node.at(local.device)?;
            let keys =
                device.blocking(move |device| audit::quarantined_fragments(device, after, PAGE)).await?;
            drop(device);
            for key in &keys {
                if let Err(error) = self.repair(healer, local, *key).await {
                    self.fail(&error);
                }
            }
            if keys.len() < PAGE {
                return Ok(());
            }
            after = keys.last().copied();
        }
    }

    async fn repair(&mut self, healer: &Healer, local: &Replica, key: BlockKey) -> Result<(), NodeError> {
        let tree = Tree::Blocks(key.policy);
        let slice = Slice { tree, partition: healer.map.partition_of(tree, key.place)? };
        let primaries = healer.map.replicas(tree, slice.partition)?;
        let Some(owner) = key.fragment().and_then(|fragment| primaries.get(fragment)) else { return Ok(()) };
        if owner.is(local) {
            if self.attempted.insert(slice) {
                self.healed.add(heal(healer, local, slice, &[]).await?);
            }
        } else if !self.unreachable.iter().any(|peer| peer.is(owner)) {
            match healer.holds_intact(owner, key, local).await {
                Ok(true) => {
                    yielding(|| local.node.delete_blocks(local.device, vec![key])).await?;
                }
                // The owner repairs and counts its own fragments.
                Ok(false) => {}
                Err(_) => {
                    self.unreachable.push(owner.clone());
                    self.healed.away += 1;
                }
            }
        }
        Ok(())
    }

    fn fail(&mut self, error: &NodeError) {
        tracing::debug!(%error, "repair of a quarantined fragment failed; will retry in the next pass");
        self.healed.failed += 1;
    }
}

impl Healer {
    /// Repairs or deletes the `quarantined` fragments of a device, even where the digests match.
    ///
    /// # Errors
    /// When the map lacks a key's policy, or the device fails.
    pub async fn repair_quarantined(
        &self,
        local: &Replica,
        quarantined: &[BlockKey],
    ) -> Result<Healed, NodeError> {
        let mut pass = QuarantineRepair::default();
        for key in quarantined {
            pass.repair(self, local, *key).await?;
        }
        Ok(pass.healed)
    }
}
