//! The registry that maps S3 bucket names to accounts.
//!
//! A claim is an empty object, named after the bucket, in a hidden container. Claims change by compare-and-set. A claim
//! whose bucket is gone, after a crash or the deletion of an account, is taken over by the next claimant.

mod adopt;
mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, PolicyIndex, Timestamp};
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};

pub use adopt::{AdoptError, NameCollision};

use super::{NewObject, Precondition, Store, StoreError};

/// Clients cannot address an account whose name begins with a dot.
pub const ACCOUNT: &str = ".names";
const CONTAINER: &str = "buckets";
/// The header that holds an entry's value, which for a claim is the account.
const VALUE: &str = "x-object-sysmeta-value";
/// Seconds for which a claim holds without its bucket, which may still be in the making.
const CREATION_SECONDS: u64 = 60;
const CLAIM_ATTEMPTS: usize = 8;
const CACHED_NAMES: usize = 16 << 10;

/// The namespace of S3 bucket names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BucketNames {
    /// Each account has its own. A bucket claims its name only for unsigned requests.
    #[default]
    PerAccount,
    /// All accounts share one, as on AWS.
    Global,
}

/// The bucket that was found under a claim. The claim cannot move until that bucket is deleted.
#[derive(Clone)]
struct Holder {
    account: Arc<str>,
    created: Timestamp,
}

pub(super) struct Names {
    global: AtomicBool,
    holders: Cache<String, Holder>,
}

impl Default for Names {
    fn default() -> Names {
        Names { global: AtomicBool::new(false), holders: Cache::new(CACHED_NAMES) }
    }
}

/// Whether a bucket may have this name. Source: the S3 API's "Bucket naming rules".
pub fn valid_bucket_name(name: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    (3..=63).contains(&name.len())
        && name.split('.').all(label)
        && name.parse::<std::net::Ipv4Addr>().is_err()
}

/// Whether S3 users can belong to this account.
pub fn is_user_account(account: &str) -> bool {
    account.starts_with("AUTH_")
}

/// Other Swift containers stay outside the registry.
fn is_bucket(account: &str, container: &str) -> bool {
    is_user_account(account) && valid_bucket_name(container)
}

fn path(name: &str) -> ObjectPath {
    ObjectPath::new(ACCOUNT, CONTAINER, name)
}

impl Store {
    #[doc(hidden)]
    pub fn bucket_names(&self) -> BucketNames {
        if self.names.global.load(Ordering::Relaxed) { BucketNames::Global } else { BucketNames::PerAccount }
    }

    /// Sets the namespace of this node. Call [`Store::adopt_bucket_names`] next, which registers existing buckets.
    pub fn set_bucket_names(&self, names: BucketNames) {
        self.names.global.store(names == BucketNames::Global, Ordering::Relaxed);
    }

    /// A container's record, or `None` if there is no such container.
    #[doc(hidden)]
    pub async fn find_bucket(&self, account: &str, name: &str) -> Result<Option<Arc<Directory>>, StoreError> {
        match self.container_record(account, name).await {
            Ok(bucket) => Ok(Some(bucket)),
            Err(StoreError::NoContainer) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The bucket that has claimed this name.
    #[doc(hidden)]
    pub async fn named_bucket(&self, name: &str) -> Result<Option<Arc<Directory>>, StoreError> {
        if !valid_bucket_name(name) {
            return Ok(None);
        }
        if let Some(holder) = self.names.holders.get(name) {
            match self.find_bucket(&holder.account, name).await? {
                Some(bucket) if bucket.created == holder.created => return Ok(Some(bucket)),
                _ => self.names.holders.remove(name),
            };
        }
        let claim = self.read_name(name).await?;
        let Some(account) = claim.as_ref().and_then(|claim| claim.header(VALUE)) else { return Ok(None) };
        let bucket = self.find_bucket(account, name).await?;
        if let Some(bucket) = &bucket {
            let holder = Holder { account: account.into(), created: bucket.created };
            self.names.holders.insert(name.to_owned(), holder);
        }
        Ok(bucket)
    }

    /// Claims a name for an account's bucket. Returns false if another account holds it.
    #[doc(hidden)]
    pub async fn claim_bucket_name(self: &Arc<Self>, account: &str, name: &str) -> Result<bool, StoreError> {
        if !is_bucket(account, name) {
            return Ok(true);
        }
        if let Some(bucket) = self.named_bucket(name).await? {
            if crate::access::account_of(&bucket) != account {
                return Ok(false);
            }
            // That record may be a leased one, of a bucket whose deletion is about to release the claim.
            match self.own_directory(account, name).await {
                Ok(_) => return Ok(true),
                Err(StoreError::NoContainer) => {}
                Err(error) => return Err(error),
            }
        }
        for _ in 0..CLAIM_ATTEMPTS {
            // The account's own claim is rewritten too, so that a concurrent deletion cannot release it.
            let condition = match self.read_name(name).await? {
                Some(claim) if self.excludes(&claim, account, name).await? => return Ok(false),
                Some(claim) => Precondition::Is(claim.timestamp),
                None => Precondition::Absent,
            };
            match self.write_name(name, account, condition).await {
                Err(StoreError::PreconditionFailed | StoreError::NoObject | StoreError::Conflict(_)) => {}
                written => return written.map(|()| true),
            }
        }
        Err(StoreError::lost_race())
    }

    /// Whether a claim is another account's and still holds.
    async fn excludes(&self, claim: &ObjectRecord, account: &str, name: &str) -> Result<bool, StoreError> {
        let Some(holder) = claim.header(VALUE).filter(|holder| *holder != account) else { return Ok(false) };
        let recent = claim.timestamp.seconds() + CREATION_SECONDS > self.now();
        if recent && !self.account_is_deleted(holder).await? {
            return Ok(true);
        }
        Ok(self.find_bucket(holder, name).await?.is_some())
    }

    /// Deletes an empty container and releases its name.
    pub(super) async fn delete_and_release(
        self: &Arc<Self>,
        account: &str,
        name: &str,
    ) -> Result<(), StoreError> {
        // Read first: a claim that is written after this belongs to a new bucket.
        let claim = if is_bucket(account, name) { self.read_name(name).await } else { Ok(None) };
        self.delete_container(account, name).await?;
        self.release_name(name, account, claim).await;
        Ok(())
    }

    /// Deletes an entry if it has this value and is still as it was read.
    async fn release_name(
        self: &Arc<Self>,
        name: &str,
        value: &str,
        read: Result<Option<ObjectRecord>, StoreError>,
    ) {
        let released = async {
            let Some(claim) = read?.filter(|claim| claim.header(VALUE) == Some(value)) else {
                return Ok(());
            };
            let policy = self.container_record(ACCOUNT, CONTAINER).await?.policy;
            self.delete_object(&path(name), policy, Precondition::Is(claim.timestamp)).await.map(drop)
        };
        match released.await {
            Ok(()) | Err(StoreError::NoObject | StoreError::PreconditionFailed) => {}
            Err(error) => tracing::warn!(bucket = name, %error, "failed to release the bucket name"),
        }
    }

    async fn read_name(&self, name: &str) -> Result<Option<ObjectRecord>, StoreError> {
        let Some(registry) = self.find_bucket(ACCOUNT, CONTAINER).await? else { return Ok(None) };
        match self.head(&path(name), registry.policy).await {
            Ok(record) => Ok(Some(record)),
            Err(StoreError::NoObject) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write_name(
        self: &Arc<Self>,
        name: &str,
        value: &str,
        condition: Precondition,
    ) -> Result<(), StoreError> {
        let policy = match self.find_bucket(ACCOUNT, CONTAINER).await? {
            Some(registry) => registry.policy,
            None => {
                let policy = self.registry_policy();
                self.create_container(ACCOUNT, CONTAINER, policy, Vec::new()).await?.0.directory.policy
            }
        };
        let staged = self.upload(path(name), policy, false).finish().await?;
        let object = NewObject { headers: vec![(VALUE.into(), value.into())], ..NewObject::default() };
        self.commit(staged, object, condition).await.map(drop)
    }

    /// A policy in `available` mode could accept two claims of one name during a partition.
    #[doc(hidden)]
    pub fn registry_policy(&self) -> PolicyIndex {
        let policies = self.policies();
        let default = self.map().internal_policy();
        let mut candidates = [default].into_iter().chain(policies.iter().map(|(index, _)| index));
        candidates.find(|policy| !self.is_available(*policy)).unwrap_or(default)
    }
}
