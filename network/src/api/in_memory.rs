//! Filters, sorting, pages and `fields` for the short lists that are not tables: agents, quotas and the like.

use std::cmp::Ordering;

use axum::Json;
use kodiak_service::body::Attributes;
use kodiak_service::call::Caller;
use kodiak_service::fields::flag;
use kodiak_service::page::Query;
use kodiak_service::{Error, Result};
use serde::Serialize;
use serde_json::Value;

use super::crud::{Link, only_fields};
use crate::store::listing::{page_size, unknown_filter};

const NOT_FILTERS: &[&str] = &["fields", "limit", "marker", "sort_key", "sort_dir"];

/// A list that is built in memory.
pub struct Collection {
    pub plural: &'static str,
    /// The attribute that identifies an item, and that `marker` names.
    pub key: &'static str,
    /// The other attributes to filter and sort by.
    pub attributes: &'static [&'static str],
}

impl Collection {
    pub fn respond(
        &self,
        caller: &Caller,
        items: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<Json<Value>> {
        let query = &caller.query;
        let items = items.into_iter().map(serde_json::to_value).collect::<Result<Vec<_>, _>>();
        let mut items = items.map_err(Error::internal)?;
        self.sort(&mut items, query)?;
        if let Some(marker) = query.one("marker")? {
            let at = items.iter().position(|item| item[self.key] == marker);
            items.drain(..=at.ok_or_else(|| Error::not_found("marker", marker))?);
        }
        for (name, _) in query.pairs().filter(|(name, _)| !NOT_FILTERS.contains(name)) {
            if !self.has(name) {
                return Err(unknown_filter(name));
            }
            items.retain(|item| query.all(name).any(|wanted| is_equal(&item[name], wanted)));
        }
        let limit = page_size(query)?;
        let mut body = Attributes::new();
        if items.len() > limit {
            items.truncate(limit);
            let next = query.continued(items[limit - 1][self.key].as_str().unwrap_or_default(), limit);
            let links = [Link { rel: "next", href: format!("{}{}?{next}", caller.base, caller.path) }];
            body.insert(
                format!("{}_links", self.plural),
                serde_json::to_value(links).map_err(Error::internal)?,
            );
        }
        let items = items.into_iter().map(|item| only_fields(item, query)).collect::<Result<_>>()?;
        body.insert(self.plural.to_owned(), Value::Array(items));
        Ok(Json(body.into()))
    }

    fn has(&self, name: &str) -> bool {
        name == self.key || self.attributes.contains(&name)
    }

    fn sort(&self, items: &mut [Value], query: &Query) -> Result<()> {
        let (keys, directions): (Vec<&str>, Vec<&str>) =
            (query.all("sort_key").collect(), query.all("sort_dir").collect());
        if ![0, keys.len()].contains(&directions.len()) {
            return Err(Error::invalid("The number of sort_key and sort_dir parameters must be the same."));
        }
        // The sort is stable, so the most significant key comes last.
        for (at, key) in keys.into_iter().enumerate().rev() {
            if !self.has(key) {
                return Err(Error::invalid(format!("'{key}' is not a valid sort_key for this resource.")));
            }
            match directions.get(at).copied() {
                None | Some("asc") => items.sort_by(|a, b| compare(&a[key], &b[key])),
                Some("desc") => items.sort_by(|a, b| compare(&b[key], &a[key])),
                Some(other) => {
                    return Err(Error::invalid(format!("sort_dir must be asc or desc, not '{other}'.")));
                }
            }
        }
        Ok(())
    }
}

fn is_equal(value: &Value, wanted: &str) -> bool {
    match value {
        Value::Bool(value) => flag(&wanted.to_lowercase()) == Some(*value),
        Value::Null => wanted.is_empty(),
        other => other == wanted,
    }
}

fn compare(a: &Value, b: &Value) -> Ordering {
    (a.as_bool(), a.as_str()).cmp(&(b.as_bool(), b.as_str()))
}
