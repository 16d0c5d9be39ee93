//! Keys that MinIO serves but does not list. `kodiak import scan` finds them on its drives.
//!
//! The job's queue has one object for each such key, with its versions. The names that begin with a slash, which no key
//! of MinIO does, record the erasure sets.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};

use super::{Importer, not_importing};
use crate::store::transfer::job::{Job, State};
use crate::store::transfer::pass::{Key, Keys};
use crate::store::transfer::remote::Result;
use crate::store::transfer::table::PAGE;
use crate::store::transfer::{Listed, TransferError, decode, encode, optional};
use crate::store::{NewObject, Precondition, Store, StoreError};

const KNOWN_SET: &str = "/known/";
const SCANNED_SET: &str = "/scanned/";
const SECOND_MICROS: u64 = 1_000_000;

#[derive(Deserialize)]
pub(crate) struct Unlisted {
    pub(crate) key: String,
    /// Newest first.
    versions: Vec<UnlistedVersion>,
}

#[derive(Serialize, Deserialize)]
struct UnlistedVersion {
    id: String,
    /// Microseconds since 1970.
    modified: u64,
    is_marker: bool,
}

/// A drive whose scan is complete.
#[derive(Deserialize)]
pub(crate) struct Drive {
    /// Its erasure set, all of whose drives have the same keys.
    pub(crate) set: String,
    /// All sets of its server pool.
    pub(crate) sets: Vec<String>,
}

impl Store {
    /// Gives the key stubs, which the copy fills and without whose content the import cannot finish.
    pub(crate) async fn import_unlisted(
        self: &Arc<Self>,
        bucket: &Arc<Directory>,
        found: Unlisted,
    ) -> Result<()> {
        let importer = Importer::for_scan(self, bucket).await?;
        let key = found.key.as_str();
        importer.record(key, encode(&found.versions)?.into()).await?;

        let versions = importer.wanted(key, Vec::new()).await?;
        if versions.len() < found.versions.len().max(1) {
            return Err(TransferError::Rejected(
                "The source does not serve the versions that the drive has. Scan a drive that is up to date."
                    .into(),
            ));
        }
        Box::pin(importer.add_stubs(key, &versions)).await?;

        // A claim stops every addition, also of the versions that were unknown when a client deleted the key.
        for older in &versions[..versions.len() - 1] {
            if importer.local(older).await?.is_none() {
                return Err(TransferError::Rejected(format!(
                    "A client has deleted this key or one of its versions here, so the source's version {} is not \
                     imported. Download it if you need it.",
                    older.listed.version.as_deref().unwrap_or("null")
                )));
            }
        }
        Ok(())
    }

    /// Also schedules the copy of the keys that scans have found.
    pub(crate) async fn complete_scan(self: &Arc<Self>, bucket: &Arc<Directory>, drive: Drive) -> Result<()> {
        let importer = Importer::for_scan(self, bucket).await?;
        for set in &drive.sets {
            importer.record(&format!("{KNOWN_SET}{set}"), Bytes::new()).await?;
        }
        importer.record(&format!("{SCANNED_SET}{}", drive.set), Bytes::new()).await?;

        if importer.unlisted_keys(None).await?.try_next().await?.is_some() {
            let now = self.clock.now().micros();
            let schedule = |state: &mut State| {
                // A copy in its first stage has yet to look for stubs.
                if state.due_pass().is_none_or(|pass| pass.stage > 0) {
                    state.restart(now);
                    state.verification = None;
                }
            };
            Job::of(self, bucket, &importer.import.job).update(schedule).await?;
        }
        Ok(())
    }
}

impl Importer {
    async fn for_scan(store: &Arc<Store>, bucket: &Arc<Directory>) -> Result<Importer> {
        let importer = Importer::of(store, bucket)?.ok_or_else(|| not_importing(bucket))?;
        // A verification that has begun could end the import without the new keys.
        let cancel = |state: &mut State| {
            if state.due_verification().is_some() {
                state.verification = None;
            }
        };
        let state = Job::of(store, bucket, &importer.import.job).update(cancel).await?;
        if state.is_finished || state.is_verified() {
            return Err(not_importing(bucket).into());
        }
        if !importer.has_scans().await? {
            importer.import.job.queue().create(store).await?;
        }
        Ok(importer)
    }

    async fn record(&self, name: &str, content: Bytes) -> Result<()> {
        let queue = self.import.job.queue();
        Ok(Box::pin(queue.put(&self.store, name, NewObject::reserved(), content, Precondition::None)).await?)
    }

    async fn has_scans(&self) -> std::result::Result<bool, StoreError> {
        let path = self.import.job.queue().path(KNOWN_SET);
        Ok(self.store.find_bucket(path.account(), path.container()).await?.is_some())
    }

    /// Whether the source can have keys that the import does not know.
    pub(super) async fn may_hide_keys(&self) -> Result<bool> {
        if self.has_scans().await? {
            let queue = self.import.job.queue();
            let scanned = queue.names(&self.store, SCANNED_SET.into()).await?.len();
            if scanned > 0 && scanned == queue.names(&self.store, KNOWN_SET.into()).await?.len() {
                return Ok(false);
            }
        }
        self.source()?.hides_keys().await
    }

    pub(super) async fn unlisted_keys(&self, after: Option<String>) -> Result<Keys> {
        if !self.has_scans().await? {
            return Ok(stream::empty().boxed());
        }
        let pages = stream::try_unfold((self.clone(), after), |(importer, after)| async move {
            let rows = importer.import.job.queue().rows(&importer.store, after, PAGE).await?;
            let Some(last) = rows.last().map(|row| row.name.clone()) else { return Result::Ok(None) };
            let names = rows.into_iter().map(|row| row.name).filter(|name| !name.starts_with('/'));
            // The size is unknown, so the key counts as large.
            let keys: Vec<Result<Key>> =
                names.map(|name| Ok(Key { name, bytes: u64::MAX, ..Key::default() })).collect();
            Ok(Some((stream::iter(keys), (importer, Some(last)))))
        });
        Ok(pages.try_flatten().boxed())
    }

    /// Adds the versions from a scan to those that the source shows, which for a hidden key is at most the current one.
    pub(super) async fn with_unlisted(&self, key: &str, mut shown: Vec<Listed>) -> Result<Vec<Listed>> {
        if shown.len() > 1 || key.starts_with('/') || !key.contains('/') {
            return Ok(shown);
        }
        let queue = self.import.job.queue();
        let Some(object) = optional(self.store.open(&queue.path(key), queue.policy).await)? else {
            return Ok(shown);
        };
        let scanned: Vec<UnlistedVersion> = decode(&crate::large::whole(&object).await?)?;
        let is_up_to_date = scanned.first().is_some_and(|newest| match shown.first() {
            Some(current) => current.version.as_ref() == Some(&newest.id),
            None => newest.is_marker,
        });
        if !is_up_to_date {
            return Ok(shown);
        }

        for version in scanned.into_iter().skip(shown.len()) {
            // A client's read may have imported the current version alone, under an id from its time in whole seconds.
            // That id stays the same only if all other versions come before it.
            let limit = shown
                .last()
                .map_or(u64::MAX, |newer| newer.modified.min(self.import.started).saturating_sub(1));
            let is_latest = shown.is_empty();
            shown.push(Listed {
                key: key.to_owned(),
                version: Some(version.id),
                is_marker: version.is_marker,
                is_latest,
                modified: limit.min(version.modified / SECOND_MICROS * SECOND_MICROS),
                ..Listed::default()
            });
        }
        Ok(shown)
    }
}
