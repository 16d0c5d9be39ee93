//! Keys that MinIO serves but does not list. `kodiak import scan` finds them on its drives.
//!
//! The job's queue has one object for each such key. It holds the versions that any drive has and the source serves, or
//! `null` while no drive's metadata was readable.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Directory, VersionId};
use kodiak_store::store::transfer::{IMPORT, Listed, ORIGIN, STUB, optional, original_time};
use kodiak_store::store::{
    NewObject, Precondition, Store, StoreError, VersionEntry, VersionMarker, VersionQuery, VersionRow,
    Versioning,
};
use serde::{Deserialize, Serialize};

use super::adopt::{Wanted, id_at, version_hash};
use super::copy::Options;
use super::{Importer, Scans, not_importing};
use crate::check::Comparison;
use crate::job::{Job, State};
use crate::pass::{Key, Keys};
use crate::remote::Result;
use crate::table::PAGE;
use crate::{TransferError, Transfers, decode, encode, names};

const SECOND_MICROS: u64 = 1_000_000;
const LATE_VERSIONS: u64 = 1000;
const ATTEMPTS: usize = 32;
const UNKNOWN_VERSIONS: &str = "it is hidden, and its older versions are unknown; it has changed since the scan, or its metadata is damaged. Run `kodiak import scan` again";
const NOT_IMPORTED: &str = "the import has finished, and this key or some of its versions are not here. Unless a \
                            client has replaced or deleted them, import the source again with `start --to`";

#[derive(Deserialize)]
#[non_exhaustive]
pub struct Unlisted {
    pub key: String,
    /// Any part of its versions. `None` if its metadata is damaged.
    pub versions: Option<Vec<UnlistedVersion>>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedVersion {
    pub id: String,
    /// Microseconds since 1970.
    modified: u64,
    pub is_marker: bool,
}

impl UnlistedVersion {
    fn was_copied_to(&self, local: &VersionRow) -> bool {
        if local.row.extra(ORIGIN) != Some(IMPORT) || local.row.extra(STUB).is_some() {
            return false;
        }
        if self.id != "null" {
            return local.id.is_some_and(|id| id == id_at(id.0.micros(), &self.id));
        }
        // An overwrite keeps the id `null`, so only its time identifies it. A copy can have whole seconds.
        (local.null || local.id.is_none())
            && original_time(&local.row).seconds() >= self.modified / SECOND_MICROS
    }
}

fn source_id(listed: &Listed) -> &str {
    listed.version.as_deref().unwrap_or("null")
}

/// Newest first. Of two `null` versions, the newer has replaced the other.
fn merge(known: &[UnlistedVersion], found: &[UnlistedVersion]) -> Vec<UnlistedVersion> {
    let mut versions = [known, found].concat();
    versions.sort_by_key(|version| Reverse(version.modified));
    let mut ids = BTreeSet::new();
    versions.retain(|version| ids.insert(version.id.clone()));
    versions
}

impl Transfers {
    /// Gives the key stubs, which the copy fills and without whose content the import cannot finish.
    /// Returns why the key is incomplete, if it is.
    pub async fn import_unlisted(&self, bucket: &Arc<Directory>, found: Unlisted) -> Result<Option<String>> {
        let importer = Importer::for_scan(&self.store, bucket).await?;
        let key = found.key.as_str();
        Box::pin(importer.record(&found)).await?;
        let mut versions = importer.wanted(key, Vec::new()).await?;
        let is_known = importer.matches_scans(key, &versions).await?;

        // The work of one request must not grow with the key's history.
        let ids: BTreeSet<&str> =
            found.versions.iter().flatten().map(|version| version.id.as_str()).collect();
        versions.retain(|it| it.listed.is_latest || ids.contains(source_id(&it.listed)));
        Box::pin(importer.add_stubs(key, &versions)).await?;

        // A claim stops every addition, also of the versions that were unknown when a client deleted the key.
        for older in &versions[..versions.len().saturating_sub(1)] {
            if importer.local(older).await?.is_none() {
                return Ok(Some(format!(
                    "A client has deleted this key or one of its versions here, so the source's version {} is not \
                     imported. Download it if you need it.",
                    source_id(&older.listed)
                )));
            }
        }
        Ok((!is_known).then(|| UNKNOWN_VERSIONS.to_owned()))
    }

    /// Fails unless a finished import has copied the key. To add it now could undo a client's delete.
    pub async fn require_unlisted(&self, bucket: &Directory, found: Unlisted) -> Result<()> {
        let versions = found.versions.ok_or_else(|| TransferError::Rejected(UNKNOWN_VERSIONS.into()))?;
        if !self.has_copies(bucket, &found.key, versions).await? {
            Box::pin(self.revoke_scans(bucket)).await?;
            return Err(TransferError::Rejected(NOT_IMPORTED.into()));
        }
        Ok(())
    }

    async fn has_copies(
        &self,
        bucket: &Directory,
        key: &str,
        mut missing: Vec<UnlistedVersion>,
    ) -> Result<bool> {
        let mut query = VersionQuery { prefix: key.to_owned(), limit: PAGE, ..VersionQuery::default() };
        loop {
            let page = self.store.list_own_versions(names(bucket), Versioning::of(bucket), &query).await?;
            for entry in page.entries {
                let VersionEntry::Version(local) = entry else { continue };
                if local.row.name != key {
                    return Ok(missing.is_empty());
                }
                missing.retain(|version| !version.was_copied_to(&local));
                query.marker =
                    Some((local.row.name, local.id.map_or(VersionMarker::Null, VersionMarker::Id)));
            }
            if missing.is_empty() || !page.truncated {
                return Ok(missing.is_empty());
            }
        }
    }
}

impl Importer {
    pub(super) async fn for_scan(store: &Arc<Store>, bucket: &Arc<Directory>) -> Result<Importer> {
        let importer = Importer::of(store, bucket)?.ok_or_else(|| not_importing(bucket))?;
        let begin = |state: &mut State| {
            state.scans.get_or_insert_with(Scans::default);
            // A verification that has begun could end the import without the new keys.
            if !state.is_verified() {
                state.verification = None;
            }
        };
        let state = Job::of(store, bucket, &importer.import.job).update(begin).await?;
        if state.is_finished || state.is_verified() {
            return Err(not_importing(bucket).into());
        }
        if !importer.has_scans().await? {
            importer.import.job.queue().create(store).await?;
        }
        Ok(importer)
    }

    /// Scans on several of MinIO's hosts can add to one key at the same time.
    async fn record(&self, found: &Unlisted) -> Result<()> {
        let queue = self.import.job.queue();
        for _ in 0..ATTEMPTS {
            let (known, unchanged) = self.recorded(&found.key).await?;
            let merged =
                found.versions.as_ref().map(|found| merge(known.as_deref().unwrap_or_default(), found));
            if known.is_some() && (merged.is_none() || merged == known) {
                return Ok(());
            }
            let content = encode(&merged)?.into();
            match queue.put(&self.store, &found.key, NewObject::reserved(), content, unchanged).await {
                Err(StoreError::PreconditionFailed) => {}
                written => return Ok(written?),
            }
        }
        Err(StoreError::lost_race().into())
    }

    /// Also returns the condition that the record has not changed.
    async fn recorded(&self, key: &str) -> Result<(Option<Vec<UnlistedVersion>>, Precondition)> {
        let queue = self.import.job.queue();
        let Some(object) = optional(self.store.open(&queue.path(key), queue.policy).await)? else {
            return Ok((None, Precondition::Absent));
        };
        let content = kodiak_store::large::whole(&object).await?;
        Ok((decode(&content)?, Precondition::Is(object.record().timestamp)))
    }

    /// Whether `wanted` is the key's whole history, as far as the scans and the source can tell.
    async fn matches_scans(&self, key: &str, wanted: &[Wanted]) -> Result<bool> {
        if !self.import.has_versions {
            return Ok(true);
        }
        // A HEAD shows one version, so several that no scan has added come from a listing.
        let is_listed = wanted.len() > 1 && wanted.iter().all(|it| it.listed.null_id.is_none());
        let (Some(scanned), _) = self.recorded(key).await? else { return Ok(is_listed) };
        let scanned: BTreeSet<&str> = scanned.iter().map(|version| version.id.as_str()).collect();
        let wanted: BTreeSet<&str> = wanted.iter().map(|it| source_id(&it.listed)).collect();
        Ok(if is_listed { scanned.is_subset(&wanted) } else { scanned == wanted })
    }

    /// A hidden key that has changed since its scan shows too few versions, although none was deleted.
    pub(super) async fn require_current_scan(&self, key: &str, wanted: &[Wanted]) -> Result<()> {
        if self.has_scans().await?
            && self.recorded(key).await?.0.is_some()
            && !self.matches_scans(key, wanted).await?
        {
            return Err(TransferError::Rejected(UNKNOWN_VERSIONS.into()));
        }
        Ok(())
    }

    /// Like [`Importer::verify`], but also fails if the key can have versions that the import does not know.
    pub(super) async fn verify_unlisted(
        &self,
        key: &Key,
        options: &Options,
        comparison: &Comparison,
    ) -> Result<()> {
        Box::pin(self.verify(key, options, comparison)).await?;
        let wanted = self.wanted(&key.name, Vec::new()).await?;
        self.count_unlisted(&wanted, comparison).await?;
        if !self.matches_scans(&key.name, &wanted).await? {
            return Err(TransferError::Rejected(UNKNOWN_VERSIONS.into()));
        }
        Ok(())
    }

    pub(super) async fn copy_unlisted(
        &self,
        key: &Key,
        options: &Options,
        comparison: &Comparison,
    ) -> Result<()> {
        comparison.reset();
        Box::pin(self.copy(key, options)).await?;
        self.count_unlisted(&self.wanted(&key.name, Vec::new()).await?, comparison).await
    }

    /// Adds a copied key to the totals, and notes the older versions that a client's delete has kept out.
    async fn count_unlisted(&self, wanted: &[Wanted], comparison: &Comparison) -> Result<()> {
        for version in wanted {
            match self.local(version).await? {
                Some(held) => comparison.count_unlisted(held.size),
                None if version.listed.is_latest => {}
                None => comparison.leave_out(source_id(&version.listed)),
            }
        }
        Ok(())
    }

    /// A hidden version is numbered differently while it is current. It must keep that id after a write at the
    /// source, or it would be imported twice.
    pub(super) async fn keep_stored_ids(&self, key: &str, wanted: &mut [Wanted]) -> Result<()> {
        let state = self.store.own_key(&self.path(key), self.bucket.policy).await?;
        let mut stored = BTreeSet::new();
        loop {
            let (ids, has_more) = self.store.ids_after(&state, stored.last().copied()).await?;
            stored.extend(ids);
            if !has_more {
                break;
            }
        }
        let numbered: BTreeSet<VersionId> = wanted.iter().map(|it| it.id).collect();
        let others: BTreeMap<_, _> =
            stored.difference(&numbered).map(|id| (version_hash(*id), *id)).collect();

        let mut last = 0;
        for Wanted { id, listed } in wanted {
            if !stored.contains(&*id) {
                let version = source_id(listed);
                // A later scan can find versions that were written just before the current one.
                let step = if listed.is_latest { LATE_VERSIONS } else { 1 };
                let new = id_at(if id.0.micros() > last { id.0.micros() } else { last + step }, version);
                // A current `null` version can be the replacement of the stored one.
                let old = others.get(&version_hash(new)).filter(|_| !listed.is_latest || version != "null");
                *id = old.copied().unwrap_or(new);
            }
            last = id.0.micros();
        }
        Ok(())
    }

    pub(super) async fn has_scans(&self) -> std::result::Result<bool, StoreError> {
        let path = self.import.job.queue().path("any");
        Ok(self.store.find_bucket(path.account(), path.container()).await?.is_some())
    }

    pub(super) async fn unlisted_keys(&self, after: Option<String>) -> Result<Keys> {
        if !self.has_scans().await? {
            return Ok(stream::empty().boxed());
        }
        let pages = stream::try_unfold((self.clone(), after), |(importer, after)| async move {
            let rows = importer.import.job.queue().rows(&importer.store, after, PAGE).await?;
            let Some(last) = rows.last().map(|row| row.name.clone()) else { return Result::Ok(None) };
            let names = rows.into_iter().map(|row| row.name);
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
        let (Some(mut scanned), _) = self.recorded(key).await? else { return Ok(shown) };
        match shown.first() {
            Some(current) => scanned.retain(|version| version.id != source_id(current)),
            // Only a delete marker explains a key without a current version.
            None if scanned.first().is_some_and(|newest| newest.is_marker) => {}
            None => return Ok(shown),
        }

        // No id may change when another drive adds a version, so each follows from the version's own time. It is a
        // second earlier, because the current version's id comes from a time in whole seconds.
        let mut micros = shown.first().map_or(u64::MAX, |current| current.modified).min(self.import.started);
        let source_lead = (self.import.source_time + SECOND_MICROS).saturating_sub(self.import.started);
        for version in scanned {
            micros =
                micros.saturating_sub(1).min(version.modified.saturating_sub(SECOND_MICROS + source_lead));
            let is_latest = shown.is_empty();
            shown.push(Listed {
                key: key.to_owned(),
                null_id: Some(id_at(micros, &version.id).to_string()),
                version: Some(version.id),
                is_marker: version.is_marker,
                is_latest,
                modified: version.modified / SECOND_MICROS * SECOND_MICROS,
                ..Listed::default()
            });
        }
        Ok(shown)
    }
}
