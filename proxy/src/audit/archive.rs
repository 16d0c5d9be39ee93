//! Audit entries in the object store.
//!
//! A batch is an expiring object of JSON lines named `VIEW/NEWEST-OLDEST`, after the IDs of its entries. The view `all`
//! has every entry, and each account has a view with copies of its own. A batch never crosses a full minute, so a
//! search can start at any time although the batches of several nodes overlap.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_listener::audit::{AS_ADMIN, Entry, NO_PROJECT, OTHER_OWNER, OWNER_USER};
use kodiak_storage_api::{ListQuery, ObjectPath, PolicyIndex};
use serde::Serialize;

use super::query::Query;
use crate::store::{AUDIT_ACCOUNT as ACCOUNT, NewObject, Precondition, Store, StoreError};

const CONTAINER: &str = "entries";
const MINUTE_MICROS: u64 = 60_000_000;
const CONCURRENCY: usize = 8;
const LISTING_PAGE: usize = 200;
/// One search request reads this many bytes, then returns a marker.
const SCAN_BYTES: usize = 16 << 20;
/// The least that a batch counts for.
const BATCH_COST: usize = 8 << 10;

/// Microseconds since 1970, and 32 random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(u128);

impl Id {
    pub(super) fn new(micros: u64, random: u32) -> Id {
        Id(u128::from(micros) << 32 | u128::from(random))
    }

    pub(super) fn parse(text: &str) -> Option<Id> {
        u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 24).map(Id)
    }

    fn micros(self) -> u64 {
        (self.0 >> 32) as u64
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:024x}", self.0)
    }
}

/// The prefix of an account's batches, or of the administrators'.
fn view(account: Option<&str>) -> String {
    account.map_or("all/".into(), |account| format!("{}/", &blake3::hash(account.as_bytes()).to_hex()[..32]))
}

pub(super) fn encode(entry: &Entry) -> Vec<u8> {
    let mut line = serde_json::to_vec(entry).unwrap_or_default();
    line.push(b'\n');
    line
}

/// Skips a line that a crash has cut short.
pub(super) fn decode(lines: &[u8]) -> impl Iterator<Item = (Id, Entry)> {
    let entries =
        lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Entry>(line).ok());
    entries.filter_map(|entry| Some((Id::parse(&entry.id)?, entry)))
}

async fn policy(store: &Store) -> Result<Option<PolicyIndex>, StoreError> {
    match store.container_record(ACCOUNT, CONTAINER).await {
        Err(StoreError::NoAccount | StoreError::NoContainer) => Ok(None),
        record => Ok(Some(record?.policy)),
    }
}

/// Removes the details that name further accounts, which only cloud administrators may read.
fn take_other_owners(entry: &mut Entry) -> Vec<String> {
    let others = entry.details.extract_if(.., |key, _| key.starts_with(OTHER_OWNER));
    others.map(|(_, account)| account).collect()
}

/// Each account's copy of an entry. `other_owners` are those of [`take_other_owners`].
fn copies(mut entry: Entry, other_owners: Vec<String>) -> Vec<(String, Entry)> {
    let caller = entry.account.clone();
    if other_owners.is_empty() {
        let for_owner = (entry.owner.clone(), entry.clone());
        return [for_owner]
            .into_iter()
            .chain(for_callers_account(entry).map(|copy| (caller, copy)))
            .collect();
    }

    // The entry does not say which name belongs to which account.
    let owner = std::mem::take(&mut entry.owner);
    let mut unnamed = entry.clone();
    unnamed.details.retain(|key, _| !is_name(key) && key != "owner_project");
    let is_admin = entry.details.contains_key(AS_ADMIN);

    let owners = other_owners.into_iter().chain([owner]).filter(|owner| is_admin || *owner != caller);
    let for_owner = |owner: String| {
        let mut copy = unnamed.clone();
        if owner != caller {
            copy.owner.clone_from(&owner);
        }
        (owner, copy)
    };
    let for_caller = (!is_admin).then(|| (caller.clone(), entry));
    owners.map(for_owner).chain(for_caller).collect()
}

/// What the owners of the caller's account may read of an entry.
fn for_callers_account(mut entry: Entry) -> Option<Entry> {
    // An administrator's account can have owners who are no administrators.
    if entry.details.contains_key(AS_ADMIN) {
        if !is_about_own_account(&entry) {
            return None;
        }
        // Even a request for the account's own resource can name others, such as the user of a grant.
        entry.details.retain(|key, _| !is_name(key));
    }
    // A refused caller must not learn that the resource exists, or who owns it.
    if entry.status >= 400 {
        entry.owner.clear();
    }
    Some(entry)
}

/// A request can fail before the owner of its resource is known, so only a success shows whose it is.
fn is_about_own_account(entry: &Entry) -> bool {
    let is_outside = [OWNER_USER, NO_PROJECT].iter().any(|detail| entry.details.contains_key(*detail));
    entry.status < 400 && entry.owner.is_empty() && !is_outside
}

/// Whether a detail holds the name of a resource.
fn is_name(key: &str) -> bool {
    matches!(key, "name" | "previous_name") || key.starts_with("name.")
}

/// Stores one segment of the spool.
pub(super) async fn store(store: &Arc<Store>, lines: &[u8], retention: Duration) -> Result<(), StoreError> {
    let mut batches = BTreeMap::<_, (Id, Id, Vec<u8>)>::new();
    for (id, mut entry) in decode(lines) {
        let mut add = |account: Option<&str>, entry: &Entry| {
            if account != Some("") {
                let key = (view(account), id.micros() / MINUTE_MICROS);
                let (newest, oldest, lines) = batches.entry(key).or_insert((id, id, Vec::new()));
                (*newest, *oldest) = (id.max(*newest), id.min(*oldest));
                lines.extend(encode(entry));
            }
        };
        add(None, &entry);
        let other_owners = take_other_owners(&mut entry);
        for (account, copy) in copies(entry, other_owners) {
            add(Some(&account), &copy);
        }
    }
    let policy = match policy(store).await? {
        Some(policy) => policy,
        None => {
            let policy = store.current_map().bulk_policy();
            store.create_container(ACCOUNT, CONTAINER, policy, Vec::new()).await?.0.directory.policy
        }
    };
    // An entry that a slow clock has dated must not expire early.
    let now = store.clock().wall_micros().max(store.clock().last().micros());
    let mut writes = Vec::new();
    for ((view, _), (newest, oldest, lines)) in batches {
        writes.push(async move {
            let path = ObjectPath::new(ACCOUNT, CONTAINER, &format!("{view}{newest}-{oldest}"));
            let upload = store.upload(path, policy, false);
            let expires_at =
                Some(newest.micros().max(now).div_ceil(1_000_000).saturating_add(retention.as_secs()));
            let object = NewObject { expires_at, ..NewObject::default() };
            store.put_internal(upload, lines.into(), object, Precondition::None).await
        });
    }
    stream::iter(writes).buffer_unordered(CONCURRENCY).try_collect().await
}

/// The response to a search, newest entry first.
#[derive(Default, Serialize)]
pub(crate) struct Page {
    entries: Vec<Entry>,
    /// Continues the search. A page with a marker can be short or empty.
    marker: Option<String>,
}

impl Page {
    /// `found` is complete down to `end`.
    fn new(found: BTreeMap<Id, Entry>, end: Option<Id>) -> Page {
        let entries = found.into_iter().rev().filter(|(id, _)| Some(*id) >= end).map(|(_, entry)| entry);
        Page { entries: entries.collect(), marker: end.map(|id| id.to_string()) }
    }
}

async fn read(store: &Arc<Store>, name: &str, policy: PolicyIndex) -> Result<Vec<u8>, StoreError> {
    let object = match store.open(&ObjectPath::new(ACCOUNT, CONTAINER, name), policy).await {
        // It has expired.
        Err(StoreError::NoObject) => return Ok(Vec::new()),
        object => object?,
    };
    let size = object.record().size;
    Ok(object.read(0..size).try_collect::<Vec<Bytes>>().await?.concat())
}

/// Searches the entries of one account, or all entries.
pub(crate) async fn search(
    store: &Arc<Store>,
    account: Option<&str>,
    query: &Query,
) -> Result<Page, StoreError> {
    let Some(policy) = policy(store).await? else { return Ok(Page::default()) };
    let (prefix, range) = (view(account), &query.range);
    let mut marker =
        Some(format!("{prefix}{}", Id::new(range.end.micros().saturating_add(MINUTE_MICROS), 0)));
    let (mut found, mut scanned) = (BTreeMap::new(), 0);
    // One entry beyond the limit shows that there is another page.
    let page_end =
        |found: &BTreeMap<Id, Entry>| found.keys().nth(1).copied().filter(|_| found.len() > query.limit);
    while marker.is_some() {
        let end_marker = Some(format!("{prefix}{}", range.start));
        let listing = ListQuery {
            prefix: prefix.clone(),
            marker,
            end_marker,
            limit: LISTING_PAGE,
            reverse: true,
            ..ListQuery::default()
        };
        let listed = store.list_objects(ACCOUNT, CONTAINER, listing).await?.entries;
        marker = listed.last().map(|last| last.name().to_owned());
        let mut reads = Vec::new();
        for batch in &listed {
            let ids = batch.name().strip_prefix(&prefix).and_then(|ids| ids.split_once('-'));
            let ids = ids.and_then(|(newest, oldest)| Id::parse(newest).zip(Id::parse(oldest)));
            if let Some((newest, _)) = ids.filter(|(_, oldest)| *oldest < range.end) {
                reads.push(async move { (newest, read(store, batch.name(), policy).await) });
            }
        }
        let mut batches = stream::iter(reads).buffered(CONCURRENCY);
        while let Some((newest, lines)) = batches.next().await {
            let end = page_end(&found);
            if end > Some(newest) || scanned >= SCAN_BYTES {
                return Ok(Page::new(found, end.max(Some(Id(newest.0 + 1)))));
            }
            let lines = lines?;
            // Only batches that advance the marker count, so every request makes progress.
            if newest < range.end {
                scanned += lines.len().max(BATCH_COST);
            }
            found.extend(decode(&lines).filter(|(id, entry)| range.contains(id) && query.matches(entry)));
            while found.len() > query.limit + 1 {
                found.pop_first();
            }
            tokio::task::yield_now().await;
        }
    }
    let end = page_end(&found);
    Ok(Page::new(found, end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixture::Fixture;

    #[tokio::test]
    async fn an_entry_from_a_slow_clock_is_kept() {
        let (fixture, mut entry) = (Fixture::with(|_| {}).await, Entry::default());
        entry.id = Id::new(MINUTE_MICROS, 0).to_string();
        store(&fixture.store, &encode(&entry), Duration::from_secs(3600)).await.unwrap();
        assert_eq!(search(&fixture.store, None, &Query::parse("").unwrap()).await.unwrap().entries, [entry]);
    }

    #[tokio::test]
    async fn pages_of_overlapping_batches_return_each_entry_once() {
        let fixture = Fixture::with(|_| {}).await;
        let start = fixture.store.clock().wall_micros();
        let entry = |number: u64| {
            let mut entry = Entry::default();
            (entry.id, entry.resource) =
                (Id::new(start + number * MINUTE_MICROS / 5, 0).to_string(), format!("{}", number % 997));
            entry
        };
        // More batches than one request reads. Node 0 stores its segment twice.
        let total = 2 * (SCAN_BYTES / BATCH_COST) as u64;
        for node in [0, 1, 2, 0] {
            let mut lines: Vec<u8> =
                (node..total).step_by(3).flat_map(|number| encode(&entry(number))).collect();
            lines.extend(b"{\"id\":\"cut short");
            store(&fixture.store, &lines, Duration::from_secs(3600)).await.unwrap();
        }
        for (terms, step) in [("limit=333", 1), ("resource=0", 997)] {
            let (mut found, mut pages, mut next) = (Vec::new(), 0, Some(terms.to_owned()));
            while let Some(text) = next {
                let page = search(&fixture.store, None, &Query::parse(&text).unwrap()).await.unwrap();
                found.extend(page.entries);
                (pages, next) = (pages + 1, page.marker.map(|marker| format!("{terms} marker={marker}")));
            }
            assert!(pages > 1 && found.into_iter().rev().eq((0..total).step_by(step).map(entry)), "{terms}");
        }
    }
}
