//! The paging parameters that Glance's lists share: `limit`, `marker`, `sort_key` and `sort_dir`.

use kodiak_service::db::{Record, Select};
use kodiak_service::page::{Filter, Page, Query};
use kodiak_service::{Error, Result};
use serde_json::Value;

use super::query::again;
use crate::Images;

/// The largest `limit`. A larger one is reduced to this.
pub const MAX_PAGE: usize = 1000;

/// The page size of a request.
pub fn limit(query: &Query, default: usize) -> Result<usize> {
    match query.one("limit")?.map(str::parse::<usize>) {
        None => Ok(default),
        Some(Ok(limit)) => Ok(limit.min(MAX_PAGE)),
        Some(Err(_)) => Err(Error::invalid("limit param must be a positive integer")),
    }
}

/// Sort keys with their directions, for lists that take one `sort_key`. The default is newest first.
pub fn order(query: &Query) -> Result<Vec<(&str, &str)>> {
    let key = query.one("sort_key")?.unwrap_or("created_at");
    let direction = query.one("sort_dir")?.unwrap_or("desc");
    let tie_break = (key != "created_at").then_some(("created_at", direction));
    Ok([(key, direction)].into_iter().chain(tie_break).collect())
}

/// The page that a client asks for.
pub struct Request<'a> {
    pub limit: usize,
    /// The id of the last row of the previous page.
    pub marker: Option<String>,
    /// Sort keys with their directions.
    pub order: Vec<(&'a str, &'a str)>,
}

impl Request<'_> {
    /// Reads the page. `keys` are the allowed sort keys.
    pub async fn page<R: Record>(
        self,
        images: &Images,
        select: Select<R>,
        keys: &[Filter],
    ) -> Result<Page<R>> {
        if self.limit == 0 {
            return Ok(Page { items: Vec::new(), next: None });
        }
        let mut pairs = vec![("limit".to_owned(), self.limit.to_string())];
        for (key, direction) in self.order {
            pairs.extend([("sort_key".into(), key.into()), ("sort_dir".into(), direction.into())]);
        }
        pairs.extend(self.marker.map(|marker| ("marker".into(), marker)));
        Query::new(pairs).page(select, keys, &mut *images.db.read().await?).await
    }
}

/// Adds the `next` link to a list that continues after `marker`.
pub fn link(body: &mut Value, path: &str, query: &Query, marker: Option<&str>) {
    if marker.is_some() {
        body["next"] = again(path, query, marker).into();
    }
}
