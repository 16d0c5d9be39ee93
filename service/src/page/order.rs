//! Sort keys, and the condition that continues a sorted list after a marker.

use super::{Filter, Manner, Query};
use crate::db::{Record, Select, Value};
use crate::error::{Error, Result};

/// Sort keys of one request.
const MAX_KEYS: usize = 8;

pub(super) struct Key {
    expression: String,
    column: &'static str,
    down: bool,
}

impl Key {
    pub(super) fn order(&self) -> String {
        format!("{}{}", self.expression, if self.down { " DESC" } else { "" })
    }

    /// Compares the key with its value in the marker's row.
    fn compare<R: Record>(&self, operator: &str, marker: &R, arguments: &mut Vec<Value>) -> String {
        let Key { expression, column, .. } = self;
        let position = R::COLUMNS.iter().position(|known| known == column);
        let Some(value) = position.and_then(|at| marker.values().into_iter().nth(at)) else {
            // The key is computed, so only the database has its value.
            arguments.push(Value::Text(Some(marker.id().to_owned())));
            return format!("({expression}) {operator} (SELECT {expression} FROM {} WHERE id = ?)", R::TABLE);
        };
        arguments.push(match value {
            Value::Text(None) => Value::Text(Some(String::new())),
            Value::Integer(None) => Value::Integer(Some(-1)),
            value => value,
        });
        format!("{expression} {operator} ?")
    }
}

/// A sort key as the client named it.
struct Requested<'a> {
    name: &'a str,
    direction: Option<&'a str>,
}

fn requested(query: &Query) -> Result<Vec<Requested<'_>>> {
    let mut directions = query.all("sort_dir");
    let mut keys: Vec<Requested<'_>> =
        query.all("sort_key").map(|name| Requested { name, direction: directions.next() }).collect();
    for key in query.all("sort").flat_map(|keys| keys.split(',')) {
        keys.push(match key.split_once(':') {
            Some((name, direction)) => Requested { name: name.trim(), direction: Some(direction.trim()) },
            None => Requested { name: key.trim(), direction: None },
        });
    }
    // Without keys, one direction applies to the default key.
    if let Some(extra) = directions.nth(usize::from(keys.is_empty())) {
        return Err(Error::invalid(format!("sort_dir={extra} has no sort_key. Add one, or remove it.")));
    }
    if keys.len() > MAX_KEYS {
        return Err(Error::invalid(format!("Too many sort keys: {}. Use at most {MAX_KEYS}.", keys.len())));
    }
    Ok(keys)
}

/// By `sort_key` and `sort_dir`, which may come several times, or `sort=KEY:DIR,KEY`; at last by the id.
pub(super) fn keys<R: Record>(query: &Query, manner: Manner, filters: &[Filter]) -> Result<Vec<Key>> {
    let is_down = |direction: Option<&str>| match direction {
        None => Ok(manner.down),
        Some("asc") => Ok(false),
        Some("desc") => Ok(true),
        Some(other) => {
            Err(Error::invalid(format!("Unknown sort direction, must be 'desc' or 'asc': {other}.")))
        }
    };
    let mut wanted = requested(query)?;
    if wanted.is_empty() {
        wanted.extend(manner.key.map(|name| Requested { name, direction: query.get("sort_dir") }));
    }
    let mut keys: Vec<Key> = Vec::new();
    for Requested { name, direction } in wanted {
        let down = is_down(direction)?;
        let filter = filters.iter().find(|filter| filter.name == name);
        let filter =
            filter.ok_or_else(|| Error::invalid(format!("Sort key supplied is invalid: {name}.")))?;
        keys.push(Key { expression: filter.sorted::<R>(), column: filter.column, down });
    }
    if !keys.iter().any(|key| key.column == "id") {
        let down = match keys.first() {
            None => is_down(query.get("sort_dir"))?,
            // As in Cinder and Nova. One index then serves both directions.
            Some(first) if manner.key.is_some() => first.down,
            Some(_) => manner.down,
        };
        keys.push(Key { expression: "id".into(), column: "id", down });
    }
    Ok(keys)
}

/// What comes after the marker: later by the first key, or equal there and later by the next one, …
pub(super) fn after<R: Record>(mut select: Select<R>, keys: &[Key], marker: &R) -> Select<R> {
    // Implied by the condition below, but only this form lets the database seek in an index.
    if let Some(first) = keys.first() {
        let mut arguments = Vec::new();
        let from = first.compare(if first.down { "<=" } else { ">=" }, marker, &mut arguments);
        select = select.and(&from, arguments);
    }
    let (mut ways, mut arguments) = (Vec::new(), Vec::new());
    for (at, key) in keys.iter().enumerate() {
        let mut way: Vec<String> =
            keys[..at].iter().map(|earlier| earlier.compare("=", marker, &mut arguments)).collect();
        way.push(key.compare(if key.down { "<" } else { ">" }, marker, &mut arguments));
        ways.push(format!("({})", way.join(" AND ")));
    }
    select.and(&ways.join(" OR "), arguments)
}
