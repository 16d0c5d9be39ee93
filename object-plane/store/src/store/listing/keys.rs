//! Common prefixes of names of the form `KEY NUL ID`, which versions and multipart uploads have.
//!
//! A replica would also find a delimiter such as `.` in the ID, so the proxy groups these names itself.

use kodiak_storage_api::{Entry, ListQuery, Page};

use crate::store::{Store, StoreError};

/// Names that a round requests for each entry that the round before it has added. Large groups are thus skipped
/// after a few names, and small ones are read in batches.
const NAMES_PER_ENTRY: usize = 8;

impl Store {
    /// A page in which `delimiter` applies only to keys. The query must have no delimiter of its own.
    #[doc(hidden)]
    pub async fn list_by_keys(
        &self,
        (account, container): (&str, &str),
        mut query: ListQuery,
        delimiter: &str,
    ) -> Result<Page, StoreError> {
        let limit = query.limit;
        let start = query.marker.clone();
        let mut page = Page::default();
        let mut added: usize = 0;
        loop {
            query.limit = (added.max(1) * NAMES_PER_ENTRY).min(limit + 1);
            let rows = self.list_objects(account, container, query.clone()).await?;

            added = 0;
            for row in rows.entries {
                let entry = match common_prefix(row.name(), &query.prefix, delimiter) {
                    Some(prefix) => Entry::Prefix(prefix.to_owned()),
                    None => row.clone(),
                };
                let name = entry.name();
                query.marker = Some(match entry {
                    Entry::Prefix(_) if !query.reverse => {
                        format!("{name}\u{10ffff}").max(row.name().to_owned())
                    }
                    _ => name.to_owned(),
                });
                let last = page.entries.last().map(Entry::name).or(start.as_deref());
                if last.is_some_and(|last| if query.reverse { name >= last } else { name <= last }) {
                    continue;
                }
                if page.entries.len() == limit {
                    page.truncated = true;
                    return Ok(page);
                }
                page.entries.push(entry);
                added += 1;
            }
            if !rows.truncated {
                return Ok(page);
            }
        }
    }
}

/// The key through the first delimiter after the prefix.
fn common_prefix<'a>(name: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let (key, _) = name.rsplit_once('\0')?;
    key.get(..prefix.len() + key.strip_prefix(prefix)?.find(delimiter)? + delimiter.len())
}
