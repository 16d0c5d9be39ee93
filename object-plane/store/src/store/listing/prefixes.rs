//! Finds the common prefixes whose names are all deleted. Even a prefix that every replica reports can be one,
//! because each replica may have missed a different deletion.

use std::collections::{HashMap, HashSet};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Entry, ListQuery, NodeError, Page};

use super::{Part, Store, go_on_after, merge};

/// Common prefixes of one page that are checked concurrently.
const PREFIX_CHECKS: usize = 16;

/// Entries that are merged at a time under a prefix whose replicas disagree.
const DISPUTED_PAGE: usize = 256;

/// Replaces the first entry of each common prefix by that prefix. Returns the prefixes whose first name is the same
/// in all pages: those are not empty.
pub(super) fn roll_up(pages: &mut [Page], query: &ListQuery) -> HashSet<String> {
    let mut confirmed = HashSet::new();
    let Some(delimiter) = query.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty()) else {
        return confirmed;
    };
    let replicas = pages.len();
    let mut votes: HashMap<String, usize> = HashMap::new();
    for entry in pages.iter_mut().flat_map(|page| &mut page.entries) {
        if let Entry::Row(row) = entry
            && !row.deleted
            && let Some(at) = row.name.strip_prefix(&query.prefix).and_then(|rest| rest.find(delimiter))
        {
            let prefix = row.name[..query.prefix.len() + at + delimiter.len()].to_owned();
            let count = votes.entry(std::mem::take(&mut row.name)).or_default();
            *count += 1;
            if *count == replicas {
                confirmed.insert(prefix.clone());
            }
            *entry = Entry::Prefix(prefix);
        }
    }
    confirmed
}

impl Store {
    /// Drops the empty prefixes. Each prefix that is not `confirmed` costs a quorum read.
    pub(super) fn without_empty_prefixes<'a>(
        &'a self,
        parts: &'a [Part],
        query: &'a ListQuery,
        mut entries: Vec<Entry>,
        confirmed: HashSet<String>,
    ) -> BoxFuture<'a, Result<Vec<Entry>, NodeError>> {
        Box::pin(async move {
            let disputed =
                |entry: &Entry| matches!(entry, Entry::Prefix(prefix) if !confirmed.contains(prefix));
            let prefixes: Vec<String> =
                entries.iter().filter(|entry| disputed(entry)).map(|entry| entry.name().to_owned()).collect();
            let checks = stream::iter(prefixes).map(|prefix| self.has_names(parts, query, prefix));
            let found: Vec<bool> = checks.buffered(PREFIX_CHECKS).try_collect().await?;
            let mut found = found.into_iter();
            entries.retain(|entry| !disputed(entry) || found.next() == Some(true));
            Ok(entries)
        })
    }

    /// Whether a name within the query's bounds begins with `prefix`.
    async fn has_names(&self, parts: &[Part], query: &ListQuery, prefix: String) -> Result<bool, NodeError> {
        let mut query = ListQuery { prefix, delimiter: None, limit: 1, tombstones: false, ..query.clone() };
        let pages = self.replica_pages(parts, &query).await?;
        let firsts: Vec<&str> = pages.iter().filter_map(|page| Some(page.entries.first()?.name())).collect();
        let (Some(&lowest), Some(&highest)) = (firsts.iter().min(), firsts.iter().max()) else {
            return Ok(false);
        };
        if lowest == highest && firsts.len() == pages.len() {
            return Ok(true);
        }
        // Skip the tombstones before the first candidate: there can be millions.
        if query.reverse {
            query.names.to = Some(format!("{highest}\0"));
        } else {
            lowest.clone_into(&mut query.names.from);
        }
        (query.limit, query.tombstones) = (DISPUTED_PAGE, true);
        loop {
            let (merged, more) = merge(self.replica_pages(parts, &query).await?, query.reverse);
            let found = merged.iter().any(|entry| matches!(entry, Entry::Row(row) if !row.deleted));
            match merged.last() {
                Some(last) if more && !found => go_on_after(&mut query, last),
                _ => return Ok(found),
            }
        }
    }
}
