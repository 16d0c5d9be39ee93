//! The space of each bucket, from the totals in account listings.
//!
//! A bucket has up to four entries there: its own, and those of its versions, its uploads and their parts. A current
//! version counts as an object in the first, but its bytes are in the second, together with the old versions. The
//! replicas of a versioned bucket's listing keep totals of the current versions, which tell the two apart.

use std::collections::VecDeque;

use futures_util::future::{join_all, try_join, try_join_all};
use kodiak_storage_api::{Entry, ListQuery, Note, NoteReply, PolicyIndex, Replica, Row};
use serde::{Deserialize, Serialize};

use super::shards::Part;
use super::versions::versions_container;
use super::{PARTS, Store, StoreError, UPLOADS, quorum};
use crate::boxed;

const PAGE: usize = 1000;
/// Buckets, or shards of one bucket, whose current versions are read at once.
const AT_ONCE: usize = 16;

/// What a bucket or several buckets hold.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Space {
    /// Current objects.
    pub objects: u64,
    /// Bytes of the current objects and the old versions.
    pub bytes: u64,
    /// Old versions and delete markers. `None` if the replicas of a bucket's listing could not tell.
    pub old_versions: Option<u64>,
    /// The part of `bytes` that is in those.
    pub old_version_bytes: Option<u64>,
    /// Unfinished multipart uploads.
    pub uploads: u64,
    /// Bytes of their parts, which `bytes` does not include.
    pub upload_bytes: u64,
    /// `bytes` and `upload_bytes` with their replicas or parity.
    pub disk_bytes: u64,
}

impl Space {
    pub(crate) const EMPTY: Space = Space {
        objects: 0,
        bytes: 0,
        old_versions: Some(0),
        old_version_bytes: Some(0),
        uploads: 0,
        upload_bytes: 0,
        disk_bytes: 0,
    };

    pub(crate) fn plus(self, other: Space) -> Space {
        let sum = |one: Option<u64>, other: Option<u64>| Some(one? + other?);
        Space {
            objects: self.objects + other.objects,
            bytes: self.bytes + other.bytes,
            old_versions: sum(self.old_versions, other.old_versions),
            old_version_bytes: sum(self.old_version_bytes, other.old_version_bytes),
            uploads: self.uploads + other.uploads,
            upload_bytes: self.upload_bytes + other.upload_bytes,
            disk_bytes: self.disk_bytes + other.disk_bytes,
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Sum {
    count: u64,
    bytes: u64,
}

/// The totals of one bucket's containers.
pub(crate) struct BucketTotals {
    pub(crate) name: String,
    policy: PolicyIndex,
    own: Sum,
    versions: Sum,
    /// The part of `versions` that is current, if that is known.
    current: Option<Sum>,
    uploads: Sum,
    parts: Sum,
}

/// Reads the entries of one account listing that begin with a prefix.
struct Cursor {
    account: String,
    /// `None` after the last page.
    query: Option<ListQuery>,
    /// Their names are without the prefix.
    rows: VecDeque<Row>,
}

impl Cursor {
    async fn fill(&mut self, store: &Store) -> Result<(), StoreError> {
        while self.rows.is_empty()
            && let Some(query) = self.query.take()
        {
            let page = match query.prefix.is_empty() {
                true => store.list_containers(&self.account, query.clone()).await,
                false => store.list_all_containers(&self.account, query.clone()).await,
            };
            let page = match page {
                Err(StoreError::NoAccount | StoreError::NoContainer) => break,
                page => page?,
            };

            let marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                let Entry::Row(mut row) = entry else { continue };
                row.name.drain(..query.prefix.len());
                self.rows.push_back(row);
            }
            self.query = (page.truncated && marker.is_some()).then_some(ListQuery { marker, ..query });
        }
        Ok(())
    }

    fn next_name(&self) -> Option<&String> {
        self.rows.front().map(|row| &row.name)
    }
}

/// An account's buckets in the order of their names. It holds one page of each listing.
pub(crate) struct Buckets<'a> {
    store: &'a Store,
    account: &'a str,
    only: Option<&'a str>,
    cursors: [Cursor; 4],
    ready: VecDeque<BucketTotals>,
}

impl Buckets<'_> {
    pub(crate) async fn next(&mut self) -> Result<Option<BucketTotals>, StoreError> {
        if self.ready.is_empty() {
            while self.ready.len() < AT_ONCE
                && let Some(bucket) = self.next_listed().await?
            {
                self.ready.push_back(bucket);
            }

            let versioned = self.ready.iter_mut().filter(|bucket| bucket.current.is_none());
            join_all(versioned.map(|bucket| self.store.read_current_versions(self.account, bucket))).await;
        }
        Ok(self.ready.pop_front())
    }

    /// What the account's listings tell of the next bucket.
    async fn next_listed(&mut self) -> Result<Option<BucketTotals>, StoreError> {
        loop {
            for cursor in &mut self.cursors {
                cursor.fill(self.store).await?;
            }
            let Some(name) = self.cursors.iter().filter_map(Cursor::next_name).min().cloned() else {
                return Ok(None);
            };
            let take =
                |cursor: &mut Cursor| (cursor.next_name() == Some(&name)).then(|| cursor.rows.pop_front())?;
            let rows = self.cursors.each_mut().map(take);

            // What a deleted bucket has left behind still takes space.
            let exists = rows[0].is_some() || rows.iter().flatten().any(|row| row.objects > 0);
            if !exists || self.only.is_some_and(|only| only != name) {
                continue;
            }

            let policy = rows.iter().flatten().next().and_then(|row| row.extra("policy")?.parse().ok());
            let policy = PolicyIndex(policy.unwrap_or(0));
            let sum = |row: Row| Sum { count: row.objects, bytes: row.bytes };
            let [own, versions, uploads, parts] = rows.map(|row| row.map(sum).unwrap_or_default());
            let current = (own.count == 0 || versions.count == 0).then(Sum::default);
            return Ok(Some(BucketTotals { name, policy, own, versions, current, uploads, parts }));
        }
    }
}

impl Store {
    /// All buckets of an account, or the one named `only`. The totals lag a few seconds.
    pub(crate) fn bucket_totals<'a>(&'a self, account: &'a str, only: Option<&'a str>) -> Buckets<'a> {
        let cursor = |kind: &str, prefix: String| Cursor {
            account: format!("{kind}{account}"),
            query: Some(ListQuery { prefix, limit: PAGE, ..ListQuery::default() }),
            rows: VecDeque::new(),
        };
        let cursors = [
            cursor("", String::new()),
            cursor("", versions_container("")),
            cursor(UPLOADS, String::new()),
            cursor(PARTS, String::new()),
        ];
        Buckets { store: self, account, only, cursors, ready: VecDeque::new() }
    }

    /// A failure leaves only the old versions unknown, because the other figures come from the account.
    async fn read_current_versions(&self, account: &str, bucket: &mut BucketTotals) {
        let path = format!("{account}/{}", bucket.name);
        // The account's totals lag behind the current versions, so their difference would be too small during writes.
        let hidden = versions_container(&bucket.name);
        let current = self.by_newest_map(|| self.current_versions(&path));
        match try_join(current, self.container(account, &hidden)).await {
            Ok((current, versions)) => {
                bucket.current = current;
                bucket.versions = Sum { count: versions.stats.rows, bytes: versions.stats.bytes };
            }
            Err(error) => tracing::debug!(%error, path, "failed to read the totals of current versions"),
        }
    }

    #[boxed]
    async fn current_versions(&self, path: &str) -> Result<Option<Sum>, StoreError> {
        let mut total = Sum::default();
        for parts in self.all_parts(path).await?.chunks(AT_ONCE) {
            for sum in try_join_all(parts.iter().map(current_versions_in)).await? {
                let Some(sum) = sum else { return Ok(None) };
                total.count += sum.count;
                total.bytes += sum.bytes;
            }
        }
        Ok(Some(total))
    }

    pub(crate) fn space_of(&self, bucket: &BucketTotals) -> Result<Space, StoreError> {
        let BucketTotals { policy, own, versions, current, uploads, parts, .. } = *bucket;
        let map = self.map();
        // Every place has the same number of replicas or fragments.
        let pieces = map.block_replicas(policy, map.account("").place())?.len() as u64;
        let data_pieces = map.codec(policy)?.map_or(1, |codec| codec.code().data()) as u64;

        let bytes = own.bytes + versions.bytes;
        Ok(Space {
            objects: own.count,
            bytes,
            old_versions: current.map(|current| versions.count.saturating_sub(current.count)),
            old_version_bytes: current.map(|current| versions.bytes.saturating_sub(current.bytes)),
            uploads: uploads.count,
            upload_bytes: parts.bytes,
            disk_bytes: (bytes + parts.bytes).saturating_mul(pieces) / data_pieces,
        })
    }
}

/// Takes the fullest replica of a majority, as the other totals do. `None` if none of them can tell yet.
async fn current_versions_in(part: &Part) -> Result<Option<Sum>, StoreError> {
    let note = Note::CurrentVersions(part.key);
    let ask = |_, replica: Replica| {
        let note = note.clone();
        async move { replica.node.note(replica.device, note).await }
    };
    let replies = quorum::read(&part.replicas, ask).await?;

    let totals = replies.into_iter().filter_map(|(_, reply)| match reply {
        NoteReply::CurrentVersions { entries, count, bytes } => Some((entries, Sum { count, bytes })),
        _ => None,
    });
    Ok(totals.max_by_key(|(entries, sum)| (*entries, sum.count)).map(|(_, sum)| sum))
}
