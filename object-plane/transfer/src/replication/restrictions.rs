//! Follows the settings of a bucket that make public objects private without a change to any of them.

use kodiak_storage_api::Directory;
use kodiak_store::access::{Ownership, PublicAccessBlock};
use kodiak_store::policy::Policy;
use kodiak_store::store::{BucketSetting, Store, StoreError};

use crate::job::{Job, State};

/// `None` if the bucket has no setting that limits a public ACL.
pub(super) fn digest(store: &Store, bucket: &Directory) -> Option<String> {
    if Ownership::disables_acls(bucket) || PublicAccessBlock::of(bucket).ignore_public_acls {
        return Some("all".into());
    }

    let is_limiting = match store.setting::<Policy>(bucket) {
        Ok(policy) => policy.is_some_and(|policy| policy.may_deny_any_anonymous_read()),
        Err(_) => true,
    };
    let policy = bucket.header(Policy::HEADER).filter(|_| is_limiting)?;
    Some(blake3::hash(policy.as_bytes()).to_hex().to_string())
}

impl State {
    /// Schedules a pass if the restrictions are new.
    pub(super) fn follow_restrictions(&mut self, restrictions: Option<&str>, now: u64) {
        if self.restrictions.as_deref() == restrictions {
            return;
        }

        self.restrictions = restrictions.map(str::to_owned);
        if restrictions.is_some() {
            self.is_resync &= self.due_pass().is_some();
            self.restart(now);
        }
    }
}

impl Job {
    /// The [`digest`] of the bucket as it is now.
    pub(super) async fn restrictions(&self) -> Result<Option<String>, StoreError> {
        let (account, name) = self.names();
        let bucket = self.store.find_bucket(account, name).await?;
        Ok(bucket.and_then(|bucket| digest(&self.store, &bucket)))
    }
}
