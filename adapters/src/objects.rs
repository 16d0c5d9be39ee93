//! The store in this process as the one that services keep their bytes in: no byte of theirs crosses a socket.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{FutureExt, TryStreamExt};
use hyper::body::Bytes;
use kodiak_proxy::store::{NewObject, Precondition, Store, StoreError};
use kodiak_service::objects::Objects;
use kodiak_service::{Error, Result};
use kodiak_storage_api::{CHECKSUM_CHUNK, Entry, ListQuery, Mode, ObjectPath, PolicyIndex};
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

/// No user's: clients reach no account that begins with a dot.
pub const ACCOUNT: &str = ".kodiak";
/// The container of the chunks.
pub const CHUNKS: &str = "chunks";

/// A container with what services keep.
pub struct Inside {
    store: Arc<Store>,
    container: String,
    /// The policy that the container must be created with.
    chosen: Option<PolicyIndex>,
    /// That of the container, which the first use makes: a cluster may not answer yet while this machine starts.
    policy: OnceCell<PolicyIndex>,
}

impl Inside {
    /// That of a store.
    pub fn new(store: Arc<Store>, container: &'static str) -> Inside {
        Inside { store, container: container.to_owned(), chosen: None, policy: OnceCell::new() }
    }

    async fn policy(&self) -> Result<PolicyIndex> {
        let made = self.policy.get_or_try_init(async || {
            let map = self.store.current_map();
            let default = if self.container == CHUNKS { map.bulk_policy() } else { map.internal_policy() };
            let policy = self.chosen.unwrap_or(default);
            let made = self.store.create_container(ACCOUNT, &self.container, policy, Vec::new()).await;
            made.map(|(info, _)| info.directory.policy).map_err(failed)
        });
        made.await.copied()
    }

    /// Whether the container exists. Every other method creates it.
    pub async fn exists(&self) -> Result<bool> {
        match self.store.container(ACCOUNT, &self.container).await {
            Ok(info) => {
                // Reads then need no write, which a full store would refuse.
                let _ = self.policy.set(info.directory.policy);
                Ok(true)
            }
            Err(StoreError::NoAccount | StoreError::NoContainer) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Stores an object, or fails with [`Error::Conflict`] if the condition does not hold.
    pub async fn put_if(&self, name: &str, bytes: Bytes, condition: Precondition) -> Result<()> {
        let upload = self.store.upload(self.path(name), self.policy().await?, false).with_own_etag();
        // Their names say what is in them.
        let etag = Some(name.rsplit('/').next().unwrap_or(name).to_owned());
        let object =
            NewObject { content_type: "application/octet-stream".into(), etag, ..NewObject::default() };
        match self.store.put_internal(upload, bytes, object, condition).await {
            Err(StoreError::PreconditionFailed) => {
                Err(Error::Conflict(format!("Object {name} has changed.")))
            }
            committed => committed.map_err(failed),
        }
    }

    /// Returns the object's size, and the bytes of the range.
    async fn read(&self, name: &str, range: Range<u64>, nearest: bool) -> Result<(u64, Bytes)> {
        kodiak_storage_api::fair::note_contention();
        let (store, path, policy) = (self.store.clone(), self.path(name), self.policy().await?);
        let is_small = range.end.saturating_sub(range.start) <= CHECKSUM_CHUNK as u64;
        let mut read = Box::pin(async move {
            let (size, pieces) = if nearest {
                store.read_nearest(&path, policy, range).await.ok_or(StoreError::NoObject)?
            } else {
                let object = store.open(&path, policy).await?;
                let end = range.end.min(object.record().size);
                (object.record().size, object.read(range.start.min(end)..end))
            };
            pieces.try_collect::<Vec<Bytes>>().await.map(|pieces| (size, pieces))
        });
        // A small read from memory takes less time than a switch to another task.
        let read = match is_small.then(|| read.as_mut().now_or_never()).flatten() {
            Some(read) => read,
            None => {
                // In a task, because callers that read ahead stop polling while their client is slow.
                let read = JoinSet::from_iter([read]).join_next().await;
                read.ok_or_else(|| Error::internal("the read did not start"))?.map_err(Error::internal)?
            }
        };
        let (size, pieces) = read.map_err(|error| match error {
            StoreError::NoObject => Error::not_found("object", name),
            error => failed(error),
        })?;
        Ok(match <[Bytes; 1]>::try_from(pieces) {
            Ok([only]) => (size, only),
            Err(pieces) => (size, pieces.concat().into()),
        })
    }

    async fn read_immutable(&self, name: &str, range: Range<u64>) -> Result<(u64, Bytes)> {
        match self.read(name, range.clone(), true).await {
            Err(_) => self.read(name, range, false).await,
            read => read,
        }
    }

    fn path(&self, name: &str) -> ObjectPath {
        ObjectPath::new(ACCOUNT, &self.container, name)
    }
}

/// What can be tried again is said to be so.
pub fn failed(error: StoreError) -> Error {
    match error {
        StoreError::Full => Error::Full("in the object store"),
        StoreError::Corrupt(_) => Error::corrupt(error),
        StoreError::Overloaded | StoreError::OldMap | StoreError::Unavailable(_) => {
            tracing::warn!(%error, "object store request from a control plane service failed");
            Error::store_unavailable(error)
        }
        error => Error::internal(error),
    }
}

#[async_trait]
impl Objects for Inside {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.put_if(name, bytes, Precondition::None).await
    }

    async fn put_in_reserve(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.store.put_in_reserve(self.path(name), self.policy().await?, bytes).await.map_err(failed)
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        Ok(self.read(name, range, false).await?.1)
    }

    async fn get_immutable(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        Ok(self.read_immutable(name, range).await?.1)
    }

    async fn get_part(&self, name: &str, range: Range<u64>, size: u64) -> Result<Option<Bytes>> {
        let (found, part) = self.read_immutable(name, range).await?;
        Ok((found == size).then_some(part))
    }

    async fn supports_journals(&self) -> bool {
        let is_strict = |policy| self.store.current_map().mode(policy) == Ok(Mode::Strict);
        self.policy().await.is_ok_and(is_strict) && self.store.members_are_upgraded().await
    }

    async fn is_reachable(&self) -> bool {
        // Each name samples another partition.
        let name = format!("{ACCOUNT}-{}", rand::random::<u32>());
        !matches!(self.store.account(&name).await, Err(StoreError::Unavailable(_)))
    }

    async fn delete(&self, name: &str) -> Result<()> {
        match self.store.delete_object(&self.path(name), self.policy().await?, Precondition::None).await {
            Ok(_) | Err(StoreError::NoObject) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        let query = ListQuery {
            prefix: prefix.to_owned(),
            marker: Some(after.to_owned()).filter(|after| !after.is_empty()),
            limit,
            ..ListQuery::default()
        };
        self.policy().await?;
        let page = self.store.list_objects(ACCOUNT, &self.container, query).await.map_err(failed)?;
        let name = |entry| match entry {
            Entry::Row(row) => Some(row.name),
            Entry::Prefix(_) => None,
        };
        Ok(page.entries.into_iter().filter_map(name).collect())
    }

    fn in_policy(&self, policy: u16) -> Option<Arc<dyn Objects>> {
        Some(Arc::new(Inside {
            store: self.store.clone(),
            container: format!("{}-{policy}", self.container),
            chosen: Some(PolicyIndex(policy)),
            policy: OnceCell::new(),
        }))
    }

    async fn used_policies(&self) -> Result<Vec<u16>> {
        let all: Vec<u16> = self.store.current_map().policies().iter().map(|(index, _)| index.0).collect();
        let mut used = Vec::new();
        for policy in all {
            // Listing the policy's container would create it.
            match self.store.container(ACCOUNT, &format!("{}-{policy}", self.container)).await {
                Ok(_) => used.push(policy),
                Err(StoreError::NoAccount | StoreError::NoContainer) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(used)
    }

    /// As the newest map says: no longer once a cloud has grown.
    fn is_here(&self) -> bool {
        self.store.current_map().has_one_node()
    }
}
