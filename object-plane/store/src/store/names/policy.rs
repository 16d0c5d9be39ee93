//! Reserves the storage policy of a container while it is being created.
//!
//! Each replica keeps the policy of the first creation that reaches it, and repair spreads the newest. If two
//! creations differed, the policy could change later and hide the objects that were written until then.

use std::sync::Arc;

use kodiak_storage_api::PolicyIndex;

use super::{CLAIM_ATTEMPTS, CREATION_SECONDS, VALUE};
use crate::store::{Precondition, Store, StoreError};

/// Not a valid bucket name, so it cannot collide with a claim.
fn entry(account: &str, container: &str) -> String {
    format!("_policy/{account}/{container}")
}

impl Store {
    /// Returns false if no reservation is needed. Afterwards the caller must check again that the container is
    /// missing. Creations with the same policy share a reservation.
    pub(in crate::store) async fn reserve_policy(
        self: &Arc<Self>,
        account: &str,
        container: &str,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let key = self.map().container(&format!("{account}/{container}"));
        if self.policies().iter().count() == 1 || self.map().container_replicas(key).len() == 1 {
            return Ok(false);
        }
        let (name, value) = (entry(account, container), policy.0.to_string());
        for _ in 0..CLAIM_ATTEMPTS {
            let mut condition = Precondition::Absent;
            if let Some(held) = self.read_name(&name).await? {
                let age = self.now().saturating_sub(held.timestamp.seconds());
                match held.header(VALUE) == Some(&value) {
                    true if age < CREATION_SECONDS / 2 => return Ok(true),
                    false if age < CREATION_SECONDS => return Err(StoreError::Conflict(held.timestamp)),
                    _ => condition = Precondition::Is(held.timestamp),
                }
            }
            match self.write_name(&name, &value, condition).await {
                Err(StoreError::PreconditionFailed | StoreError::NoObject | StoreError::Conflict(_)) => {}
                written => return written.map(|()| true),
            }
        }
        Err(StoreError::lost_race())
    }

    /// To be called once the container exists. A reservation that is not released expires.
    pub(in crate::store) async fn release_policy(
        self: &Arc<Self>,
        account: &str,
        container: &str,
        policy: PolicyIndex,
    ) {
        let name = entry(account, container);
        self.release_name(&name, &policy.0.to_string(), self.read_name(&name).await).await;
    }
}
