//! Lists: filters, sort keys, and pages that begin after a marker.

use axum::extract::FromRequestParts;
use http::request::Parts;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::db::{Connection, Record, Select, Value};
use crate::error::{Error, Result};
use crate::values;

/// Most entries of one page, asked for or not. A longer list says that it was cut off.
pub const MAX_PAGE: usize = 10_000;
/// Sort keys of one request.
const MAX_KEYS: usize = 8;

/// What may be asked of a list.
#[derive(Clone, Copy, Debug)]
pub struct Filter {
    name: &'static str,
    column: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Text,
    Flag,
    Number,
    Integer,
}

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

impl Filter {
    /// A text: `name`, and also `name__contains`, `name__startswith`, `name__endswith`, each with an `i` before it
    /// (`name__icontains`) if case is to be ignored.
    pub const fn text(name: &'static str) -> Filter {
        Filter { name, column: name, kind: Kind::Text }
    }

    /// Yes or no: `enabled`.
    pub const fn flag(name: &'static str) -> Filter {
        Filter { name, column: name, kind: Kind::Flag }
    }

    /// A number that is not below 0, or none, which comes before all: only for sorting.
    pub const fn number(name: &'static str) -> Filter {
        Filter { name, column: name, kind: Kind::Number }
    }

    /// A whole number that can be asked for: `size`.
    pub const fn integer(name: &'static str) -> Filter {
        Filter { name, column: name, kind: Kind::Integer }
    }

    /// The column, if it has another name.
    pub const fn column(self, column: &'static str) -> Filter {
        Filter { column, ..self }
    }

    /// What is compared when sorting: null is the least in both databases.
    fn sorted<R: Record>(&self) -> String {
        let position = R::COLUMNS.iter().position(|column| *column == self.column);
        match self.kind {
            // No index serves an expression.
            _ if position.and_then(|at| R::NULLABLE.get(at)) == Some(&false) => self.column.to_owned(),
            Kind::Text => format!("COALESCE({}, '')", self.column),
            Kind::Flag => self.column.to_owned(),
            Kind::Number | Kind::Integer => format!("COALESCE({}, -1)", self.column),
        }
    }
}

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

    /// Whether it is there and not `0` or `false`: `?effective` says yes.
    pub fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(yes)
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
        let limit = match self.get("limit").map(str::parse::<usize>) {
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
        let keys = self.keys::<R>(manner, filters)?;
        let mut select = self.filtered(select, filters);
        if let Some(marker) = self.get("marker") {
            let found = R::get(db, marker).await?;
            let found = found.ok_or_else(|| match manner.marker_is_thing {
                true => Error::not_found("marker", marker),
                false => Error::invalid(format!("The marker {marker} could not be found.")),
            })?;
            select = after(select, &keys, &found);
        }
        let order: Vec<String> = keys.iter().map(Key::order).collect();
        Ok(select.order(order.join(", ")))
    }

    /// How many the filters let through.
    pub async fn count<R: Record>(
        &self,
        select: Select<R>,
        filters: &[Filter],
        db: &mut Connection,
    ) -> Result<i64> {
        Ok(self.filtered(select, filters).count(db).await?)
    }

    fn filtered<R: Record>(&self, mut select: Select<R>, filters: &[Filter]) -> Select<R> {
        for (name, value) in &self.0 {
            let (name, how) = name.split_once("__").unwrap_or((name, ""));
            let Some(filter) = filters.iter().find(|filter| filter.name == name) else { continue };
            let column = filter.column;
            match filter.kind {
                Kind::Text => {}
                Kind::Flag => {
                    select = select.equal(column, yes(value));
                    continue;
                }
                Kind::Number => continue,
                Kind::Integer => {
                    select = match value.parse::<i64>() {
                        Ok(value) => select.equal(column, value),
                        Err(_) => select.and("1 = 0", Vec::new()),
                    };
                    continue;
                }
            }
            let (how, value, column) = match how.strip_prefix('i') {
                Some(how) => (how, value.to_lowercase(), format!("LOWER({column})")),
                None => (how, value.clone(), column.to_owned()),
            };
            // Not LIKE: whether that minds case depends on the database.
            select = match how {
                "" | "exact" => select.and(&format!("{column} = ?"), values![value]),
                "contains" if !value.is_empty() => {
                    select.and(&format!("REPLACE({column}, ?, '') <> {column}"), values![value])
                }
                "startswith" => {
                    let length = value.chars().count();
                    select.and(&format!("SUBSTR({column}, 1, {length}) = ?"), values![value])
                }
                "endswith" => {
                    let length = value.chars().count();
                    let end = format!("SUBSTR({column}, LENGTH({column}) - {length} + 1)");
                    select.and(&format!("LENGTH({column}) >= {length} AND {end} = ?"), values![value])
                }
                _ => select,
            };
        }
        select
    }

    /// By `sort_key` and `sort_dir`, which may come several times, or `sort=KEY:DIR,KEY`; at last by the id.
    fn keys<R: Record>(&self, manner: Manner, filters: &[Filter]) -> Result<Vec<Key>> {
        let usual = if manner.down { "desc" } else { "asc" };
        let all = |name: &'static str| self.0.iter().filter(move |(known, _)| known == name);
        let mut directions = all("sort_dir").map(|(_, direction)| direction.as_str());
        let mut wanted: Vec<(&str, &str)> =
            all("sort_key").map(|(_, key)| (key.as_str(), directions.next().unwrap_or(usual))).collect();
        let short = all("sort").flat_map(|(_, keys)| keys.split(','));
        wanted.extend(short.map(|key| key.split_once(':').unwrap_or((key, usual))));
        if wanted.is_empty() {
            wanted.extend(manner.key.map(|key| (key, usual)));
        }
        wanted.truncate(MAX_KEYS);
        let mut keys = Vec::new();
        for (name, direction) in wanted {
            let down = match direction {
                "asc" => false,
                "desc" => true,
                _ => {
                    return Err(Error::invalid(format!(
                        "Unknown sort direction, must be 'desc' or 'asc': {direction}."
                    )));
                }
            };
            let filter = filters.iter().find(|filter| filter.name == name);
            let filter =
                filter.ok_or_else(|| Error::invalid(format!("Sort key supplied is invalid: {name}.")))?;
            keys.push(Key { expression: filter.sorted::<R>(), column: filter.column, down });
        }
        if !keys.iter().any(|key: &Key| key.column == "id") {
            keys.push(Key { expression: "id".into(), column: "id", down: manner.down });
        }
        Ok(keys)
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

fn yes(value: &str) -> bool {
    !matches!(value.to_ascii_lowercase().as_str(), "0" | "false" | "no" | "off")
}

struct Key {
    expression: String,
    column: &'static str,
    down: bool,
}

impl Key {
    fn order(&self) -> String {
        format!("{}{}", self.expression, if self.down { " DESC" } else { "" })
    }
}

/// What comes after the marker: later by the first key, or equal there and later by the next one, …
fn after<R: Record>(mut select: Select<R>, keys: &[Key], marker: &R) -> Select<R> {
    let values = marker.values();
    let value = |key: &Key| {
        let value = R::COLUMNS.iter().position(|column| *column == key.column).and_then(|at| values.get(at));
        match value {
            Some(Value::Text(None)) | None => Value::Text(Some(String::new())),
            Some(Value::Integer(None)) => Value::Integer(Some(-1)),
            Some(value) => value.clone(),
        }
    };
    // Implied by the condition below, but only this form lets the database seek in an index.
    if let Some(first) = keys.first() {
        let from = if first.down { "<=" } else { ">=" };
        select = select.and(&format!("{} {from} ?", first.expression), vec![value(first)]);
    }
    let (mut ways, mut arguments) = (Vec::new(), Vec::new());
    for (at, key) in keys.iter().enumerate() {
        let (equal, later) = (&keys[..at], if key.down { "<" } else { ">" });
        let mut way: Vec<String> = equal.iter().map(|key| format!("{} = ?", key.expression)).collect();
        way.push(format!("{} {later} ?", key.expression));
        ways.push(format!("({})", way.join(" AND ")));
        arguments.extend(equal.iter().chain([key]).map(value));
    }
    select = select.and(&ways.join(" OR "), arguments);
    select
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::{Migration, execute};
    use crate::record;
    use crate::testing::on_each_database;

    record! {
        #[derive(Clone, Debug)]
        struct Thing in "things" {
            id: String,
            name: Option<String>,
            enabled: bool,
        }
    }

    const FILTERS: &[Filter] = &[Filter::text("name"), Filter::flag("enabled")];
    const TABLES: &[Migration] = &[Migration {
        version: 1,
        sql: "CREATE TABLE things (id TEXT PRIMARY KEY, name TEXT, enabled BIGINT NOT NULL)",
    }];

    async fn ids(db: &mut Connection, query: &str) -> Result<String> {
        let uri = format!("/?{query}").parse().unwrap();
        let query = Query(axum::extract::Query::try_from_uri(&uri).unwrap().0);
        let page = query.page(Select::<Thing>::new(), FILTERS, db).await?;
        let ids: String = page.items.iter().map(|thing| thing.id.as_str()).collect();
        Ok(ids + page.next.as_deref().unwrap_or(""))
    }

    #[tokio::test]
    async fn lists_are_filtered_sorted_and_continued() {
        on_each_database(async |database| {
            database.migrate("things", TABLES).await.unwrap();
            let mut db = database.write().await.unwrap();
            let things =
                [("a", Some("Zoo"), 1), ("b", Some("zoo"), 0), ("c", None, 1), ("d", Some("a%b"), 1)];
            for (id, name, enabled) in things {
                let sql = "INSERT INTO things (id, name, enabled) VALUES ($1, $2, $3)";
                execute(&mut db, sql, values![id, name, i64::from(enabled)]).await.unwrap();
            }
            for (query, expected) in [
                ("", "abcd"),
                ("unknown=1", "abcd"),
                ("name=zoo", "b"),
                ("name__contains=oo", "ab"),
                ("name__contains=%25", "d"),
                ("name__icontains=ZO", "ab"),
                ("name__startswith=z", "b"),
                ("name__iendswith=OO", "ab"),
                ("name__endswith=longer-than-the-name", ""),
                ("enabled=false", "b"),
                ("enabled=1&limit=2", "acenabled=1&limit=2&marker=c"),
                ("enabled=1&limit=2&marker=c", "d"),
                ("sort=enabled:desc,name", "cadb"),
                ("sort_key=enabled&sort_dir=desc&sort_key=name&marker=c", "adb"),
                ("sort_key=enabled&sort_dir=desc&sort_key=name&marker=a", "db"),
            ] {
                let found = ids(&mut db, query).await.unwrap();
                // Which of "Zoo" and "a%b" comes first is the database's collation.
                assert_eq!(found.replace("da", "ad"), expected, "{query}");
            }
            for query in ["limit=0", "limit=x", "marker=x", "sort_key=id%3B", "sort=name:up"] {
                assert!(matches!(ids(&mut db, query).await, Err(Error::Invalid(_))), "{query}");
            }
        })
        .await;
    }
}
