//! Container and account quotas, which apply to uploads through either API.
//!
//! A quota is checked against totals that lag slightly, so concurrent uploads can exceed it together.

use std::collections::HashMap;
use std::ops::Bound;
use std::time::Duration;

use kodiak_storage_api::{Directory, DirectoryInfo, PolicyIndex};
use parking_lot::RwLock;
use tokio::time::Instant;

use super::{PARTS, Store, StoreError, data_policy};

/// The older name of an account's byte quota.
pub const LEGACY: &str = "x-account-meta-quota-bytes";
/// The prefix of an account's stored quotas.
pub const STORED: &str = "x-account-sysmeta-quota-";
/// The prefix of a container's quotas.
const OF_CONTAINER: &str = "x-container-meta-quota-";

/// How long uploads skip reading an account that had no quota.
const REMEMBERED: Duration = Duration::from_secs(30);
const MAX_REMEMBERED: usize = 100_000;

/// When each account was last seen without a quota.
#[derive(Default)]
pub(super) struct Unlimited(RwLock<HashMap<String, Instant>>);

impl Unlimited {
    fn holds(&self, account: &str) -> bool {
        self.0.read().get(account).is_some_and(|seen| seen.elapsed() < REMEMBERED)
    }

    fn remember(&self, account: &str) {
        let mut accounts = self.0.write();
        if accounts.len() >= MAX_REMEMBERED {
            accounts.clear();
        }
        accounts.insert(account.to_owned(), Instant::now());
    }
}

/// One upload.
#[derive(Clone, Copy)]
pub struct Growth {
    pub bytes: u64,
    /// A part of a multipart upload must also fit beside the parts of all incomplete uploads.
    pub is_part: bool,
    /// Account quotas do not apply to reseller administrators.
    pub by_admin: bool,
}

impl Store {
    /// Makes the next upload through this node read the account's quotas.
    #[doc(hidden)]
    pub fn reload_quotas(&self, account: &str) {
        self.unlimited.0.write().remove(account);
    }

    /// Whether the container and its account have room for one more object.
    #[doc(hidden)]
    pub async fn fits_quotas(&self, container: &Directory, growth: Growth) -> Result<bool, StoreError> {
        // The slow paths are boxed to keep the future of every upload small.
        if has_any(container, OF_CONTAINER) && !Box::pin(self.fits_container(container, growth)).await? {
            return Ok(false);
        }
        let (account, _) = container.name.split_once('/').unwrap_or_default();
        if growth.by_admin || self.unlimited.holds(account) {
            return Ok(true);
        }
        Box::pin(self.fits_account(account, data_policy(container), growth)).await
    }

    /// Whether an account has a quota in a policy. Such a quota counts whole containers.
    #[doc(hidden)]
    pub async fn has_policy_quota(&self, account: &str, policy: PolicyIndex) -> Result<bool, StoreError> {
        if self.unlimited.holds(account) {
            return Ok(false);
        }
        let directory = match self.account(account).await {
            Err(StoreError::NoAccount) => return Ok(false),
            info => info?.directory,
        };
        let quota = |kind| limit(&directory, &format!("{STORED}{kind}-policy-{}", policy.0));
        Ok(quota("bytes").or(quota("count")).is_some())
    }

    /// False if neither the container nor its account has a quota.
    pub(super) async fn may_have_quota(&self, container: &Directory) -> bool {
        let (account, _) = container.name.split_once('/').unwrap_or_default();
        if !self.unlimited.holds(account) {
            // The check remembers an account that has none.
            let nothing = Growth { bytes: 0, is_part: false, by_admin: false };
            let _ = Box::pin(self.fits_account(account, container.policy, nothing)).await;
        }
        has_any(container, OF_CONTAINER) || !self.unlimited.holds(account)
    }

    async fn fits_container(&self, container: &Directory, growth: Growth) -> Result<bool, StoreError> {
        let (account, name) = container.name.split_once('/').unwrap_or_default();
        self.finish_folds(account, name).await;
        let info = self.container(account, name).await?;
        let mut used = info.stats.bytes + self.version_bytes(&info).await?;
        if growth.is_part {
            used += bytes_of(self.container(&format!("{PARTS}{account}"), name).await)?;
        }
        let quota = |kind: &str| limit(container, &format!("{OF_CONTAINER}{kind}"));
        Ok(within(quota("bytes"), used, growth.bytes) && within(quota("count"), info.stats.rows, 1))
    }

    async fn fits_account(
        &self,
        name: &str,
        policy: PolicyIndex,
        growth: Growth,
    ) -> Result<bool, StoreError> {
        let DirectoryInfo { directory, stats, .. } = match self.account(name).await {
            Ok(info) => info,
            Err(StoreError::NoAccount) => return Ok(true),
            // An `available` policy accepts writes without a quorum.
            Err(StoreError::Unavailable(_)) if self.is_available(policy) => return Ok(true),
            Err(error) => return Err(error),
        };
        if !has_any(&directory, STORED) && directory.header(LEGACY).is_none() {
            self.unlimited.remember(name);
            return Ok(true);
        }
        let parts_account = format!("{PARTS}{name}");
        let parts = if growth.is_part { bytes_of(self.account(&parts_account).await)? } else { 0 };
        let quota = |kind: &str| limit(&directory, &format!("{STORED}{kind}"));
        let max_bytes = quota("bytes").or_else(|| limit(&directory, LEGACY));
        if !within(max_bytes, stats.bytes + parts, growth.bytes) || !within(quota("count"), stats.objects, 1)
        {
            return Ok(false);
        }
        let of_policy = |kind: &str| quota(&format!("{kind}-policy-{}", policy.0));
        let (max_bytes, max_count) = (of_policy("bytes"), of_policy("count"));
        if max_bytes.is_none() && max_count.is_none() {
            return Ok(true);
        }
        let mut used = self.policy_totals(name).await?.remove(&policy).unwrap_or_default();
        if parts > 0 {
            used.bytes += self.policy_totals(&parts_account).await?.remove(&policy).unwrap_or_default().bytes;
        }
        Ok(within(max_bytes, used.bytes, growth.bytes) && within(max_count, used.objects, 1))
    }
}

/// The size of an account or container that need not exist.
fn bytes_of(info: Result<DirectoryInfo, StoreError>) -> Result<u64, StoreError> {
    match info {
        Err(StoreError::NoAccount | StoreError::NoContainer) => Ok(0),
        info => Ok(info?.stats.bytes),
    }
}

fn limit(directory: &Directory, header: &str) -> Option<u64> {
    directory.header(header)?.parse().ok()
}

fn within(limit: Option<u64>, used: u64, added: u64) -> bool {
    limit.is_none_or(|limit| used.saturating_add(added) <= limit)
}

/// Whether any header with this prefix is set. It allocates nothing, because every upload calls it.
fn has_any(directory: &Directory, prefix: &str) -> bool {
    let from = directory.headers.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    from.take_while(|(name, _)| name.starts_with(prefix)).any(|(_, held)| !held.value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_may_fill_a_quota_exactly() {
        assert!(within(Some(10), 4, 6) && within(None, 1, u64::MAX));
        assert!(!within(Some(10), 4, 7) && !within(Some(10), 1, u64::MAX));
    }
}
