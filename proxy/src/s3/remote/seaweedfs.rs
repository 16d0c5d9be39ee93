//! Sorted listings of SeaweedFS, which keeps keys in folders.
//!
//! It lists the folder `a` before its sibling `a-b`, although `a/x` sorts after `a-b`. Its `start-after` follows the same
//! order. A page can therefore lack keys at both ends, which further requests fetch.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use http::HeaderMap;
use kodiak_transfer::{RemotePage, RemoteQuery, TransferError};

use super::Result;
use super::bucket::Bucket;
use super::listing::{MAX_PAGE, Start, parse_page, parse_token};
use crate::http::header;
use crate::store::transfer::Listed;

/// By name. A common prefix is `None`.
type Entries = BTreeMap<String, Option<Listed>>;

/// How far a gateway's clock may differ from the store's.
const MAX_SKEW: Duration = Duration::from_secs(24 * 60 * 60);

/// A gateway can replace the `Server` header, so the form of the request id also counts.
pub(super) fn is_seaweedfs(headers: &HeaderMap) -> bool {
    header(headers, "server").is_some_and(|server| server.starts_with("SeaweedFS"))
        || request_id_skew(headers).is_some_and(|skew| skew < MAX_SKEW)
}

/// SeaweedFS's request id has 24 hexadecimal digits. The first 16 are the time in nanoseconds, like MinIO's whole id.
fn request_id_skew(headers: &HeaderMap) -> Option<Duration> {
    let id = header(headers, "x-amz-request-id").filter(|id| id.len() == 24)?;
    let nanos = u64::try_from(u128::from_str_radix(id, 16).ok()? >> 32).ok()?;
    let date = httpdate::parse_http_date(header(headers, "date")?).ok()?;
    Some(date.duration_since(UNIX_EPOCH).ok()?.abs_diff(Duration::from_nanos(nanos)))
}

/// Whether SeaweedFS would resolve the key to another one.
pub(super) fn is_normalized_away(key: &str) -> bool {
    key.contains('\\') || key.split_terminator('/').any(|name| matches!(name, "" | "." | ".."))
}

/// The possible folders that sort after the key, but that are listed before it.
fn folders_listed_before(key: &str) -> impl Iterator<Item = String> {
    let ends = key.match_indices(|next: char| next < '/').map(|(at, _)| at).chain([key.len()]);
    ends.map(move |end| format!("{}/", &key[..end])).filter(|folder| !is_normalized_away(folder))
}

/// The page of a narrower prefix, as the query would show it.
fn entries_of(page: RemotePage, query: &RemoteQuery) -> Entries {
    let common_prefix = |name: &str| {
        let delimiter = query.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty())?;
        let (first, _) = name.strip_prefix(&query.prefix)?.split_once(delimiter)?;
        Some(format!("{}{first}{delimiter}", query.prefix))
    };
    let objects = page.objects.into_iter().map(|object| (object.key.clone(), Some(object)));
    objects
        .chain(page.prefixes.into_iter().map(|prefix| (prefix, None)))
        .map(|(name, object)| common_prefix(&name).map_or((name, object), |prefix| (prefix, None)))
        .collect()
}

/// Whether a page has all of a key's versions, or nothing else. They are listed as the folder `KEY.versions`.
fn has_reached_key(page: &RemotePage, key: &str) -> bool {
    let names = || page.objects.iter().map(|object| &object.key).chain(&page.prefixes);
    let is_later = |rest: &str| rest > ".versions" && !rest.starts_with('/');
    names().all(|name| name == key) || names().filter_map(|name| name.strip_prefix(key)).any(is_later)
}

impl Bucket {
    /// Its marker for versions is in key order, so it skips whatever the previous page has lacked.
    pub(super) async fn seaweedfs_versions(
        &self,
        query: &RemoteQuery,
        start: Start<'_>,
    ) -> Result<RemotePage> {
        let query = RemoteQuery { limit: MAX_PAGE, ..query.clone() };
        let page = parse_page(&query, &self.request_page(&query, &query.prefix, start).await?)?;
        if page.next.is_some() && query.prefix.is_empty() {
            return Err(TransferError::Rejected(format!(
                "SeaweedFS can skip keys when it lists more than {MAX_PAGE} versions. Copy this bucket's current \
                 objects with a tool such as rclone"
            )));
        }
        if page.next.is_some() && !has_reached_key(&page, &query.prefix) {
            return Err(TransferError::Rejected(format!(
                "SeaweedFS cannot list this key's versions, because over {MAX_PAGE} others begin with its name"
            )));
        }
        Ok(page)
    }

    /// The token of the page is its last name.
    pub(super) async fn seaweedfs_objects(
        &self,
        query: &RemoteQuery,
        start: Start<'_>,
    ) -> Result<RemotePage> {
        let (Start::After(after) | Start::Token(after, _)) = start;
        // Each has a prefix and a `start-after`.
        let mut requests: Vec<_> = folders_listed_before(after)
            .filter(|folder| folder.starts_with(&query.prefix) && *folder != query.prefix)
            .map(|folder| (folder, String::new()))
            .collect();
        // With the prefix `a` and a marker in the folder `a`, the listing ends with that folder.
        if after.strip_prefix(&query.prefix).is_some_and(|rest| rest.starts_with('/')) {
            requests.push((query.prefix.clone(), format!("{}.{}", query.prefix, char::MAX)));
        }
        requests.push((query.prefix.clone(), after.to_owned()));

        let mut entries = Entries::new();
        let mut end: Option<String> = None;
        while let Some((prefix, marker)) = requests.pop() {
            let (mut found, has_more) = self.first_entries(query, &prefix, &marker, after).await?;
            if let Some(last) = found.keys().next_back().filter(|_| has_more)
                && end.as_ref().is_none_or(|end| last < end)
            {
                // The siblings of these folders are listed later, but can sort earlier.
                for (at, _) in last.match_indices('/') {
                    if at >= prefix.len() && after < &last[..=at] {
                        requests.push((last[..at].to_owned(), last[..at].to_owned()));
                    }
                }
                end = Some(last.clone());
            }
            entries.append(&mut found);
        }

        entries.retain(|name, _| end.as_ref().is_none_or(|end| name <= end));
        let next = end.map(|end| serde_json::json!([end, ""]).to_string());
        let mut page = RemotePage { next, ..RemotePage::default() };
        for (name, object) in entries {
            match object {
                Some(object) => page.objects.push(object),
                None => page.prefixes.push(name),
            }
        }
        Ok(page)
    }

    /// Lists from `marker` until a page has entries that sort after `after`. Also returns whether more follow.
    async fn first_entries(
        &self,
        query: &RemoteQuery,
        prefix: &str,
        marker: &str,
        after: &str,
    ) -> Result<(Entries, bool)> {
        let mut query = RemoteQuery { token: None, ..query.clone() };
        loop {
            let token = parse_token(&query)?;
            let start = token.as_ref().map_or(Start::After(marker), |[token, _]| Start::Token(token, ""));
            let mut page = parse_page(&query, &self.request_page(&query, prefix, start).await?)?;
            query.token = page.next.take();

            let mut entries = entries_of(page, &query);
            entries.retain(|name, _| name.as_str() > after);
            if !entries.is_empty() || query.token.is_none() {
                return Ok((entries, query.token.is_some()));
            }
            query.limit = MAX_PAGE;
        }
    }
}
