//! The hidden containers of imports and replication.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Entry, ListQuery, ObjectPath, ObjectRecord, Page, PolicyIndex, Row, Stats};
use kodiak_store::store::transfer::{ACCOUNT, optional};
use kodiak_store::store::{NewObject, Precondition, Store, StoreError};
use serde::{Deserialize, Serialize};

pub(super) const PAGE: usize = 1000;
const CONCURRENT_DELETES: usize = 32;

/// Identifies one import, or one bucket's replication to one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobId {
    /// Sorts by the time of creation.
    pub(super) id: String,
    pub(super) policy: PolicyIndex,
}

impl JobId {
    pub(super) fn record(&self, bucket: &str) -> String {
        format!("{bucket}/{}", self.id)
    }

    pub(super) fn jobs(&self) -> Table {
        Table::jobs(self.policy)
    }

    /// The keys that an import leaves alone, or that replication retries.
    pub(super) fn keys(&self) -> Table {
        Table { name: format!("{}.keys", self.id), policy: self.policy }
    }

    /// The writes to a plain S3 target whose outcome is unknown.
    pub(super) fn writes(&self) -> Table {
        Table { name: format!("{}.writes", self.id), policy: self.policy }
    }

    /// The changes that may make a copy private, and whose queue entries were dropped.
    pub(super) fn withdrawals(&self) -> Table {
        Table { name: format!("{}.withdrawals", self.id), policy: self.policy }
    }

    pub(super) fn queue(&self) -> Table {
        Table { name: format!("{}.queue", self.id), policy: self.policy }
    }
}

#[derive(Clone)]
pub(super) struct Table {
    name: String,
    pub(super) policy: PolicyIndex,
}

impl Table {
    const JOBS: &str = "jobs";
    const REFUSALS: &str = "refusals";

    pub(super) fn jobs(policy: PolicyIndex) -> Table {
        Table { name: Table::JOBS.into(), policy }
    }

    pub(super) async fn find_jobs(store: &Store) -> Result<Option<Table>, StoreError> {
        Ok(store.find_bucket(ACCOUNT, Table::JOBS).await?.map(|jobs| Table::jobs(jobs.policy)))
    }

    /// The remotes of which the operator wanted all buckets, but whose import was refused for some.
    pub(super) fn refusals(policy: PolicyIndex) -> Table {
        Table { name: Table::REFUSALS.into(), policy }
    }

    pub(super) async fn find_refusals(store: &Store) -> Result<Option<Table>, StoreError> {
        Ok(store.find_bucket(ACCOUNT, Table::REFUSALS).await?.map(|table| Table::refusals(table.policy)))
    }

    pub(super) fn path(&self, name: &str) -> ObjectPath {
        ObjectPath::new(ACCOUNT, &self.name, name)
    }

    pub(super) async fn create(&self, store: &Store) -> Result<(), StoreError> {
        store.create_hidden(ACCOUNT, &self.name, self.policy).await.map(drop)
    }

    pub(super) async fn exists(&self, store: &Store) -> Result<bool, StoreError> {
        match store.container(ACCOUNT, &self.name).await {
            Err(StoreError::NoContainer) => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(super) async fn get(&self, store: &Store, name: &str) -> Result<Option<ObjectRecord>, StoreError> {
        optional(store.head(&self.path(name), self.policy).await)
    }

    pub(super) async fn put(
        &self,
        store: &Arc<Store>,
        name: &str,
        object: NewObject,
        content: Bytes,
        condition: Precondition,
    ) -> Result<(), StoreError> {
        let mut upload = store.upload(self.path(name), self.policy, false);
        upload.write(content).await?;
        store.commit(upload.finish().await?, object, condition).await.map(drop).map_err(ended)
    }

    pub(super) async fn remove(
        &self,
        store: &Arc<Store>,
        name: &str,
        condition: Precondition,
    ) -> Result<(), StoreError> {
        match store.delete_object(&self.path(name), self.policy, condition).await {
            Err(StoreError::NoObject | StoreError::PreconditionFailed) => Ok(()),
            removed => removed.map(drop),
        }
    }

    pub(super) async fn list(&self, store: &Store, query: ListQuery) -> Result<Page, StoreError> {
        store.list_stored(ACCOUNT, &self.name, query).await.map_err(ended)
    }

    pub(super) async fn rows(
        &self,
        store: &Store,
        marker: Option<String>,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let page = self.list(store, ListQuery { marker, limit, ..ListQuery::default() }).await?;
        let row = |entry| if let Entry::Row(row) = entry { Some(row) } else { None };
        Ok(page.entries.into_iter().filter_map(row).collect())
    }

    /// Every name with this prefix. Only for tables that grow with the number of buckets.
    pub(super) async fn names(&self, store: &Store, prefix: String) -> Result<Vec<String>, StoreError> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let (prefix, marker) = (prefix.clone(), names.last().cloned());
            let page =
                self.list(store, ListQuery { prefix, marker, limit: PAGE, ..ListQuery::default() }).await?;
            names.extend(page.entries.iter().map(|entry| entry.name().to_owned()));
            if !page.truncated {
                return Ok(names);
            }
        }
    }

    pub(super) async fn stats(&self, store: &Store) -> Result<Stats, StoreError> {
        Ok(store.container(ACCOUNT, &self.name).await.map_err(ended)?.stats)
    }

    pub(super) async fn destroy(&self, store: &Arc<Store>) -> Result<(), StoreError> {
        if store.find_bucket(ACCOUNT, &self.name).await?.is_none() {
            return Ok(());
        }
        let mut marker = None;
        loop {
            let rows = self.rows(store, marker, PAGE).await?;
            marker = rows.last().map(|row| row.name.clone());
            if marker.is_none() {
                return store.remove_container(ACCOUNT, &self.name).await.map(drop);
            }
            let deletes: Vec<_> =
                rows.iter().map(|row| self.remove(store, &row.name, Precondition::None)).collect();
            stream::iter(deletes).buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await?;
        }
    }
}

/// A client must not hear that its own bucket is missing.
fn ended(error: StoreError) -> StoreError {
    match error {
        StoreError::NoContainer => StoreError::Unavailable("the import or replication has just ended".into()),
        error => error,
    }
}
