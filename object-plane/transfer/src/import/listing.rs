//! Listings of a bucket whose keys are partly still at the source.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Entry, ListQuery, Page, Row, Timestamp};
use kodiak_store::store::transfer::{EXACT_TIME, Listed};
use kodiak_store::store::{StoreError, VersionPage, VersionQuery, Versioning, go_on_after};

use super::Importer;
use crate::remote::Result;
use crate::table::PAGE;
use crate::{RemoteQuery, names};

const CONCURRENT_KEYS: usize = 16;

fn refuse_reverse(reverse: bool) -> Result<()> {
    let refusal =
        || StoreError::Refused("A bucket cannot be listed in reverse until its import is finished.".into());
    if reverse { Err(refusal().into()) } else { Ok(()) }
}

fn entry(listed: Listed) -> Entry {
    Entry::Row(Row {
        deleted: false,
        objects: 1,
        bytes: listed.size,
        etag: listed.etag,
        extra: vec![(EXACT_TIME.into(), "true".into())],
        // S3's listings have no content type.
        content_type: "application/octet-stream".into(),
        ..Row::tombstone(listed.key, Timestamp::from_micros(listed.modified, 0))
    })
}

fn by_name(entries: impl IntoIterator<Item = Entry>) -> BTreeMap<String, Entry> {
    entries.into_iter().map(|entry| (entry.name().to_owned(), entry)).collect()
}

impl Importer {
    /// The local listing is read last. It is then complete for every key whose claim was seen.
    pub(crate) async fn list(&self, query: &ListQuery) -> Result<Page> {
        refuse_reverse(query.reverse)?;
        let (mut merged, source_has_more) =
            if self.is_finished().await? { Default::default() } else { self.unclaimed(query).await? };
        let (account, bucket) = names(&self.bucket);
        let own = self.store.list_own_objects(account, bucket, query.clone()).await?;
        merged.append(&mut by_name(own.entries));
        let truncated = source_has_more || own.truncated || merged.len() > query.limit;
        Ok(Page { entries: merged.into_values().take(query.limit).collect(), truncated })
    }

    /// A full page of the source's entries without the claimed ones, and whether more may follow.
    fn unclaimed<'a>(
        &'a self,
        query: &'a ListQuery,
    ) -> BoxFuture<'a, Result<(BTreeMap<String, Entry>, bool)>> {
        Box::pin(async move {
            let ListQuery { prefix, delimiter, marker: after, limit, .. } = query.clone();
            let mut remote =
                RemoteQuery { prefix, delimiter, after, limit: limit.clamp(1, PAGE), ..Default::default() };
            let (mut found, mut claims) = (BTreeMap::new(), ListQuery { limit: PAGE, ..query.clone() });
            loop {
                let page = self.source()?.list(&remote).await?;
                let prefixes = page.prefixes.into_iter().map(Entry::Prefix);
                let mut entries = by_name(page.objects.into_iter().map(entry).chain(prefixes));
                let is_past_end =
                    query.end_marker.as_ref().is_some_and(|end| !entries.split_off(end).is_empty());
                self.remove_claimed(&mut entries, &mut claims).await?;
                found.append(&mut entries);
                (remote.token, remote.limit) = (page.next.filter(|_| !is_past_end), PAGE);
                if remote.token.is_none() || found.len() >= limit {
                    return Ok((found, remote.token.is_some()));
                }
            }
        })
    }

    /// Also moves `position` past the entries.
    async fn remove_claimed(
        &self,
        entries: &mut BTreeMap<String, Entry>,
        position: &mut ListQuery,
    ) -> Result<()> {
        let Some(last) = entries.values().next_back().cloned() else { return Ok(()) };
        let mut query = position.clone();
        go_on_after(position, &last);
        loop {
            let page = self.import.job.keys().list(&self.store, query.clone()).await?;
            for claim in &page.entries {
                if let Some(Entry::Prefix(prefix)) = entries.get(claim.name()) {
                    let below = ListQuery { prefix: prefix.clone(), limit: 1, ..ListQuery::default() };
                    if !self.unclaimed(&below).await?.0.is_empty() {
                        continue;
                    }
                }
                entries.remove(claim.name());
            }
            match page.entries.last() {
                Some(claim) if page.truncated && claim.name() < last.name() => go_on_after(&mut query, claim),
                _ => return Ok(()),
            }
        }
    }

    /// Imports the records of the keys on the page first, because a version's id depends on the key's other versions.
    pub(crate) async fn list_versions(&self, query: &VersionQuery) -> Result<VersionPage> {
        refuse_reverse(query.reverse)?;
        let VersionQuery { prefix, delimiter, marker, limit, .. } = query.clone();
        let (after, versions) = (marker.map(|(key, _)| key), self.import.has_versions);
        let mut remote =
            RemoteQuery { versions, prefix, delimiter, after, token: None, limit: limit.clamp(1, PAGE) };
        let (names, versioning) = (names(&self.bucket), Versioning::of(&self.bucket));
        loop {
            let page = self.source()?.list(&remote).await?;
            let keys: BTreeSet<String> = page.objects.into_iter().map(|listed| listed.key).collect();
            let mut steps: Vec<BoxFuture<'_, std::result::Result<(), StoreError>>> = Vec::new();
            for key in &keys {
                steps.push(Box::pin(async move { Ok(Box::pin(self.adopt(key)).await?) }));
            }
            for prefix in &page.prefixes {
                let first = VersionQuery { prefix: prefix.clone(), limit: 1, ..VersionQuery::default() };
                steps.push(Box::pin(async move {
                    self.store.list_versions_with_source(names, &first).await.map(drop)
                }));
            }
            stream::iter(steps).buffer_unordered(CONCURRENT_KEYS).boxed().try_collect::<()>().await?;
            let own = self.store.list_own_versions(names, versioning, query).await?;
            let reached = keys.iter().chain(&page.prefixes).max().map(String::as_str);
            let covers = |name: &str| reached.is_some_and(|reached| name <= reached);
            if page.next.is_none() || query.end_marker.as_deref().is_some_and(covers) {
                return Ok(own);
            }
            if own.entries.len() >= limit && own.entries.last().is_none_or(|last| covers(last.name())) {
                return Ok(VersionPage { truncated: true, ..own });
            }
            (remote.token, remote.limit) = (page.next, (remote.limit * 4).min(PAGE));
        }
    }
}
