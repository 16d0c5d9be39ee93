//! Applies a request's filters, sort keys and paging to a list. [`super::filters`] declares what each list accepts.
//!
//! A declared filter takes effect in every microversion. Cinder drops one that is newer than the request or not open to
//! the caller, and then returns more than was asked for.

use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::page::{CINDER, Filter, MAX_PAGE, Manner, Page, Query};
use kodiak_service::{Error, Result, values};
use serde_json::{Map, Value, json};

use super::call::Call;
use super::dictionary;
use super::fields::flag;
use crate::Volumes;

/// The parameters that order a list and choose its page.
const PAGING: [&str; 6] = ["limit", "marker", "offset", "sort", "sort_key", "sort_dir"];
/// The other parameters that are not filters.
const OPTIONS: [&str; 4] = ["with_count", "all_tenants", "list_volume", "detail"];

/// Whether a parameter is meant as a filter.
pub fn is_filter(name: &str) -> bool {
    !PAGING.contains(&name) && !OPTIONS.contains(&name)
}

/// Splits a filter's name from the way it is compared: `name~` and `name__icontains` match a part of the text.
pub fn split_operator(name: &str) -> (&str, Option<&str>) {
    match (name.strip_suffix('~'), name.split_once("__")) {
        (Some(name), _) => (name, Some("icontains")),
        (None, Some((name, operator))) => (name, Some(operator)),
        (None, None) => (name, None),
    }
}

/// How a filter's value is compared. All but `Pairs`, `Holds` and `Matches` are sort keys too.
#[derive(Clone, Copy)]
pub enum Test {
    Text,
    /// Text that is stored in upper case, and matched in any.
    Upper,
    Integer,
    /// `gt:TIME,lte:TIME`
    Time,
    Flag,
    /// The column has each pair of a dictionary.
    Pairs,
    /// A pool, a backend or a node. It is for administrators only.
    Host,
    /// This SQL condition is true or false, as the value says.
    Holds(&'static str),
    /// This SQL condition holds. Its `?` is the value.
    Matches(&'static str),
}

/// A filter of a list.
#[derive(Clone, Copy)]
pub struct Field {
    name: &'static str,
    column: &'static str,
    test: Test,
}

impl Field {
    pub const fn new(name: &'static str, test: Test) -> Field {
        Field { name, column: name, test }
    }

    pub const fn text(name: &'static str) -> Field {
        Field::new(name, Test::Text)
    }

    /// Sets the column, if it has another name.
    pub const fn column(self, column: &'static str) -> Field {
        Field { column, ..self }
    }

    fn is_open_to(&self, call: &Call) -> bool {
        !matches!(self.test, Test::Host) || call.is_admin()
    }

    /// The same for the shared list code, if that can sort by it.
    fn shared(&self) -> Option<Filter> {
        let filter = match self.test {
            Test::Text | Test::Upper | Test::Host => Filter::text(self.name),
            Test::Integer => Filter::integer(self.name),
            Test::Time => Filter::time(self.name),
            Test::Flag => Filter::flag(self.name),
            Test::Pairs | Test::Holds(_) | Test::Matches(_) => return None,
        };
        Some(filter.column(self.column))
    }

    fn boolean(&self, call: &Call, value: &str) -> Result<bool> {
        if self.name == "bootable" && !call.knows(2) {
            return Ok(!value.eq_ignore_ascii_case("false"));
        }
        let invalid = || Error::invalid(format!("Invalid filter {}={value}. Use true or false.", self.name));
        flag(&value.to_lowercase()).ok_or_else(invalid)
    }
}

/// What a list accepts.
pub struct Listing {
    /// In groups, so that lists can share some.
    pub fields: &'static [&'static [Field]],
    /// Whether an administrator's unknown filter is refused. Cinder returns nothing for one in these lists, and ignores
    /// it in the others.
    pub refuses_unknown: bool,
}

impl Listing {
    fn open_to(&self, call: &Call) -> impl Iterator<Item = &'static Field> {
        self.fields.iter().copied().flatten().filter(move |field| field.is_open_to(call))
    }

    /// The field of a filter, or `None` if the filter is to be ignored.
    fn field(&self, call: &Call, name: &str) -> Result<Option<&'static Field>> {
        match self.fields.iter().copied().flatten().find(|field| field.name == name) {
            Some(field) if field.is_open_to(call) => Ok(Some(field)),
            Some(_) => {
                Err(Error::invalid(format!("Only administrators can filter by {name}. Remove the filter.")))
            }
            None if self.refuses_unknown && call.is_admin() => {
                let known: Vec<&str> = self.open_to(call).map(|field| field.name).collect();
                Err(Error::invalid(format!("Unknown filter {name}. Use one of: {}.", known.join(", "))))
            }
            None => Ok(None),
        }
    }
}

/// A request for a list, divided between this module and the shared list code.
struct Prepared<R> {
    select: Select<R>,
    /// The paging parameters, and the filters that `select` does not have yet.
    query: Query,
    filters: Vec<Filter>,
}

impl<R: Record + Clone> Prepared<R> {
    fn new(call: &Call, mut select: Select<R>, listing: &Listing) -> Result<Prepared<R>> {
        let mut shared = Vec::new();
        for (sent, value) in call.query.pairs() {
            if !is_filter(sent) {
                shared.push((sent.to_owned(), value.to_owned()));
                continue;
            }
            let (name, operator) = split_operator(sent);
            let Some(field) = listing.field(call, name)? else { continue };
            match (field.test, operator) {
                (Test::Text, Some(operator)) => {
                    shared.push((format!("{name}__{operator}"), value.to_owned()))
                }
                (_, Some(_)) => {
                    return Err(Error::invalid(format!(
                        "Invalid filter {sent}. Use {name} for an exact match."
                    )));
                }
                (Test::Text | Test::Integer | Test::Time, None) => {
                    shared.push((name.to_owned(), value.to_owned()))
                }
                (Test::Upper, None) => select = select.equal(field.column, value.to_uppercase()),
                (Test::Flag, None) => select = select.equal(field.column, field.boolean(call, value)?),
                (Test::Pairs, None) => select = with_pairs(select, field, value)?,
                (Test::Host, None) => select = on_host(select, field.column, value),
                (Test::Holds(condition), None) => {
                    let not = if field.boolean(call, value)? { "" } else { "NOT " };
                    select = select.and(&format!("{not}({condition})"), values![]);
                }
                (Test::Matches(condition), None) => select = select.and(condition, values![value]),
            }
        }
        let filters = listing.open_to(call).filter_map(Field::shared).collect();
        Ok(Prepared { select, query: Query::new(shared), filters })
    }

    /// The page after the marker and the `offset` entries that follow it.
    async fn page(&self, db: &mut Connection) -> Result<Page<R>> {
        let Prepared { select, query, filters } = self;
        let offset = match query.one("offset")?.map(str::parse::<usize>) {
            None | Some(Ok(0)) => return query.page_as(CINDER, select.clone(), filters, db).await,
            Some(Ok(offset)) if offset <= MAX_PAGE => offset,
            Some(_) => return Err(Error::invalid(format!("offset must be an integer from 0 to {MAX_PAGE}"))),
        };
        let (manner, skipping) = (Manner { most: offset, ..CINDER }, query.without(&["limit"]));
        let skipped = skipping.page_as(manner, select.clone(), filters, db).await?;
        let Some(last) = skipped.items.get(offset - 1) else {
            return Ok(Page { items: Vec::new(), next: None });
        };
        let rest = query.without(&["marker"]);
        let mut pairs: Vec<_> =
            rest.pairs().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        pairs.push(("marker".into(), last.id().to_owned()));
        let rest = Query::new(pairs);
        rest.page_as(CINDER, select.clone(), filters, db).await
    }
}

fn with_pairs<R: Record>(mut select: Select<R>, field: &Field, value: &str) -> Result<Select<R>> {
    let column = field.column;
    for (key, value) in dictionary::parse(field.name, value)? {
        // Responses add these two keys to a volume's metadata, but they are stored elsewhere.
        let (derived, bound) = match (R::TABLE, column, key.as_str(), value.as_str()) {
            ("volumes", "metadata", "readonly", Some(flag @ ("True" | "False"))) => {
                (" OR readonly = ?", values![flag == "True"])
            }
            ("volumes", "metadata", "attached_mode", Some(mode)) => {
                (" OR id IN (SELECT volume_id FROM volume_attachments WHERE mode = ?)", values![mode])
            }
            _ => ("", values![]),
        };
        // A quote within a string is escaped, so only a whole pair can match.
        let pair = format!(",{}:{value}", Value::from(key));
        let condition = format!("REPLACE(',' || SUBSTR({column}, 2), ?, '') <> ',' || SUBSTR({column}, 2)");
        select = select.and(&(condition + derived), values![pair].into_iter().chain(bound).collect());
    }
    Ok(select)
}

/// `NODE` and `NODE@BACKEND` match the pools below them too.
fn on_host<R: Record>(select: Select<R>, column: &str, host: &str) -> Select<R> {
    let length = host.chars().count() + 1;
    let condition = format!("{column} = ? OR SUBSTR({column}, 1, {length}) IN (?, ?)");
    select.and(&condition, values![host, format!("{host}@"), format!("{host}#")])
}

/// A page of a list.
pub struct Listed<R> {
    pub items: Vec<R>,
    /// The query string of the next page.
    next: Option<String>,
    /// The entries on all pages, if the request asks for that.
    count: Option<i64>,
}

impl Call {
    /// The requested page of `visible`, which is all that the caller may see of the list.
    pub async fn page<R: Record + Clone>(
        &self,
        volumes: &Volumes,
        visible: Select<R>,
        listing: &Listing,
    ) -> Result<Listed<R>> {
        let prepared = Prepared::new(self, visible.clone(), listing)?;
        let mut db = volumes.db.read().await?;
        if let Some(marker) = self.query.one("marker")?.filter(|_| !self.is_admin())
            && visible.equal("id", marker).first(&mut db).await?.is_none()
        {
            return Err(Error::not_found("marker", marker));
        }
        let Page { items, next } = prepared.page(&mut db).await?;
        let last = items.last().filter(|_| next.is_some());
        let next = last.map(|last| self.query.without(&["offset"]).continued(last.id(), items.len()));
        let Prepared { select, query, filters } = prepared;
        let count = match self.knows(45) && self.switch("with_count")? {
            true => Some(query.count(select, &filters, &mut db).await?),
            false => None,
        };
        Ok(Listed { items, next, count })
    }

    /// All of `visible` that passes the request's filters.
    pub async fn filtered<R: Record + Clone>(
        &self,
        db: &mut Connection,
        visible: Select<R>,
        listing: &Listing,
    ) -> Result<Select<R>> {
        let Prepared { select, query, filters } = Prepared::new(self, visible, listing)?;
        let query = query.without(&PAGING);
        query.ordered(CINDER, select, &filters, db).await
    }

    /// `{"volumes": […], "volumes_links": […], "count": 3}`
    pub fn list<R>(&self, name: &str, page: &Listed<R>, show: impl Fn(&R) -> Value) -> Map<String, Value> {
        let mut body = Map::new();
        body.insert(name.into(), page.items.iter().map(show).collect());
        if let Some(next) = &page.next {
            let href = format!("{}{}?{next}", self.base, self.path);
            body.insert(format!("{name}_links"), json!([{ "rel": "next", "href": href }]));
        }
        if let Some(count) = page.count {
            body.insert("count".into(), count.into());
        }
        body
    }
}

/// Moves the links from `groups_links` to `group_links`, as Cinder names them in some lists. python-cinderclient and
/// openstacksdk look only for the first name, so a page of the maximum size has both.
pub fn renamed(mut body: Map<String, Value>, name: &str) -> Value {
    let plural = format!("{name}s_links");
    let is_full =
        body.get(&format!("{name}s")).and_then(Value::as_array).is_some_and(|it| it.len() >= CINDER.most);
    let links = if is_full { body.get(&plural).cloned() } else { body.remove(&plural) };
    if let Some(links) = links {
        body.insert(format!("{name}_links"), links);
    }
    body.into()
}
