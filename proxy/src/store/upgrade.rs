//! Holds back features that a node of an older release would ignore.

use std::sync::atomic::Ordering;

use super::{Store, StoreError};

impl Store {
    /// Tells the store whether a member of the cluster may still run a release without policies, locks and encryption.
    pub fn set_upgrade_pending(&self, pending: bool) {
        self.upgrade_pending.store(pending, Ordering::Relaxed);
    }

    /// Fails until every member enforces `feature`.
    pub(crate) async fn require_upgraded(&self, feature: &str) -> Result<(), StoreError> {
        if self.upgrade_pending.load(Ordering::Relaxed) {
            let advice = "Upgrade the remaining nodes and try again";
            return Err(StoreError::Refused(format!("Not every node supports {feature} yet. {advice}.")));
        }
        Ok(())
    }
}
