//! Stores the IAM records of each account as one object, which changes by compare-and-set.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_storage_api::{ListQuery, ObjectPath, Page, Timestamp};

use super::{NewObject, Precondition, Store, StoreError};
use crate::policy::account_number;

/// Clients cannot address an account whose name begins with a dot.
pub const ACCOUNT: &str = ".iam";
const CONTAINER: &str = "accounts";
/// A full device accepts a change that adds at most this many bytes, so that access can still be revoked.
/// That is enough for a policy that denies a role's sessions.
const MAX_GROWTH_WHEN_FULL: u64 = 512;
const PAGE: usize = 1000;
/// The number of the store-wide record of admin keys. It is stored under a name, so that releases that cannot decode it
/// do not find it among the accounts.
#[doc(hidden)]
pub const ADMIN_KEYS_RECORD: u64 = u64::MAX - 2;

/// Adds a page's names, and returns the query for the next page.
fn collect(page: &Page, names: &mut Vec<String>) -> Option<ListQuery> {
    names.extend(page.entries.iter().map(|entry| entry.name().to_owned()));
    let last = page.entries.last().filter(|_| page.truncated)?;
    Some(ListQuery { limit: PAGE, marker: Some(last.name().to_owned()), ..ListQuery::default() })
}

fn path(number: u64) -> ObjectPath {
    match number {
        ADMIN_KEYS_RECORD => ObjectPath::new(ACCOUNT, CONTAINER, "admin-keys"),
        _ => ObjectPath::new(ACCOUNT, CONTAINER, &number.to_string()),
    }
}

impl Store {
    /// The numbers under which records are stored.
    #[doc(hidden)]
    pub async fn iam_numbers(&self) -> Result<Vec<u64>, StoreError> {
        let mut names = Vec::new();
        let container = self.find_bucket(ACCOUNT, CONTAINER).await?;
        let mut next = container.map(|_| ListQuery { limit: PAGE, ..ListQuery::default() });
        while let Some(query) = next {
            next = collect(&self.list_objects(ACCOUNT, CONTAINER, query).await?, &mut names);
        }
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Empty for an account that does not exist.
    #[doc(hidden)]
    pub async fn container_names(&self, account: &str) -> Result<Vec<String>, StoreError> {
        let mut names = Vec::new();
        let mut next = Some(ListQuery { limit: PAGE, ..ListQuery::default() });
        while let Some(query) = next {
            next = match self.list_containers(account, query).await {
                Err(StoreError::NoAccount) => None,
                page => collect(&page?, &mut names),
            };
        }
        Ok(names)
    }

    /// When the records of the account with this number were last written.
    #[doc(hidden)]
    pub async fn iam_revision(&self, number: u64) -> Result<Option<Timestamp>, StoreError> {
        let Some(container) = self.find_bucket(ACCOUNT, CONTAINER).await? else { return Ok(None) };
        match self.head(&path(number), container.policy).await {
            Err(StoreError::NoObject) => Ok(None),
            record => Ok(Some(record?.timestamp)),
        }
    }

    #[doc(hidden)]
    pub async fn read_iam(self: &Arc<Self>, number: u64) -> Result<(Timestamp, Vec<u8>), StoreError> {
        let policy = self.container_record(ACCOUNT, CONTAINER).await?.policy;
        let object = self.open(&path(number), policy).await?;
        let append = async |mut all: Vec<u8>, piece: Bytes| {
            all.extend_from_slice(&piece);
            Ok(all)
        };
        let content = object.read(0..object.record().size).try_fold(Vec::new(), append).await?;
        Ok((object.record().timestamp, content))
    }

    /// Returns false if the stored revision is no longer `replaces`. `revocations` is the number of added bytes that
    /// record revoked keys, which a full device accepts too.
    #[doc(hidden)]
    pub async fn write_iam(
        self: &Arc<Self>,
        number: u64,
        replaces: Option<Timestamp>,
        content: Bytes,
        revocations: u64,
    ) -> Result<bool, StoreError> {
        let container = self.find_bucket(ACCOUNT, CONTAINER).await?;
        let policy = container.map_or_else(|| self.registry_policy(), |container| container.policy);
        if self.is_available(policy) {
            return Err(StoreError::Refused("IAM needs a storage policy in strict mode. Add one.".into()));
        }
        if replaces.is_none() {
            self.create_hidden(ACCOUNT, CONTAINER, policy).await?;
        }
        let stored = self.newest(&path(number), policy, false).await?;
        let size = stored.and_then(|stored| Some(stored.version.live()?.size)).unwrap_or(0);
        let may_use_reserve = content.len() as u64 <= size + revocations + MAX_GROWTH_WHEN_FULL;
        let object = if may_use_reserve { NewObject::reserved() } else { NewObject::default() };

        let mut upload = self.upload(path(number), policy, false).prefer_inline();
        if may_use_reserve {
            upload.allow_reserve();
        }
        upload.write(content).await?;
        let condition = replaces.map_or(Precondition::Absent, Precondition::Is);
        match self.commit(upload.finish().await?, object, condition).await {
            Err(StoreError::PreconditionFailed | StoreError::NoObject | StoreError::Conflict(_)) => Ok(false),
            committed => committed.map(|_| true),
        }
    }

    /// Removes the records of a deleted account, so that a later account of that name inherits no keys.
    pub(super) async fn reap_iam(&self, account: &str) -> Result<(), StoreError> {
        let Some(container) = self.find_bucket(ACCOUNT, CONTAINER).await? else { return Ok(()) };
        let path = path(account_number(account));
        let Some(stored) = self.newest(&path, container.policy, false).await? else { return Ok(()) };
        self.require_deleted(account).await?;
        self.reap_object(&path, container.policy, Some(stored.stamp.ballot)).await
    }
}
