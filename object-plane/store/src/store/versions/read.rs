//! Reading versions. A read starts at the key's head, whose journal record overrides the version records.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{
    Entry, Layout, ListQuery, ObjectPath, ObjectRecord, PolicyIndex, Row, StoredVersion, Timestamp, Version,
    VersionId,
};

use super::fold::with_stored_data;
use super::journal::{KeyState, Step};
use super::{
    NULL, WhichVersion, is_marker_row, is_null, parse_version, version_path, versions_container,
    versions_prefix,
};
use crate::boxed;
use crate::store::moves::restore_listed_time;
use crate::store::register::Register;
use crate::store::{OpenObject, Store, StoreError};

/// Times a read starts again because the version that it had selected was changed or deleted.
const ATTEMPTS: usize = 32;

/// One version of a key.
pub struct Found {
    pub(in crate::store) record: ObjectRecord,
    inline: Option<Bytes>,
    /// `None` for an object that is stored directly under its key.
    id: Option<VersionId>,
    /// Whether the version record was written after the head that led to it.
    is_newer: bool,
}

impl Store {
    /// A version of an object, ready to be read; delete markers too.
    pub async fn open_version(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<OpenObject, StoreError> {
        let key = self.client_key(path, policy, true).await?;
        self.open_found(key, WhichVersion::Id(id)).await
    }

    /// A version's record.
    pub async fn head_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<ObjectRecord, StoreError> {
        self.head_of(path, policy, WhichVersion::Id(id)).await
    }

    /// The record of one version, which may be a delete marker. Symlinks are not followed.
    #[doc(hidden)]
    pub async fn head_of(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
    ) -> Result<ObjectRecord, StoreError> {
        let key = self.client_key(path, policy, false).await?;
        Ok(self.find(key, which, false).await?.record)
    }

    /// When a version was last written or deleted, if it ever was.
    pub async fn last_write_of_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Option<Timestamp>, StoreError> {
        let key = self.read_key(path, policy, false).await?;
        match key.steps.iter().find(|step| step.id() == id) {
            Some(Step::Add(_, record) | Step::Edit(_, record)) => Ok(Some(record.timestamp)),
            Some(Step::Erase(_)) => Ok(key.stamp.map(|stamp| stamp.origin)),
            None => self.last_write(&version_path(path, id), policy).await,
        }
    }

    /// The version without an id, current or not.
    pub async fn open_null_version(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<OpenObject, StoreError> {
        let key = self.client_key(path, policy, true).await?;
        self.open_found(key, WhichVersion::Null).await
    }

    /// The object itself if it has no id; [`StoreError::NoObject`] if a version is current.
    pub async fn open_null(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<OpenObject, StoreError> {
        let key = self.client_key(path, policy, true).await?;
        key.object().ok_or(StoreError::NoObject)?;
        self.open_found(key, WhichVersion::Current).await
    }

    /// The marker that hides an object: its newest version if that is one.
    pub async fn hiding_marker(&self, path: &ObjectPath) -> Result<Option<(VersionId, Row)>, StoreError> {
        let policy = self.container_record(path.account(), path.container()).await?.policy;
        let key = self.read_key(path, policy, false).await?;
        Ok(self.newest_versions(&key, 1).await?.pop().filter(|(_, row)| is_marker_row(row)))
    }

    pub(in crate::store) async fn open_found(
        self: &Arc<Self>,
        key: KeyState,
        which: WhichVersion,
    ) -> Result<OpenObject, StoreError> {
        let (path, policy) = (key.path.clone(), key.policy);
        let (linked, expiry) = (key.linked(), key.head.live().and_then(|link| link.expires_at));
        let found = self.find(key, which, true).await?;
        let mut object = self.opened(&path, policy, found.record, found.inline);
        object.version = found.id;
        object.link_expiry =
            expiry.filter(|_| which != WhichVersion::Current && linked.is_some() && linked == found.id);
        Ok(object)
    }

    /// Reads one version atomically with selecting it. With `data`, `key` must have its inline bytes.
    #[doc(hidden)]
    pub async fn find(
        &self,
        mut key: KeyState,
        which: WhichVersion,
        data: bool,
    ) -> Result<Found, StoreError> {
        self.fold_abandoned(&key).await;
        if let WhichVersion::Id(id) = which {
            let mut found = self.read_version(&key, id, data).await?.ok_or(StoreError::NoObject)?;
            if is_null(&found.record) && Box::pin(self.null_version(&key)).await? > Some(id) {
                found.record.listing.retain(|(name, _)| name != NULL);
            }
            return Ok(found);
        }
        for _ in 0..ATTEMPTS {
            let found = match self.select(&key, which).await {
                Ok(None) => {
                    let (record, inline) = self.visible(key.into_stored())?;
                    return Ok(Found { record, inline, id: None, is_newer: false });
                }
                Ok(Some(id)) => self.read_version(&key, id, data).await?,
                Err(StoreError::NoObject) if which == WhichVersion::Null => None,
                Err(error) => return Err(error),
            };
            if found.as_ref().is_none_or(|found| found.is_newer) {
                let again = self.read_key(&key.path, key.policy, data).await?;
                if !again.is(&key) {
                    key = again;
                    continue;
                }
            }
            let mut found = found.ok_or(StoreError::NoObject)?;
            if which == WhichVersion::Current {
                found.record.expires_at = key.head.live().and_then(|link| link.expires_at);
            }
            return Ok(found);
        }
        Err(StoreError::lost_race())
    }

    /// The id under which a version is stored, or `None` if it is stored directly under its key.
    pub(super) async fn select(
        &self,
        key: &KeyState,
        which: WhichVersion,
    ) -> Result<Option<VersionId>, StoreError> {
        let exists = key.current(self.expiry_now()).is_some();
        match which {
            WhichVersion::Id(id) => Ok(Some(id)),
            _ if exists && key.object().is_some() => Ok(None),
            WhichVersion::Current if exists => Ok(key.linked()),
            WhichVersion::Current => Err(StoreError::NoObject),
            WhichVersion::Null if key.object().is_some() => Err(StoreError::NoObject),
            WhichVersion::Null => {
                self.nulls(key).await?.first().copied().map(Some).ok_or(StoreError::NoObject)
            }
        }
    }

    async fn read_version(
        &self,
        key: &KeyState,
        id: VersionId,
        data: bool,
    ) -> Result<Option<Found>, StoreError> {
        let edited = match key.steps.iter().find(|step| step.id() == id) {
            Some(Step::Erase(_)) => return Ok(None),
            Some(Step::Add(_, record)) => {
                let inline = key.inline.first().cloned();
                return Ok(Some(Found { record: record.clone(), inline, id: Some(id), is_newer: false }));
            }
            Some(Step::Edit(_, record)) => Some(record),
            None => None,
        };
        let stored = self.newest(&version_path(&key.path, id), key.policy, data).await?;
        let Some(StoredVersion { version: Version::Live(record), stamp, inline }) = stored else {
            return Ok(None);
        };
        let is_newer = edited.is_none() && key.stamp.is_none_or(|head| stamp.ballot > head.ballot);
        let inline = inline.filter(|_| record.layout == Layout::Inline);
        let record = match edited {
            Some(edited) => with_stored_data(edited, &record),
            None => record,
        };
        Ok(Some(Found { record, inline, id: Some(id), is_newer }))
    }

    /// A version's record, for a plan.
    pub(super) async fn version_record(
        &self,
        key: &KeyState,
        id: VersionId,
    ) -> Result<ObjectRecord, StoreError> {
        self.read_version(key, id, false).await?.map(|found| found.record).ok_or(StoreError::NoObject)
    }

    /// The record of a version that is listed. If an interrupted delete has left only the entry, that is removed and
    /// the client must retry.
    pub(super) async fn listed_record(
        &self,
        key: &KeyState,
        id: VersionId,
    ) -> Result<ObjectRecord, StoreError> {
        if let Some(found) = self.read_version(key, id, false).await? {
            return Ok(found.record);
        }
        Register::of(self, &version_path(&key.path, id), key.policy)?.show().await?;
        Err(StoreError::lost_race())
    }

    /// The newest versions of a key, newest first.
    pub(super) async fn newest_versions(
        &self,
        key: &KeyState,
        limit: usize,
    ) -> Result<Vec<(VersionId, Row)>, StoreError> {
        self.version_rows(key, ListQuery { limit, ..ListQuery::default() }).await
    }

    /// The listing entries of a key's versions, with its pending steps applied. `query` gives the markers, the
    /// direction and the limit.
    #[boxed]
    pub(super) async fn version_rows(
        &self,
        key: &KeyState,
        query: ListQuery,
    ) -> Result<Vec<(VersionId, Row)>, StoreError> {
        let prefix = versions_prefix(key.path.object());
        let wider = ListQuery { prefix, limit: query.limit + key.steps.len(), ..query.clone() };
        let entries = self.list_version_entries(key.path.account(), key.path.container(), wider).await?;
        let row = |entry| match entry {
            Entry::Row(mut row) => {
                restore_listed_time(&mut row);
                Some((parse_version(&row.name)?.1, row))
            }
            Entry::Prefix(_) => None,
        };
        let mut rows: Vec<_> = entries.into_iter().filter_map(row).collect();
        for step in &key.steps {
            rows.retain(|(id, _)| *id != step.id());
            let (Step::Add(id, record) | Step::Edit(id, record)) = step else { continue };
            let row = Version::Live(record.clone()).row(
                &version_path(&key.path, *id),
                key.policy,
                record.timestamp,
            );
            let (low, high) = if query.reverse {
                (&query.end_marker, &query.marker)
            } else {
                (&query.marker, &query.end_marker)
            };
            if low.as_ref().is_none_or(|low| row.name > *low)
                && high.as_ref().is_none_or(|high| row.name < *high)
            {
                rows.push((*id, row));
            }
        }
        rows.sort_by(|(a, _), (b, _)| if query.reverse { a.cmp(b) } else { b.cmp(a) });
        rows.truncate(query.limit);
        Ok(rows)
    }

    /// A page of the hidden container of a container's versions, which may not exist.
    pub(super) async fn list_version_entries(
        &self,
        account: &str,
        container: &str,
        query: ListQuery,
    ) -> Result<Vec<Entry>, StoreError> {
        match self.list_stored(account, &versions_container(container), query).await {
            Err(StoreError::NoContainer) => Ok(Vec::new()),
            page => Ok(page?.entries),
        }
    }
}
