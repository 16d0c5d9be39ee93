//! Listings of all versions: a container's own rows and those of its versions, in one order.

use std::collections::{HashMap, HashSet};
use std::iter::Peekable;

use kodiak_storage_api::{Entry, ListQuery, ObjectPath, Page, Pending, Row, Timestamp, VersionId};

use super::list_pending::{deleted_keys, restore_entry_time};
use super::{Versioning, is_marker_row, is_null_row, parse_version, versions_container, versions_prefix};
use crate::boxed;
use crate::store::moves::restore_listed_time;
use crate::store::{Store, StoreError};

/// After every version of a name, whose ids are digits and dots.
const AFTER_IDS: &str = ":";

/// Where in the versions of one name a page begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionMarker {
    /// After all of them.
    Name,
    /// After the object that has no id.
    Null,
    /// After this version.
    Id(VersionId),
}

/// A question for one page of versions, in the order of names, each name's newest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VersionQuery {
    /// Only names that begin so.
    pub prefix: String,
    /// As in [`ListQuery`].
    pub delimiter: Option<String>,
    /// Only what comes after it.
    pub marker: Option<(String, VersionMarker)>,
    /// Only names before it (after it, in reverse).
    pub end_marker: Option<String>,
    /// At most so many entries.
    pub limit: usize,
    /// From the last to the first.
    pub reverse: bool,
}

impl VersionQuery {
    /// The key within which the page continues. The client chooses the marker, so the query may not select that key.
    fn continued_key(&self) -> Option<&str> {
        let (name, at) = self.marker.as_ref()?;
        let rest = name.strip_prefix(&self.prefix)?;
        let is_rolled_up = self.delimiter.as_ref().is_some_and(|it| !it.is_empty() && rest.contains(it));
        let is_past_end =
            self.end_marker.as_ref().is_some_and(|end| if self.reverse { name <= end } else { name >= end });
        (*at != VersionMarker::Name && !is_rolled_up && !is_past_end).then_some(name)
    }
}

/// A version as a listing shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionRow {
    /// Its row, under the object's name.
    pub row: Row,
    /// Its id; none for an object without one.
    pub id: Option<VersionId>,
    /// It had no id when it was current.
    pub null: bool,
    /// It is the current version, or the marker that hides the object.
    pub latest: bool,
    /// It says that the object was deleted.
    pub marker: bool,
}

/// One entry of a page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VersionEntry {
    /// A version.
    Version(VersionRow),
    /// A rolled-up prefix.
    Prefix(String),
}

/// A page of versions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VersionPage {
    /// In order.
    pub entries: Vec<VersionEntry>,
    /// Whether more follow.
    pub truncated: bool,
}

impl VersionEntry {
    /// Its name or prefix.
    pub fn name(&self) -> &str {
        match self {
            VersionEntry::Version(version) => &version.row.name,
            VersionEntry::Prefix(prefix) => prefix,
        }
    }
}

impl Store {
    /// A page of a container's versions.
    pub async fn list_versions(
        &self,
        names: (&str, &str),
        versioning: Versioning,
        query: &VersionQuery,
    ) -> Result<VersionPage, StoreError> {
        if query.limit > 0
            && let Some(page) = self.list_versions_with_source(names, query).await?
        {
            return Ok(page);
        }
        self.list_own_versions(names, versioning, query).await
    }

    /// [`Store::list_versions`] without an import's source.
    #[doc(hidden)]
    pub async fn list_own_versions(
        &self,
        (account, container): (&str, &str),
        versioning: Versioning,
        query: &VersionQuery,
    ) -> Result<VersionPage, StoreError> {
        if query.limit == 0 {
            return Ok(VersionPage::default());
        }
        let (mut query, limit) = (query.clone(), query.limit);
        let path = |name: &str| ObjectPath::new(account, container, name);
        let continued = query.marker.as_ref().filter(|(_, at)| *at != VersionMarker::Name);
        let continued = continued.map(|(name, _)| path(name));
        let mut entries = Vec::new();
        loop {
            // The `null` version may have become noncurrent since the previous page.
            if let Some((name, at @ VersionMarker::Null)) = &mut query.marker
                && versioning != Versioning::Never
                && !query.reverse
                && let Some(id) = self.null_position(&path(name)).await?
            {
                *at = VersionMarker::Id(id);
            }
            let Merged { entries: mut merged, heads, end } =
                self.merged((account, container), versioning, &query).await?;
            // One entry beyond the page tells whether there is more.
            merged.truncate(query.limit + 1);
            let next = match merged.get(query.limit) {
                // A pending key is listed to its end below.
                Some(VersionEntry::Version(last)) if heads.get(&last.row.name) != Some(&Head::Pending) => {
                    Some((last.row.name.clone(), true))
                }
                last => last.map(|last| last.name().to_owned()).or(end).map(|name| (name, false)),
            };
            if versioning != Versioning::Never {
                merged = self.reconcile((account, container), &query, merged, &heads).await?;
            }
            entries.append(&mut merged);
            let truncated = entries.len() > limit;
            let Some((name, is_cut)) = next.filter(|_| !truncated) else {
                entries.truncate(limit);
                if !query.reverse {
                    self.list_older_nulls_by_id(&mut entries, continued).await?;
                }
                return Ok(VersionPage { entries, truncated });
            };
            // The page is short, because links or deleted versions took the place of entries.
            let at = match entries.last().filter(|last| is_cut && last.name() == name) {
                Some(VersionEntry::Version(last)) => last.id.map_or(VersionMarker::Null, VersionMarker::Id),
                _ => VersionMarker::Name,
            };
            query.marker = Some((name, at));
            query.limit = limit - entries.len();
        }
    }

    /// Merges a page of the container's own entries with one of its versions. Each fills a page by itself.
    #[boxed]
    async fn merged(
        &self,
        (account, container): (&str, &str),
        versioning: Versioning,
        query: &VersionQuery,
    ) -> Result<Merged, StoreError> {
        // The heads come first, so the versions include every change that they show.
        let Page { entries: mut objects, truncated } =
            self.list_stored(account, container, object_query(query)).await?;
        let end = objects.last().filter(|_| truncated).map(|last| last.name().to_owned());
        let mut heads = HashMap::new();
        let continued = query.continued_key();
        if let Some(name) = continued.filter(|_| !query.reverse) {
            // The page goes on within a name, whose own row comes before.
            let only = ListQuery { prefix: name.to_owned(), limit: 1, ..ListQuery::default() };
            let first = self.list_stored(account, container, only).await?.entries;
            heads.extend(first.iter().filter(|entry| entry.name() == name).filter_map(named));
        }
        heads.extend(objects.iter().filter_map(named));
        objects.iter_mut().for_each(restore_entry_time);
        let versions = match &query.delimiter {
            _ if versioning == Versioning::Never => Vec::new(),
            Some(delimiter) if delimiter.contains(in_ids) => {
                let rows = ListQuery { delimiter: None, ..version_query(query) };
                match self.list_by_keys((account, &versions_container(container)), rows, delimiter).await {
                    Err(StoreError::NoContainer) => Vec::new(),
                    page => page?.entries,
                }
            }
            _ => self.list_version_entries(account, container, version_query(query)).await?,
        };
        let mut entries = merge(objects, versions, query.reverse);
        mark_latest(&mut entries, &heads, query);
        if let Some(end) = end.as_deref() {
            entries.retain(|entry| if query.reverse { entry.name() >= end } else { entry.name() <= end });
        }
        if versioning != Versioning::Never {
            let page = &entries[..entries.len().min(query.limit + 1)];
            let changed = self
                .changed_keys((account, container), versioning, deleted_keys(page, continued, &heads))
                .await?;
            heads.extend(changed.into_iter().map(|name| (name, Head::Pending)));
            // In reverse, newer delete markers of the last key may be cut off, so only its head tells the latest.
            if let Some(VersionEntry::Version(last)) = entries.get(query.limit).filter(|_| query.reverse)
                && last.latest
            {
                heads.entry(last.row.name.clone()).or_insert(Head::Pending);
            }
        }
        // A key whose change is pending needs an entry, also where its own is not on this page.
        if let Some(name) = continued.filter(|name| heads.get(*name) == Some(&Head::Pending)) {
            let row = Row::tombstone(name.to_owned(), Timestamp::ZERO);
            entries.splice(..0, own_entry(Entry::Row(row)));
        }
        Ok(Merged { entries, heads, end })
    }
}

/// Whether an id may hold this character.
fn in_ids(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

struct Merged {
    entries: Vec<VersionEntry>,
    heads: HashMap<String, Head>,
    /// The last name that was looked at, if more follow.
    end: Option<String>,
}

/// What a container's own listing entry says of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Head {
    /// It links to this version, or is an object without an id.
    Current(Option<VersionId>),
    /// A change is under way.
    Pending,
}

fn named(entry: &Entry) -> Option<(String, Head)> {
    match entry {
        Entry::Row(row) if Pending::of(&row.extra).is_some() => Some((row.name.clone(), Head::Pending)),
        Entry::Row(row) => Some((row.name.clone(), Head::Current(row.version()))),
        Entry::Prefix(_) => None,
    }
}

fn object_query(query: &VersionQuery) -> ListQuery {
    let marker = query.marker.as_ref().map(|(name, at)| match at {
        // The object without an id comes last in reverse; NUL ends no name.
        VersionMarker::Id(_) if query.reverse => format!("{name}\0"),
        _ => name.clone(),
    });
    ListQuery {
        prefix: query.prefix.clone(),
        delimiter: query.delimiter.clone(),
        marker,
        end_marker: query.end_marker.clone(),
        limit: query.limit + 1,
        reverse: query.reverse,
        ..ListQuery::default()
    }
}

pub(super) fn version_query(query: &VersionQuery) -> ListQuery {
    let marker = query.marker.as_ref().map(|(name, at)| {
        let prefix = versions_prefix(name);
        match at {
            VersionMarker::Name if !query.reverse => format!("{prefix}{AFTER_IDS}"),
            VersionMarker::Name | VersionMarker::Null => prefix,
            VersionMarker::Id(id) => format!("{prefix}{}", id.inverted()),
        }
    });
    let end_marker = query.end_marker.as_ref().map(|name| {
        let prefix = versions_prefix(name);
        if query.reverse { format!("{prefix}{AFTER_IDS}") } else { prefix }
    });
    ListQuery {
        prefix: format!("\0{}", query.prefix),
        delimiter: query.delimiter.clone(),
        marker,
        end_marker,
        limit: query.limit + 1,
        reverse: query.reverse,
        ..ListQuery::default()
    }
}

fn merge(objects: Vec<Entry>, versions: Vec<Entry>, reverse: bool) -> Vec<VersionEntry> {
    let mut objects = objects.into_iter().filter_map(own_entry).peekable();
    let mut versions = versions.into_iter().filter_map(version_entry).peekable();
    let mut merged: Vec<VersionEntry> = Vec::new();
    loop {
        let next = match (objects.peek(), versions.peek()) {
            (None, None) => return merged,
            (Some(_), None) => objects.next(),
            (None, Some(_)) => versions.next(),
            (Some(own), Some(version)) => match own.name().cmp(version.name()) {
                std::cmp::Ordering::Equal => next_of_name(&mut objects, &mut versions, reverse),
                order if order.is_lt() != reverse => objects.next(),
                _ => versions.next(),
            },
        };
        merged.extend(next);
    }
}

/// Of two entries of one name: the object without an id is the newest; what shows the same is shown once.
fn next_of_name(
    objects: &mut Peekable<impl Iterator<Item = VersionEntry>>,
    versions: &mut Peekable<impl Iterator<Item = VersionEntry>>,
    reverse: bool,
) -> Option<VersionEntry> {
    match (objects.peek(), versions.peek()) {
        (Some(VersionEntry::Version(own)), Some(VersionEntry::Version(version))) => {
            // The object is being moved among the versions.
            if version.id.is_some_and(|id| version.null && id.0 == own.row.timestamp) {
                versions.next();
                return None;
            }
            if reverse { versions.next() } else { objects.next() }
        }
        (Some(VersionEntry::Prefix(_)), _) => {
            versions.next();
            objects.next()
        }
        _ => versions.next(),
    }
}

/// An entry of the container itself; links are no versions.
pub(super) fn own_entry(entry: Entry) -> Option<VersionEntry> {
    match entry {
        Entry::Prefix(prefix) => Some(VersionEntry::Prefix(prefix)),
        Entry::Row(row) if row.version().is_some() => None,
        Entry::Row(row) => Some(VersionEntry::Version(VersionRow {
            row,
            id: None,
            null: true,
            latest: false,
            marker: false,
        })),
    }
}

pub(super) fn version_entry(entry: Entry) -> Option<VersionEntry> {
    let mut row = match entry {
        Entry::Prefix(prefix) => {
            return Some(VersionEntry::Prefix(prefix.strip_prefix('\0').unwrap_or(&prefix).to_owned()));
        }
        Entry::Row(row) => row,
    };
    let (name, id) = parse_version(&row.name).map(|(name, id)| (name.to_owned(), id))?;
    row.name = name;
    restore_listed_time(&mut row);
    let (null, marker) = (is_null_row(&row), is_marker_row(&row));
    Some(VersionEntry::Version(VersionRow { row, id: Some(id), null, latest: false, marker }))
}

/// Says of each version whether it is the latest. `current`: what the container has at the names.
fn mark_latest(entries: &mut [VersionEntry], current: &HashMap<String, Head>, query: &VersionQuery) {
    // Names of which a newer version was listed before.
    let mut seen: HashSet<String> = HashSet::new();
    if let Some((name, VersionMarker::Id(_))) = query.marker.as_ref().filter(|_| !query.reverse) {
        seen.insert(name.clone());
    }
    let mut mark = |entry: &mut VersionEntry| {
        let VersionEntry::Version(version) = entry else { return };
        let first = seen.insert(version.row.name.clone());
        version.latest = match current.get(&version.row.name) {
            Some(held) => *held == Head::Current(version.id),
            None => version.marker && first,
        };
    };
    if query.reverse {
        entries.iter_mut().rev().for_each(&mut mark)
    } else {
        entries.iter_mut().for_each(mark)
    }
}

#[cfg(test)]
mod tests {
    use super::super::NULL;
    use super::*;

    fn id(at: u64) -> VersionId {
        VersionId(Timestamp::from_micros(at, 0))
    }

    fn row(name: &str, at: u64, content_type: &str) -> Entry {
        let mut row = Row::tombstone(name.into(), Timestamp::from_micros(at, 0));
        row.deleted = false;
        row.content_type = content_type.into();
        Entry::Row(row)
    }

    fn version(name: &str, at: u64, content_type: &str) -> Entry {
        row(&format!("{}{}", versions_prefix(name), id(at).inverted()), at, content_type)
    }

    fn listed(objects: Vec<Entry>, versions: Vec<Entry>, query: &VersionQuery) -> Vec<(String, u64, bool)> {
        let current = objects.iter().filter_map(named).collect();
        let mut entries = merge(objects, versions, query.reverse);
        mark_latest(&mut entries, &current, query);
        let shown = |entry| match entry {
            VersionEntry::Version(v) => (v.row.name, v.id.map_or(0, |id| id.0.micros()), v.latest),
            VersionEntry::Prefix(prefix) => (prefix, 0, false),
        };
        entries.into_iter().map(shown).collect()
    }

    #[test]
    fn a_names_versions_stand_together_with_the_newest_first() {
        let objects = || vec![row("b", 9, "x"), row("d", 1, "x")];
        let versions = || {
            vec![
                version("a", 5, super::super::DELETE_MARKER),
                version("a", 4, "x"),
                version("b", 3, "x"),
                version("c", 2, "x"),
            ]
        };
        let expected = vec![
            ("a".into(), 5, true),
            ("a".into(), 4, false),
            ("b".into(), 0, true),
            ("b".into(), 3, false),
            ("c".into(), 2, false),
            ("d".into(), 0, true),
        ];
        assert_eq!(listed(objects(), versions(), &VersionQuery::default()), expected);
        let backwards = VersionQuery { reverse: true, ..VersionQuery::default() };
        let turned = |entries: Vec<Entry>| entries.into_iter().rev().collect();
        let mut listed = listed(turned(objects()), turned(versions()), &backwards);
        listed.reverse();
        assert_eq!(listed, expected);
    }

    #[test]
    fn an_object_that_a_broken_write_has_kept_already_is_shown_once() {
        let mut kept = version("a", 4, "x");
        if let Entry::Row(row) = &mut kept {
            row.extra.push((NULL.into(), "true".into()));
        }
        let shown =
            listed(vec![row("a", 4, "x")], vec![kept, version("a", 2, "x")], &VersionQuery::default());
        assert_eq!(shown, [("a".into(), 0, true), ("a".into(), 2, false)]);
    }
}
