//! Authorizes the objects that a symlink or a manifest points to.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord};

use super::Access;
use crate::access::{Object, Resource};
use crate::policy::Policy;
use crate::store::{OpenObject, Store, StoreError};

/// Decides whether the client may read an object of a container.
pub type Guard = Arc<dyn Fn(&Directory, Reading<'_>) -> bool + Send + Sync>;

/// The object that a [`Guard`] decides on.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Reading<'a> {
    /// Its name, or the prefix of a dynamic large object's segments.
    pub key: &'a str,
    /// `None` for a prefix or a missing object.
    pub record: Option<&'a ObjectRecord>,
    /// Whether `key` is a prefix that will be listed. A policy that denies the listing forbids it.
    pub lists: bool,
}

impl<'a> Reading<'a> {
    pub fn resource(self, container: &'a Directory, policy: Option<&'a Policy>) -> Resource<'a> {
        let (account, bucket) = container.name.split_once('/').unwrap_or_default();
        let object = Object::of(self.record);
        Resource { account, bucket, key: Some(self.key), record: Some(container), policy, object }
    }
}

/// A guard that decides by container alone.
pub(super) fn of_access(access: &Access) -> Guard {
    let access = access.clone();
    Arc::new(move |container: &Directory, _: Reading<'_>| access(container))
}

/// Opens an object if the guard allows the version that was found.
pub async fn open(store: &Arc<Store>, guard: &Guard, path: &ObjectPath) -> Result<OpenObject, StoreError> {
    let container = container(store, path.account(), path.container()).await?;
    let opened = store.open(path, container.policy).await;
    let record = opened.as_ref().ok().map(OpenObject::record);
    let decided = matches!(opened, Ok(_) | Err(StoreError::NoObject));
    if decided && !guard(&container, Reading { key: path.object(), record, lists: false }) {
        return Err(StoreError::Denied);
    }
    opened
}

/// Hidden containers hold the old versions of other containers, whose policies they do not carry.
pub(super) async fn container(
    store: &Store,
    account: &str,
    name: &str,
) -> Result<Arc<Directory>, StoreError> {
    if name.starts_with('\0') {
        return Err(StoreError::Denied);
    }
    store.container_record(account, name).await
}
