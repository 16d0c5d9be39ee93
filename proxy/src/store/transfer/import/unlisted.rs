//! Keys that MinIO serves but does not list. `kodiak import scan` finds them on its drives.
//!
//! The job's queue has one object for each such key, with its versions, or with none while they are unknown. The names
//! that begin with a slash, which no key of MinIO does, record the erasure sets.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};

use super::copy::Options;
use super::{Importer, not_importing};
use crate::store::transfer::check::Comparison;
use crate::store::transfer::job::{Job, State};
use crate::store::transfer::pass::{Key, Keys};
use crate::store::transfer::remote::Result;
use crate::store::transfer::table::PAGE;
use crate::store::transfer::{Listed, TransferError, decode, encode, optional};
use crate::store::{NewObject, Precondition, Store, StoreError};

const KNOWN_SET: &str = "/known/";
const SCANNED_SET: &str = "/scanned/";
const SECOND_MICROS: u64 = 1_000_000;
const STALE_DRIVE: &str =
    "The source does not serve the same versions as the drive has. Scan a drive that is up to date.";
const UNKNOWN_VERSIONS: &str =
    "it is hidden, and its older versions are unknown; scan another drive of its erasure set";

#[derive(Deserialize)]
pub(crate) struct Unlisted {
    pub(crate) key: String,
    /// Newest first. Empty if the scan could not tell them.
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

fn has_version(listed: &Listed, version: &UnlistedVersion) -> bool {
    listed.version.as_deref().unwrap_or("null") == version.id
}

impl Store {
    /// Gives the key stubs, which the copy fills and without whose content the import cannot finish.
    /// Returns the source's id of a version that a client's delete keeps out.
    pub(crate) async fn import_unlisted(
        self: &Arc<Self>,
        bucket: &Arc<Directory>,
        found: Unlisted,
    ) -> Result<Option<String>> {
        let importer = Importer::for_scan(self, bucket).await?;
        let key = found.key.as_str();
        let mut condition = Precondition::Absent;
        if !found.versions.is_empty() {
            if !Box::pin(importer.matches_source(key, &found.versions)).await? {
                return Err(TransferError::Rejected(STALE_DRIVE.into()));
            }
            condition = Precondition::None;
        }
        match importer.record(key, encode(&found.versions)?.into(), condition).await {
            Err(TransferError::Store(StoreError::PreconditionFailed)) => {}
            recorded => recorded?,
        }

        let versions = importer.wanted(key, Vec::new()).await?;
        Box::pin(importer.add_stubs(key, &versions)).await?;

        // A claim stops every addition, also of the versions that were unknown when a client deleted the key.
        for older in &versions[..versions.len().saturating_sub(1)] {
            if importer.local(older).await?.is_none() {
                return Ok(older.listed.version.clone());
            }
        }
        Ok(None)
    }

    /// Schedules the copy of the keys that scans have found. A scan that has failed gives no drive.
    pub(crate) async fn complete_scan(
        self: &Arc<Self>,
        bucket: &Arc<Directory>,
        drive: Option<Drive>,
    ) -> Result<()> {
        let importer = Importer::for_scan(self, bucket).await?;
        if let Some(drive) = drive {
            for set in &drive.sets {
                importer.record(&format!("{KNOWN_SET}{set}"), Bytes::new(), Precondition::None).await?;
            }
            importer.record(&format!("{SCANNED_SET}{}", drive.set), Bytes::new(), Precondition::None).await?;
        }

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

    async fn record(&self, name: &str, content: Bytes, condition: Precondition) -> Result<()> {
        let queue = self.import.job.queue();
        Ok(Box::pin(queue.put(&self.store, name, NewObject::reserved(), content, condition)).await?)
    }

    async fn recorded(&self, key: &str) -> Result<Vec<UnlistedVersion>> {
        let queue = self.import.job.queue();
        let Some(object) = optional(self.store.open(&queue.path(key), queue.policy).await)? else {
            return Ok(Vec::new());
        };
        Ok(decode(&crate::large::whole(&object).await?)?)
    }

    /// Whether the source serves every scanned version, and no other is known from the source or an earlier scan.
    async fn matches_source(&self, key: &str, scanned: &[UnlistedVersion]) -> Result<bool> {
        let known = self.wanted(key, Vec::new()).await?;
        let current = known.last().filter(|it| !it.listed.is_marker);
        // Only a delete marker explains a key without a current version.
        let has_same_newest = scanned.first().is_some_and(|newest| {
            current.map_or(newest.is_marker, |current| has_version(&current.listed, newest))
        });
        if !has_same_newest
            || !known.iter().all(|it| scanned.iter().any(|version| has_version(&it.listed, version)))
        {
            return Ok(false);
        }

        for version in scanned {
            if version.is_marker || known.iter().any(|it| has_version(&it.listed, version)) {
                continue;
            }
            match self.source()?.describe(key, Some(version.id.as_str())).await {
                Ok(None) => return Ok(false),
                Ok(Some(_)) | Err(TransferError::CustomerKey) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Like [`Importer::verify`], but also fails if the key can have versions that the import does not know.
    pub(super) async fn verify_unlisted(
        &self,
        key: &Key,
        options: &Options,
        comparison: &Comparison,
    ) -> Result<()> {
        Box::pin(self.verify(key, options, comparison)).await?;
        if self.import.has_versions
            && !self.matches_source(&key.name, &self.recorded(&key.name).await?).await?
        {
            return Err(TransferError::Rejected(UNKNOWN_VERSIONS.into()));
        }
        Ok(())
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
        let scanned = self.recorded(key).await?;
        let is_up_to_date = scanned.first().is_some_and(|newest| match shown.first() {
            Some(current) => has_version(current, newest),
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
