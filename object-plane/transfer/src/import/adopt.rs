//! Gives a key the source's records, without undoing anything that a client has done.
//!
//! The current version is stored last, so a key with a current version has all its records. Before a client removes
//! any of them, the key is *claimed*, and the import adds nothing to it from then on. Each addition reads the key, checks
//! the claim, and commits by compare-and-set, so it either sees the claim or conflicts with the removal.

use bytes::Bytes;
use kodiak_storage_api::{ObjectRecord, Timestamp, VersionId};
use kodiak_store::store::transfer::{
    CHECKED, Check, Description, ENCRYPTED, EXACT_TIME, FINGERPRINT, IMPORT, Incoming, Listed,
    may_be_imported, optional, set,
};
use kodiak_store::store::{DELETE_MARKER, NewObject, Precondition, Staged, StoreError};

use super::stub::make_stub;
use super::{Import, Importer};
use crate::job::{COVERAGE, EVERYTHING};
use crate::remote::Result;
use crate::{TransferError, names};

const MAX_VERSIONS: usize = 100_000;
const MAX_KEY: usize = 1024;

type Stored<T> = std::result::Result<T, StoreError>;

/// A version at the source and its id here.
pub(super) struct Wanted {
    pub(super) id: VersionId,
    pub(super) listed: Listed,
}

/// The id ends with a hash of the source's id for the version.
pub(super) fn id_at(micros: u64, version: &str) -> VersionId {
    let [a, b, c, d, ..] = *blake3::hash(version.as_bytes()).as_bytes();
    VersionId(Timestamp::from_micros(micros, u32::from_be_bytes([a, b, c, d])))
}

pub(super) fn version_hash(id: VersionId) -> [u8; 4] {
    let [.., a, b, c, d] = id.0.to_bytes();
    [a, b, c, d]
}

/// Numbers versions, which come newest first, the same way on every node. Returns them in the order to store them.
fn number(versions: Vec<Listed>, started: u64) -> Vec<Wanted> {
    let own_id = |listed: &Listed| {
        let version = listed.null_id.as_deref().or(listed.version.as_deref())?;
        version.parse::<VersionId>().ok().filter(|id| id.to_string() == version)
    };
    let mut limits = vec![started; versions.len()];
    // Kodiak lists times rounded up, which must not move its `null` version past the next id.
    for index in 1..versions.len() {
        if let Some(next) = own_id(&versions[index - 1]) {
            limits[index] = started.min(next.0.micros().saturating_sub(1));
        }
    }
    let mut last = Timestamp::ZERO;
    let assign = |(listed, limit): (Listed, u64)| {
        let version = listed.version.as_deref().unwrap_or("");
        let own = own_id(&listed);
        // No id is later than the start, so a source's fast clock cannot put its versions above a client's.
        let micros = listed.modified.min(limit);
        last = match own.filter(|id| id.0.micros() <= started) {
            Some(id) => id.0,
            None if limit < started && micros <= last.micros() => last.just_after(),
            None => id_at(micros.max(last.micros() + 1), version).0,
        };
        Wanted { id: VersionId(last), listed }
    };
    let mut wanted: Vec<Wanted> = versions.into_iter().zip(limits).rev().map(assign).collect();
    wanted.sort_by_key(|wanted| wanted.listed.is_latest);
    wanted
}

impl Wanted {
    /// What a listing tells.
    fn outline(&self) -> Description {
        let Listed { size, etag, modified, is_marker, .. } = &self.listed;
        let content_type = if *is_marker { DELETE_MARKER } else { "binary/octet-stream" }.into();
        Description {
            size: *size,
            etag: etag.clone(),
            content_type,
            modified: *modified,
            ..Description::default()
        }
    }
}

impl Importer {
    pub(crate) async fn adopt(&self, key: &str) -> Result<()> {
        let head = self.store.newest(&self.path(key), self.bucket.policy, false).await?;
        if !may_be_imported(head.as_ref()) || self.is_claimed(key).await? {
            return Ok(());
        }
        if self.import.has_versions {
            return self.add_stubs(key, &self.wanted(key, Vec::new()).await?).await;
        }
        let Some((listed, description)) = self.current(key).await? else { return Ok(()) };
        for wanted in self.wanted(key, vec![listed]).await? {
            self.store_version(&wanted, description.clone(), None).await?;
        }
        Ok(())
    }

    /// The source's object in a bucket without versions. One that needs a customer's key has no description.
    async fn current(&self, key: &str) -> Result<Option<(Listed, Option<Description>)>> {
        let description = match self.source()?.describe(key, None).await {
            Err(TransferError::CustomerKey) => {
                let query = crate::RemoteQuery { prefix: key.into(), limit: 1, ..Default::default() };
                let listed =
                    self.source()?.list(&query).await?.objects.into_iter().find(|listed| listed.key == key);
                return Ok(Some((listed.ok_or(TransferError::CustomerKey)?, None)));
            }
            description => description?,
        };
        Ok(description.map(|found| {
            let (size, etag, modified) = (found.size, found.etag.clone(), found.modified);
            (
                Listed { key: key.into(), is_latest: true, size, etag, modified, ..Listed::default() },
                Some(found),
            )
        }))
    }

    /// The source's versions of a key. It asks the source unless they are `listed`.
    pub(super) async fn wanted(&self, key: &str, mut listed: Vec<Listed>) -> Result<Vec<Wanted>> {
        let mut has_scanned = false;
        if listed.is_empty() && self.import.has_versions {
            listed = self.source()?.versions_of(key, MAX_VERSIONS + 1).await?;
            let shown = listed.len();
            listed = Box::pin(self.with_unlisted(key, listed)).await?;
            has_scanned = listed.len() > shown;
        } else if listed.is_empty() {
            listed.extend(self.current(key).await?.map(|(listed, _)| listed));
        }
        if listed.len() > MAX_VERSIONS {
            return Err(TransferError::Rejected(format!("the key has more than {MAX_VERSIONS} versions")));
        }
        if !listed.is_empty() && (key.is_empty() || key.len() > MAX_KEY || key.contains('\0')) {
            return Err(TransferError::Rejected(format!("a key must have 1 to {MAX_KEY} bytes and no NUL")));
        }
        let mut wanted = number(listed, self.import.started);
        if has_scanned {
            Box::pin(self.keep_stored_ids(key, &mut wanted)).await?;
        }
        Ok(wanted)
    }

    pub(super) async fn add_stubs(&self, key: &str, versions: &[Wanted]) -> Result<()> {
        for wanted in versions {
            if self.local(wanted).await?.is_some() {
                continue;
            }
            let description = match wanted.listed.is_marker {
                true => None,
                false => match self.source()?.describe(key, wanted.listed.version.as_deref()).await {
                    Err(TransferError::CustomerKey) => None,
                    description => Some(description?.ok_or_else(vanished)?),
                },
            };
            self.store_version(wanted, description, None).await?;
        }
        Ok(self.claim_if_hidden(versions).await?)
    }

    /// Spares the readers of a key without a current version from asking the source again.
    pub(super) async fn claim_if_hidden(&self, versions: &[Wanted]) -> Stored<()> {
        match versions.last() {
            Some(Wanted { listed, .. }) if listed.is_marker || !listed.is_latest => {
                // The id comes from a scan, and the scan of another drive can still add versions.
                if listed.null_id.is_some() && self.has_scans().await? {
                    return Ok(());
                }
                self.claim(&listed.key).await
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn claim(&self, key: &str) -> Stored<()> {
        self.import
            .job
            .keys()
            .put(&self.store, key, NewObject::reserved(), Bytes::new(), Precondition::None)
            .await
    }

    /// Whether a key may get a record that it lacks. `was_written` says whether it has ever had one.
    async fn may_add(&self, key: &str, was_written: bool) -> Stored<bool> {
        if was_written && self.is_finished().await? {
            return Ok(false);
        }
        Ok(!self.is_claimed(key).await?)
    }

    /// Once the import has ended, every key counts as claimed.
    pub(crate) async fn is_claimed(&self, key: &str) -> Stored<bool> {
        if self.import.job.keys().get(&self.store, key).await?.is_some() {
            return Ok(true);
        }
        let (account, name) = names(&self.bucket);
        let bucket = self.store.container_record(account, name).await?;
        Ok(self.store.setting::<Import>(&bucket)?.is_none_or(|import| import.job != self.import.job))
    }

    /// Nodes see the setting's removal at different times, and the first then delete without a claim. The job's record
    /// changes before that, for all at once.
    pub(crate) async fn is_finished(&self) -> Stored<bool> {
        let job = &self.import.job;
        let record = job.jobs().get(&self.store, &job.record(&self.bucket.name)).await?;
        Ok(record.is_some_and(|record| record.header(COVERAGE) == Some(EVERYTHING)))
    }

    /// The record in a version's place. Without versioning it can be a client's.
    pub(super) async fn local(&self, wanted: &Wanted) -> Stored<Option<ObjectRecord>> {
        let (path, policy) = (self.path(&wanted.listed.key), self.bucket.policy);
        if self.import.has_versions {
            let key = self.store.own_key(&path, policy).await?;
            return optional(self.store.own_record(&key, wanted.id).await);
        }
        Ok(self.store.newest(&path, policy, false).await?.and_then(|stored| stored.version.live().cloned()))
    }

    /// Stores a delete marker, a version with its content, or else a stub.
    pub(super) async fn store_version(
        &self,
        wanted: &Wanted,
        description: Option<Description>,
        content: Option<(Staged, Check)>,
    ) -> Result<()> {
        if self.import.has_versions && description.as_ref().is_some_and(Description::is_marker) {
            return Err(TransferError::Rejected("the content type is reserved for delete markers".into()));
        }
        let (id, listed) = (wanted.id, wanted.listed.clone());
        let fingerprint = description.as_ref().map(Description::fingerprint);
        let description = Description {
            listed_modified: Some(listed.modified),
            ..description.unwrap_or_else(|| wanted.outline())
        };
        let (staged, check) = content.unzip();
        let is_complete = staged.is_some() || listed.is_marker;
        let mut incoming = Incoming::new(&description, IMPORT, id.0, staged);
        incoming.record.headers.extend(fingerprint.map(|fingerprint| (FINGERPRINT.into(), fingerprint)));
        incoming.record.headers.extend(check.map(|check| (CHECKED.into(), check.name().into())));
        set(&mut incoming.record.listing, EXACT_TIME, true);
        if !is_complete {
            incoming
                .record
                .headers
                .extend(description.is_encrypted.then(|| (ENCRYPTED.into(), "true".into())));
            make_stub(&mut incoming.record, listed.version.as_deref());
        }
        let importer = self.clone();
        let commit = self.store.finish_even_if_dropped(async move {
            let (path, policy) = (importer.path(&listed.key), importer.bucket.policy);
            let may_add = |was_written| importer.may_add(&listed.key, was_written);
            match importer.import.has_versions {
                true => {
                    Box::pin(importer.store.add_imported((&path, policy), &listed, incoming, may_add)).await
                }
                false => importer.store.add_imported_object((&path, policy), incoming, may_add).await,
            }
        });
        Ok(commit.await?)
    }
}

pub(super) fn vanished() -> TransferError {
    TransferError::Unavailable("the source lists a version that it does not serve".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(versions: &[(&str, u64)]) -> Vec<VersionId> {
        let listed = |(id, modified): &(&str, u64)| Listed {
            version: Some((*id).into()),
            modified: *modified,
            ..Listed::default()
        };
        number(versions.iter().map(listed).collect(), 9_000_000).iter().map(|wanted| wanted.id).collect()
    }

    #[test]
    fn ids_follow_the_sources_order_whatever_its_clock_says() {
        let ids = ids(&[("future", u64::MAX), ("back", 1000), ("tie", 5000), ("null", 5000), ("epoch", 0)]);
        assert_eq!(ids.iter().map(|id| id.0.micros()).collect::<Vec<_>>(), [1, 5000, 5001, 5002, 9_000_000]);
    }

    #[test]
    fn only_ids_of_kodiaks_form_are_kept() {
        let id = VersionId(Timestamp::from_micros(7_000_123, 3));
        let found = ids(&[(&id.to_string(), 7_000_000), ("2", 5000)]);
        assert_eq!((found[0].0.micros(), found[1]), (5000, id));
        assert_eq!(ids(&[(&id.to_string(), 8_000_000), ("null", 8_000_000)])[1], id);
    }
}
