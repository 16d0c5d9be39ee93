//! Finds the storage policies that hold the store's own objects.

use std::collections::BTreeSet;

use kodiak_storage_api::{ListQuery, PolicyIndex};

use super::{Store, StoreError, events, names};

/// Holds the audit trail. Clients cannot reach an account that begins with a dot.
pub const AUDIT_ACCOUNT: &str = ".audit";
/// An internal account has a container for each purpose or webhook.
const MAX_CONTAINERS: usize = 1000;

impl Store {
    /// The policies of the shard maps, bucket names and event queues, and of the containers in the account `services`.
    pub async fn internal_policies(&self, services: &str) -> Result<BTreeSet<PolicyIndex>, StoreError> {
        let mut policies = BTreeSet::from([PolicyIndex(0)]);
        for account in [
            services,
            names::ACCOUNT,
            super::iam::ACCOUNT,
            events::ACCOUNT,
            super::transfer::ACCOUNT,
            AUDIT_ACCOUNT,
        ] {
            let page = match self
                .list_containers(account, ListQuery { limit: MAX_CONTAINERS, ..ListQuery::default() })
                .await
            {
                Err(StoreError::NoAccount) => continue,
                page => page?,
            };
            for entry in page.entries {
                policies.insert(self.container_record(account, entry.name()).await?.policy);
            }
        }
        Ok(policies)
    }
}
