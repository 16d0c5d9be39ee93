//! Lists: filters, sort keys, and pages that begin after a marker.

mod filter;
mod order;
#[cfg(test)]
mod tests;

use axum::extract::FromRequestParts;
use http::request::Parts;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::db::{Connection, Record, Select};
use crate::error::{Error, Result};
use crate::fields;
use crate::unsupported::Unsupported;

pub use filter::Filter;

/// Most entries of one page, asked for or not. A longer list says that it was cut off.
pub const MAX_PAGE: usize = 10_000;

/// What lists are like where services differ.
#[derive(Clone, Copy, Debug)]
pub struct Manner {
    /// Most entries of one page.
    pub most: usize,
    /// What they are sorted by if nothing was asked for; the id decides between equals.
    pub key: Option<&'static str>,
    /// Whether they are sorted downwards unless something else was asked for.
    pub down: bool,
    /// Whether a full page names a next one although that may be empty, and 0 entries may be asked for.
    pub full_goes_on: bool,
    /// Whether a marker that there is not is answered 404, not 400.
    pub marker_is_thing: bool,
}

/// Keystone's lists.
pub const KEYSTONE: Manner =
    Manner { most: MAX_PAGE, key: None, down: false, full_goes_on: false, marker_is_thing: false };
/// Cinder's lists: the newest comes first.
pub const CINDER: Manner =
    Manner { most: 1000, key: Some("created_at"), down: true, full_goes_on: true, marker_is_thing: true };

/// What came behind the path's `?`.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Query> {
        let read = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
        read.map(|query| Query(query.0)).map_err(|error| Error::invalid(error.to_string()))
    }
}

/// A part of a list.
#[derive(Clone, Debug)]
pub struct Page<R> {
    /// In their order.
    pub items: Vec<R>,
    /// What to ask for the next part, behind a `?`.
    pub next: Option<String>,
}

impl Query {
    /// What a service has made of what was sent in its own way.
    pub fn new(pairs: Vec<(String, String)>) -> Query {
        Query(pairs)
    }

    /// Names and values, as they were sent.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The first value of this name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Every value of a repeated parameter.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs().filter(move |(known, _)| *known == name).map(|(_, value)| value)
    }

    /// The value of a parameter that takes only one. Repeating it with another value is an error.
    pub fn one(&self, name: &str) -> Result<Option<&str>> {
        let first = self.get(name);
        match self.all(name).find(|value| Some(*value) != first) {
            Some(other) => Err(unusable(name, other, "send this parameter only once")),
            None => Ok(first),
        }
    }

    /// Whether it is there and not `0` or `false`: `?effective` says yes.
    pub fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| fields::flag(&value.to_ascii_lowercase()) != Some(false))
    }

    /// Like [`Query::flag`], but a value that is not a boolean is an error.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>> {
        self.one(name)?.map(|value| parse_boolean(name, value)).transpose()
    }

    /// A copy without these parameters.
    pub fn without(&self, names: &[&str]) -> Query {
        Query(self.0.iter().filter(|(name, _)| !names.contains(&name.as_str())).cloned().collect())
    }

    /// Refuses the first of these parameters that has a value other than a neutral one.
    pub fn refuse(&self, unsupported: &[Unsupported]) -> Result<()> {
        for (name, value) in self.pairs() {
            if let Some(known) = unsupported.iter().find(|known| known.name == without_suffix(name)) {
                known.check("query parameter", value)?;
            }
        }
        Ok(())
    }

    /// Those that the filters let through, in the order and from the marker on that were asked for.
    pub async fn page<R: Record>(
        &self,
        select: Select<R>,
        filters: &[Filter],
        db: &mut Connection,
    ) -> Result<Page<R>> {
        self.page_as(KEYSTONE, select, filters, db).await
    }

    /// The same in another service's manner.
    pub async fn page_as<R: Record>(
        &self,
        manner: Manner,
        select: Select<R>,
        filters: &[Filter],
        db: &mut Connection,
    ) -> Result<Page<R>> {
        let least = if manner.full_goes_on { 0 } else { 1 };
        let limit = match self.one("limit")?.map(str::parse::<usize>) {
            None => manner.most,
            Some(Ok(limit)) if limit >= least => limit.min(manner.most),
            Some(_) => {
                let text =
                    format!("Invalid input for field 'limit': must be an integer of at least {least}.");
                return Err(Error::invalid(text));
            }
        };
        let select = self.ordered(manner, select, filters, db).await?;
        let mut items = select.limit(i64::try_from(limit + 1).unwrap_or(i64::MAX)).all(db).await?;
        let cut_off = items.len() > limit || (manner.full_goes_on && items.len() == limit);
        items.truncate(limit);
        let last = items.last().filter(|_| cut_off);
        let next = last.map(|last| self.continued(last.id(), limit));
        Ok(Page { items, next })
    }

    /// The query of a page without its limit: filtered, sorted and starting after the marker.
    pub async fn ordered<R: Record>(
        &self,
        manner: Manner,
        select: Select<R>,
        filters: &[Filter],
        db: &mut Connection,
    ) -> Result<Select<R>> {
        let keys = order::keys::<R>(self, manner, filters)?;
        let mut select = self.filtered(select, filters)?;
        if let Some(marker) = self.one("marker")? {
            let found = R::get(db, marker).await?;
            let found = found.ok_or_else(|| match manner.marker_is_thing {
                true => Error::not_found("marker", marker),
                false => Error::invalid(format!("The marker {marker} could not be found.")),
            })?;
            select = order::after(select, &keys, &found);
        }
        let order: Vec<String> = keys.iter().map(order::Key::order).collect();
        Ok(select.order(order.join(", ")))
    }

    /// How many the filters let through.
    pub async fn count<R: Record>(
        &self,
        select: Select<R>,
        filters: &[Filter],
        db: &mut Connection,
    ) -> Result<i64> {
        Ok(self.filtered(select, filters)?.count(db).await?)
    }

    /// A repeated filter narrows the list each time. It must not widen it: policies check only the first value.
    fn filtered<R: Record>(&self, mut select: Select<R>, filters: &[Filter]) -> Result<Select<R>> {
        for (parameter, value) in self.pairs() {
            let name = without_suffix(parameter);
            if let Some(filter) = filters.iter().find(|filter| filter.name == name) {
                select = filter.apply(select, parameter, value)?;
            }
        }
        Ok(select)
    }

    /// The query string of the page after `marker`.
    pub fn continued(&self, marker: &str, limit: usize) -> String {
        let kept = self.0.iter().filter(|(name, _)| !matches!(name.as_str(), "marker" | "limit"));
        let (marker, limit) =
            (("marker".to_owned(), marker.to_owned()), ("limit".to_owned(), limit.to_string()));
        let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let pairs = kept.chain([&limit, &marker]);
        let pairs: Vec<String> =
            pairs.map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
        pairs.join("&")
    }
}

/// `name` of `name__contains`.
fn without_suffix(parameter: &str) -> &str {
    parameter.split_once("__").map_or(parameter, |(name, _)| name)
}

/// A parameter without a value is true.
fn parse_boolean(name: &str, value: &str) -> Result<bool> {
    let parsed = if value.is_empty() { Some(true) } else { fields::flag(&value.to_ascii_lowercase()) };
    parsed.ok_or_else(|| unusable(name, value, "use true or false"))
}

fn unusable(name: &str, value: &str, advice: &str) -> Error {
    Error::invalid(format!("Invalid query parameter {name}={value}: {advice}."))
}
