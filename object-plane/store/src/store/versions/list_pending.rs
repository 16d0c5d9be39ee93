//! Corrects listings for keys that change while they are listed.
//!
//! A listing entry of a journal record says nothing certain: its change may yet be refused. And the entries of a key's
//! head and of its versions are read at different times. Such keys are read again, one by one, from their heads.

use std::collections::{BTreeMap, HashMap};

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Entry, ListQuery, ObjectPath, Page, Pending, PolicyIndex, Row, VersionId};

use super::journal::{KeyState, restore_time};
use super::list::{Head, own_entry, version_entry, version_query};
use super::{VersionEntry, VersionMarker, VersionQuery, Versioning, is_marker_row, version_path};
use crate::boxed;
use crate::store::listing::go_on_after;
use crate::store::{Store, StoreError};

/// Keys that are read at once.
const AT_ONCE: usize = 16;
/// How often a busy key is listed in search of its latest delete marker, before no version is marked as latest.
const BUSY_ROUNDS: usize = 4;

pub(super) fn restore_entry_time(entry: &mut Entry) {
    if let Entry::Row(row) = entry {
        restore_time(row);
    }
}

pub(super) fn is_pending(entry: &Entry) -> bool {
    matches!(entry, Entry::Row(row) if Pending::of(&row.extra).is_some())
}

/// The listing entry of a key's head, unless that is a tombstone.
fn head_row(key: &KeyState) -> Option<Row> {
    let row = key.head.row(&key.path, key.policy, key.time());
    (!row.deleted).then(|| Row { extra: row.kept().cloned().collect(), ..row })
}

/// The id of the entry that is marked as latest, among the entries of one key.
fn latest_id(entries: &[VersionEntry]) -> Option<VersionId> {
    entries.iter().find_map(|entry| match entry {
        VersionEntry::Version(version) if version.latest => version.id,
        _ => None,
    })
}

/// Whether the key's current version changed after the delete marker `latest` was written. The marker can then look
/// like the newest version only because a change has erased the `null` version that it replaces.
fn is_outdated(latest: Option<VersionId>, key: &KeyState) -> bool {
    latest.is_some_and(|marker| marker.0 < key.time())
}

/// The keys of a page that have no listed head, each with the delete marker that appears to be its latest version.
pub(super) fn deleted_keys(
    page: &[VersionEntry],
    continued: Option<&str>,
    heads: &HashMap<String, Head>,
) -> BTreeMap<String, Option<VersionId>> {
    let keys = page.chunk_by(|a, b| a.name() == b.name());
    let keys = keys.filter(|key| matches!(key[0], VersionEntry::Version(_)));
    let keys =
        continued.map(|name| (name, None)).into_iter().chain(keys.map(|key| (key[0].name(), latest_id(key))));
    keys.filter(|(name, _)| !heads.contains_key(*name))
        .map(|(name, latest)| (name.to_owned(), latest))
        .collect()
}

/// Whether the entries of one key, in the order of `query`, fit the head that was listed with them.
fn agree(entries: &[VersionEntry], head: Option<&Head>, query: &VersionQuery) -> bool {
    let mut versions = entries.iter().filter_map(|entry| match entry {
        VersionEntry::Version(version) => Some(version),
        VersionEntry::Prefix(_) => None,
    });
    let mut newest = || if query.reverse { versions.next_back() } else { versions.next() };
    let Some(first) = newest() else { return true };
    let continued = !query.reverse && query.marker.as_ref().is_some_and(|(name, _)| *name == first.row.name);
    match (head, first.id) {
        (Some(Head::Pending), _) => false,
        _ if continued => true,
        (_, Some(_)) => first.latest,
        (_, None) => newest().and_then(|next| next.id).is_none_or(|next| next.0 < first.row.timestamp),
    }
}

impl Store {
    /// Replaces the entries of journal records in a page of objects, and fills the page up again.
    pub(in crate::store) async fn resolve_page(
        &self,
        names: (&str, &str),
        query: ListQuery,
        mut page: Page,
    ) -> Result<Page, StoreError> {
        page.entries.iter_mut().for_each(restore_entry_time);
        if page.entries.iter().any(is_pending) {
            return Box::pin(self.resolve_pending(names, query, page)).await;
        }
        Ok(page)
    }

    async fn resolve_pending(
        &self,
        (account, container): (&str, &str),
        mut query: ListQuery,
        mut stored: Page,
    ) -> Result<Page, StoreError> {
        let policy = self.container_record(account, container).await?.policy;
        let resolve = |mut entry: Entry| async move {
            if !is_pending(&entry) {
                restore_entry_time(&mut entry);
                return Ok::<_, StoreError>(Some(entry));
            }
            let key =
                self.key_state(&ObjectPath::new(account, container, entry.name()), policy, false).await?;
            Ok(head_row(&key).map(Entry::Row))
        };
        let (mut entries, limit) = (Vec::new(), query.limit);
        loop {
            let Page { entries: listed, truncated } = stored;
            if let Some(last) = listed.last() {
                go_on_after(&mut query, last);
            }
            let resolved: Vec<_> = stream::iter(listed).map(resolve).buffered(AT_ONCE).try_collect().await?;
            entries.extend(resolved.into_iter().flatten());
            if !truncated || entries.len() >= limit {
                return Ok(Page { entries, truncated });
            }
            query.limit = limit - entries.len();
            stored = self.list_stored(account, container, query.clone()).await?;
        }
    }

    /// Those of the [`deleted_keys`] that are changing, or may have changed since the heads were listed.
    pub(super) async fn changed_keys(
        &self,
        (account, container): (&str, &str),
        versioning: Versioning,
        deleted: BTreeMap<String, Option<VersionId>>,
    ) -> Result<Vec<String>, StoreError> {
        if deleted.is_empty() {
            return Ok(Vec::new());
        }
        let policy = self.container_record(account, container).await?.policy;
        let changed = |(name, latest): (String, Option<VersionId>)| async move {
            let path = ObjectPath::new(account, container, &name);
            match self.read_key(&path, policy, false).await {
                Ok(key) => Ok((key.pending || is_outdated(latest, &key)).then_some(name)),
                // Only here can a write replace a `null` version, and so make an older marker look like the latest.
                Err(error) if versioning == Versioning::Suspended && latest.is_some() => Err(error),
                // A change to such a key is acknowledged only after it is applied, so the entries lack none of those.
                Err(error) => {
                    tracing::debug!(%path, %error, "failed to read the head of a deleted key for a listing");
                    Ok(None)
                }
            }
        };
        let keys: Vec<_> = stream::iter(deleted).map(changed).buffered(AT_ONCE).try_collect().await?;
        Ok(keys.into_iter().flatten().collect())
    }

    /// Lists those keys of a page of versions again whose entries do not agree with their heads.
    pub(super) async fn reconcile(
        &self,
        (account, container): (&str, &str),
        query: &VersionQuery,
        entries: Vec<VersionEntry>,
        heads: &HashMap<String, Head>,
    ) -> Result<Vec<VersionEntry>, StoreError> {
        let keys = || entries.chunk_by(|a, b| a.name() == b.name());
        let doubtful = keys().filter(|key| !agree(key, heads.get(key[0].name()), query));
        let doubtful: Vec<_> =
            doubtful.map(|key| ObjectPath::new(account, container, key[0].name())).collect();
        if doubtful.is_empty() {
            return Ok(entries);
        }
        let policy = self.container_record(account, container).await?.policy;
        let again = |path: ObjectPath| async move {
            Ok::<_, StoreError>((path.object().to_owned(), self.versions_of_key(&path, policy, query).await?))
        };
        let mut again = stream::iter(doubtful).map(again).buffered(AT_ONCE).boxed();
        let mut next = again.try_next().await?;
        let mut reconciled = Vec::with_capacity(entries.len());
        for key in keys() {
            // Bounds the memory, where many keys have many versions.
            if reconciled.len() > query.limit {
                break;
            }
            match next.take_if(|(name, _)| name == key[0].name()) {
                Some((_, versions)) => {
                    reconciled.extend(versions);
                    next = again.try_next().await?;
                }
                None => reconciled.extend_from_slice(key),
            }
        }
        Ok(reconciled)
    }

    /// The entries of one key that belong on the page of `query`, as of one state of its head.
    async fn versions_of_key(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        query: &VersionQuery,
    ) -> Result<Vec<VersionEntry>, StoreError> {
        let key = self.key_state(path, policy, false).await?;
        let mut entries = self.entries_of(&key, query, None).await?;
        let mut again = self.read_key(path, policy, false).await?;
        if again.is(&key) {
            return Ok(entries);
        }
        for _ in 0..BUSY_ROUNDS {
            // The key is busy. Versions that are committed after this read of its head are left out.
            // A reclaimed tombstone gives no such bound.
            let time = again.time();
            let newest = version_path(path, VersionId(time.just_after())).object().to_owned();
            entries = self.entries_of(&again, query, again.stamp.map(|_| newest)).await?;
            if again.head.live().is_some() || !is_outdated(latest_id(&entries), &again) {
                return Ok(entries);
            }
            again = self.read_key(path, policy, false).await?;
            if again.time() == time {
                return Ok(entries);
            }
        }
        for entry in &mut entries {
            if let VersionEntry::Version(version) = entry {
                version.latest = false;
            }
        }
        Ok(entries)
    }

    /// With `bound`, only versions whose names sort after it, which are the older ones.
    #[boxed]
    async fn entries_of(
        &self,
        key: &KeyState,
        query: &VersionQuery,
        bound: Option<String>,
    ) -> Result<Vec<VersionEntry>, StoreError> {
        let position = query.marker.as_ref().filter(|(name, _)| name == key.path.object()).map(|(_, at)| *at);
        let marker = position.and(version_query(query).marker);
        let (marker, end_marker) =
            if query.reverse { (marker, bound.clone()) } else { (marker.max(bound.clone()), None) };
        // One more, for the second record that the object under the key may have.
        let range = ListQuery {
            marker,
            end_marker,
            limit: query.limit + 2,
            reverse: query.reverse,
            ..ListQuery::default()
        };
        let mut rows = self.version_rows(key, range).await?;
        rows.retain(|(id, _)| key.object().is_none_or(|object| object.timestamp != id.0));
        let latest = match key.head.live() {
            Some(_) => key.linked(),
            None => {
                let newest = match position.is_none() && !query.reverse {
                    true => rows.first().cloned(),
                    false => {
                        let first = ListQuery { marker: bound, limit: 1, ..ListQuery::default() };
                        self.version_rows(key, first).await?.pop()
                    }
                };
                newest.filter(|(_, row)| is_marker_row(row)).map(|(id, _)| id)
            }
        };
        let mut entries: Vec<_> =
            rows.into_iter().filter_map(|(_, row)| version_entry(Entry::Row(row))).collect();
        let own = head_row(key).and_then(|row| own_entry(Entry::Row(row)));
        match position {
            None | Some(VersionMarker::Id(_)) if query.reverse => entries.extend(own),
            None => drop(entries.splice(..0, own)),
            Some(_) => {}
        }
        for entry in &mut entries {
            if let VersionEntry::Version(version) = entry {
                version.latest = version.id.is_none() || version.id == latest;
            }
        }
        Ok(entries)
    }
}
