//! Lists a bucket page by page and picks what may have expired or be due for a transition. [`super::expire`] and
//! [`super::transition`] decide from the current state.

use kodiak_storage_api::{Directory, Entry, ListQuery, VersionId};
use serde::{Deserialize, Serialize};

use super::rules::{Day, Lifecycle, Subject, is_due};
use super::schedule::Task;
use super::transition::{Age, Due};
use crate::s3::object::metadata::row_modified;
use crate::s3::storage_class::policy_of;
use crate::store::{
    MAX_RETAINED, Noncurrent, Store, StoreError, Stored, UPLOADS, VersionEntry, VersionMarker, VersionQuery,
    VersionRow, Versioning,
};

const PAGE: usize = 1000;
/// A page ends early once its transitions have this many bytes, so that other buckets get their turn.
const TRANSITION_BYTES: u64 = 1 << 30;

/// Where the scan of a bucket continues. It lists the versions under each of the rules' prefixes, then the uploads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    /// The number of listings that are complete.
    listing: usize,
    /// The last name that the current listing returned.
    name: Option<String>,
    /// The ID of the last version of that name, if it has one.
    version: Option<String>,
}

/// Something that may have expired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Candidate {
    Current {
        key: String,
    },
    Noncurrent {
        key: String,
        id: VersionId,
    },
    /// A current delete marker, which expires only after all other versions of its key.
    Marker {
        key: String,
        id: VersionId,
    },
    Upload {
        key: String,
        id: String,
    },
}

#[derive(Default)]
pub(super) struct Page {
    pub(super) listed: usize,
    pub(super) candidates: Vec<Candidate>,
    pub(super) transitions: Vec<Due>,
    /// `None` at the end of the scan.
    pub(super) next: Option<Position>,
}

/// The rules of a bucket at one moment.
pub(super) struct Scan<'a> {
    pub(super) task: Task,
    pub(super) lifecycle: &'a Lifecycle,
    pub(super) day: Day,
    /// Seconds since 1970.
    pub(super) now: u64,
}

impl Scan<'_> {
    pub(super) async fn page(
        &self,
        store: &Store,
        bucket: &Directory,
        at: &Position,
    ) -> Result<Page, StoreError> {
        let objects = self.lifecycle.prefixes(|rule| match self.task {
            Task::Expiry => rule.expiration.is_some() || rule.noncurrent.is_some(),
            Task::Transitions => rule.has_transitions(),
        });
        let uploads = self.lifecycle.prefixes(|rule| self.task == Task::Expiry && rule.abort_days.is_some());
        let mut page = match objects.iter().chain(&uploads).nth(at.listing) {
            Some(prefix) if at.listing < objects.len() => self.versions(store, bucket, prefix, at).await?,
            Some(prefix) => self.uploads(store, bucket, prefix, at).await?,
            None => Page::default(),
        };
        if page.next.is_none() && at.listing + 1 < objects.len() + uploads.len() {
            page.next = Some(Position { listing: at.listing + 1, ..Position::default() });
        }
        Ok(page)
    }

    async fn versions(
        &self,
        store: &Store,
        bucket: &Directory,
        prefix: &str,
        at: &Position,
    ) -> Result<Page, StoreError> {
        let names = bucket.name.split_once('/').ok_or(StoreError::NoContainer)?;
        let id = at.version.as_deref().and_then(|id| id.parse().ok());
        let marker = at.name.clone().map(|name| (name, id.map_or(VersionMarker::Null, VersionMarker::Id)));
        let query =
            VersionQuery { prefix: prefix.to_owned(), marker, limit: PAGE, ..VersionQuery::default() };
        let page = store.list_versions(names, Versioning::of(bucket), &query).await?;
        let versions = page.entries.into_iter().filter_map(|entry| match entry {
            VersionEntry::Version(version) => Some(version),
            VersionEntry::Prefix(_) => None,
        });
        let versions: Vec<VersionRow> = versions.collect();

        let mut found = Page::default();
        let mut bytes = 0;
        for of_key in versions.chunk_by(|a, b| a.row.name == b.row.name) {
            let continued = of_key.first().is_some_and(|first| Some(&first.row.name) == at.name.as_ref());
            match self.task {
                Task::Expiry => self.pick(of_key, continued, &mut found.candidates),
                Task::Transitions => {
                    bytes +=
                        self.pick_transitions((store, bucket), of_key, continued, &mut found.transitions);
                }
            }
            found.listed += of_key.len();
            if bytes >= TRANSITION_BYTES {
                break;
            }
        }

        let has_more = page.truncated || found.listed < versions.len();
        found.next = versions[..found.listed].last().filter(|_| has_more).map(|last| Position {
            listing: at.listing,
            name: Some(last.row.name.clone()),
            version: last.id.map(|id| id.to_string()),
        });
        Ok(found)
    }

    /// [`Scan::pick`] for transitions. Returns their bytes.
    fn pick_transitions(
        &self,
        (store, bucket): (&Store, &Directory),
        versions: &[VersionRow],
        continued: bool,
        transitions: &mut Vec<Due>,
    ) -> u64 {
        let policies = store.policies();
        let mut bytes = 0;
        let mut successor = None;
        let mut newer = if continued { MAX_RETAINED } else { 0 };
        for version in versions {
            let written = version.id.map_or_else(|| row_modified(&version.row), |id| id.0);
            let since = successor.replace(written).unwrap_or(written);
            let noncurrent = version.id.filter(|_| !version.latest);
            let age = match noncurrent {
                Some(_) => Age::Noncurrent(Noncurrent { since, newer }),
                None => Age::Current { written: row_modified(&version.row) },
            };
            newer += usize::from(noncurrent.is_some());

            let stored = Stored::of_row(&version.row);
            let subject = Subject { key: &version.row.name, size: Some(stored.size), tags: None };
            let classes = self.lifecycle.due_classes(subject, age, self.day, self.now);
            let differs =
                |class: &&str| policy_of(&policies, class) != Some(store.object_policy(bucket, stored));
            if !version.marker && classes.iter().any(differs) {
                transitions.push(Due { key: version.row.name.clone(), noncurrent });
                bytes += stored.size;
            }
        }
        bytes
    }

    /// Picks among the versions of one key, newest first. If the key is `continued` from the previous page, its newer
    /// versions are unknown, and the choice errs towards expiry.
    fn pick(&self, versions: &[VersionRow], continued: bool, candidates: &mut Vec<Candidate>) {
        let Scan { lifecycle, day, now, .. } = *self;
        let before = candidates.len();
        let mut successor = None;
        let mut newer = if continued { MAX_RETAINED } else { 0 };
        let mut marker = None;
        for version in versions {
            let key = &version.row.name;
            let subject = Subject { key, size: Some(version.row.bytes), tags: None };
            let written = version.id.map_or_else(|| row_modified(&version.row), |id| id.0);
            match version.id {
                Some(id) if !version.latest => {
                    let standing = Noncurrent { since: successor.unwrap_or(written), newer };
                    if is_due(lifecycle.noncurrent(subject, standing, day), now) {
                        candidates.push(Candidate::Noncurrent { key: key.clone(), id });
                    }
                    newer += 1;
                }
                Some(id) if version.marker => {
                    let due = is_due(lifecycle.marker(key, written, day), now);
                    marker = due.then(|| Candidate::Marker { key: key.clone(), id });
                }
                _ if is_due(lifecycle.current(subject, row_modified(&version.row), day), now) => {
                    candidates.push(Candidate::Current { key: key.clone() });
                }
                _ => {}
            }
            successor = Some(written);
        }
        if candidates.len() - before + 1 == versions.len() {
            candidates.extend(marker);
        }
    }

    async fn uploads(
        &self,
        store: &Store,
        bucket: &Directory,
        prefix: &str,
        at: &Position,
    ) -> Result<Page, StoreError> {
        let (account, name) = bucket.name.split_once('/').ok_or(StoreError::NoContainer)?;
        let query = ListQuery {
            prefix: prefix.to_owned(),
            marker: at.name.clone(),
            limit: PAGE,
            ..ListQuery::default()
        };
        let page = match store.list_objects(&format!("{UPLOADS}{account}"), name, query).await {
            // The bucket has never had a multipart upload.
            Err(StoreError::NoContainer) => return Ok(Page::default()),
            listed => listed?,
        };
        let candidates = page.entries.iter().filter_map(|entry| {
            let Entry::Row(row) = entry else { return None };
            let (key, id) = row.name.split_once('\0')?;
            let due = is_due(self.lifecycle.upload(key, row.timestamp, self.day), self.now);
            due.then(|| Candidate::Upload { key: key.to_owned(), id: id.to_owned() })
        });
        let last = page.entries.last().filter(|_| page.truncated);
        let next = last.map(|last| Position {
            listing: at.listing,
            name: Some(last.name().to_owned()),
            version: None,
        });
        Ok(Page { listed: page.entries.len(), candidates: candidates.collect(), next, ..Page::default() })
    }
}
