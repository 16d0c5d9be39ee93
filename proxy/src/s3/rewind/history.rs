//! Reduces the versions of each key to the one that was current at the target time.

use kodiak_storage_api::Timestamp;

use super::Rewind;
use crate::s3::error::S3Error;
use crate::s3::object::metadata::row_modified;
use crate::store::{
    HID_NOTHING, LISTED_MODIFIED, StoreError, VersionEntry, VersionMarker, VersionQuery, VersionRow,
    Versioning, WhichVersion, restored_at, written_at,
};

const PAGE: usize = 1000;
/// The most versions of one key that are read in search of a Swift restore.
const MAX_EDITED: usize = 1000;

#[derive(Default)]
pub(super) struct History {
    pub(super) key: String,
    /// The last version or delete marker up to the target time, and when it was written.
    pub(super) then: Option<(Timestamp, VersionRow)>,
    /// The newest versions up to the target time whose records were edited, as a Swift restore does.
    pub(super) edited: Vec<VersionRow>,
    /// False if Swift has removed the object without a delete marker.
    pub(super) has_latest: bool,
    /// The oldest entry is a delete marker, so the version that it hid is gone.
    pub(super) starts_deleted: bool,
}

impl Rewind<'_> {
    /// The next keys after `marker`, and whether more follow. One key may span any number of pages.
    pub(super) async fn histories(
        &self,
        prefix: &str,
        marker: Option<String>,
    ) -> Result<(Vec<History>, bool), S3Error> {
        let marker = marker.map(|key| (key, VersionMarker::Name));
        let mut query =
            VersionQuery { prefix: prefix.into(), marker, limit: PAGE, ..VersionQuery::default() };
        let (mut complete, mut open) = (Vec::new(), None::<History>);
        while complete.is_empty() {
            let bucket = (self.call.account(), self.call.bucket());
            let page = self.front.store.list_versions(bucket, Versioning::Enabled, &query).await?;
            for entry in page.entries {
                let VersionEntry::Version(version) = entry else { continue };
                let key = &version.row.name;
                query.marker = Some((key.clone(), version.id.map_or(VersionMarker::Null, VersionMarker::Id)));
                complete.extend(open.take_if(|history| history.key != *key));
                let history = open.get_or_insert_with(|| History { key: key.clone(), ..History::default() });
                history.has_latest |= version.latest;
                history.starts_deleted = version.marker && version.row.extra(HID_NOTHING).is_none();
                let time = self.written(&version).await?;
                let is_edited = !version.marker && version.row.extra(LISTED_MODIFIED).is_some();
                if is_edited && self.includes(time) && history.edited.len() < MAX_EDITED {
                    history.edited.push(version.clone());
                }
                if self.includes(time) && history.then.as_ref().is_none_or(|(best, _)| time > *best) {
                    history.then = Some((time, version));
                }
            }
            if !page.truncated {
                complete.extend(open);
                return Ok((complete, false));
            }
        }
        Ok((complete, true))
    }

    /// The version that was written or restored last, up to the target time. A record notes only its last restore.
    pub(super) async fn current_then<'h>(
        &self,
        history: &'h History,
    ) -> Result<Option<&'h VersionRow>, S3Error> {
        let Some((written, newest)) = &history.then else { return Ok(None) };
        let (mut since, mut current) = (*written, newest);
        let path = self.call_for(&history.key).path();
        let policy = self.front.bucket_record(&self.call).await?.policy;
        for version in &history.edited {
            let Some(id) = version.id else { continue };
            let restored = match self.front.store.head_version(&path, policy, id).await {
                Err(StoreError::NoObject) => None,
                record => restored_at(&record?, id),
            };
            if let Some(time) = restored.filter(|time| *time > since && self.includes(*time)) {
                (since, current) = (time, version);
            }
        }
        Ok(Some(current))
    }

    /// `LastModified`, which for an imported version is earlier than its ID. A Swift POST advances it, which must not
    /// make an old object look new.
    async fn written(&self, version: &VersionRow) -> Result<Timestamp, S3Error> {
        let modified = row_modified(&version.row);
        let listed = version.id.map_or(modified, |id| id.0.min(modified));
        if !version.null || self.includes(listed) {
            return Ok(listed);
        }
        let (path, bucket) =
            (self.call_for(&version.row.name).path(), self.front.bucket_record(&self.call).await?);
        let which = version.id.map_or(WhichVersion::Null, WhichVersion::Id);
        match self.front.store.head_of(&path, bucket.policy, which).await {
            Err(StoreError::NoObject) => Ok(listed),
            record => Ok(written_at(&record?).min(listed)),
        }
    }
}
