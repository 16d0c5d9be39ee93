//! Lists of images: Glance's filters, sort keys and pages.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Select};
use kodiak_service::page::{Filter, KEYSTONE, Page, Query};
use kodiak_service::{Error, Result, values};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::paging;
use crate::Images;
use crate::manager::{Deed, Rights};
use crate::model::{Consent, Image, Visibility};
use crate::store::{self, Viewer};

/// Images of a page, unless more are asked for.
const PAGE: usize = 25;

const SORT: &[Filter] = &[
    Filter::text("name"),
    Filter::text("status"),
    Filter::text("container_format"),
    Filter::text("disk_format"),
    Filter::number("size"),
    Filter::text("id"),
    Filter::number("created_at"),
    Filter::number("updated_at"),
];

/// The page that a query asks for.
pub async fn page(
    images: &Images,
    (viewer, rights): (&Viewer, &Rights),
    query: &Query,
) -> Result<Page<Image>> {
    let limit = paging::limit(query, PAGE)?;
    let listing = Listing::new(viewer, query, |name| rights.may(Deed::Read, name))?;
    if limit == 0 {
        return Ok(Page { items: Vec::new(), next: None });
    }
    if let Some(marker) = query.one("marker")? {
        // Others' images are no places to begin at.
        images.find(viewer, marker).await.map_err(|error| Error::invalid(error.to_string()))?;
    }
    let mut db = images.db.read().await?;
    let select = listing.select(limit, &mut db).await?;
    let mut asked = order(query)?;
    asked.push(("limit".into(), limit.to_string()));
    Query::new(asked).page(select, SORT, &mut db).await
}

/// The filters of a request, checked.
struct Listing<'a> {
    viewer: &'a Viewer,
    query: &'a Query,
    /// Every filter except the two below.
    filtered: Select<Image>,
    /// The visibilities that the images of other projects may have.
    visibilities: Vec<Visibility>,
    /// `member_status`, unless it is `all`.
    said: Option<Consent>,
}

impl<'a> Listing<'a> {
    fn new(viewer: &'a Viewer, query: &'a Query, is_seen: impl Fn(&str) -> bool) -> Result<Listing<'a>> {
        let unknown = |name: &str, value: &str| Error::invalid(format!("Invalid {name} value: {value}"));
        let said = match query.one("member_status")? {
            Some("all") => None,
            Some(said) => Some(Consent::called(said).ok_or_else(|| unknown("member_status", said))?),
            None => (!viewer.is_admin).then_some(Consent::Accepted),
        };
        let visibilities = match query.one("visibility")? {
            Some("all") => Visibility::ALL.to_vec(),
            Some(only) => vec![Visibility::called(only).ok_or_else(|| unknown("visibility", only))?],
            None => vec![Visibility::Public, Visibility::Shared, Visibility::Private],
        };
        let is_hidden = flag("os_hidden", query.one("os_hidden")?.unwrap_or("false"))?;
        let is_narrowed = ["id", "name", "owner"].iter().any(|name| query.get(name).is_some());
        let mut filtered = store::hidden(is_hidden, viewer.is_admin && !is_narrowed);
        for (name, value) in query.pairs() {
            filtered = filter(filtered, (name, value), &is_seen)?;
        }
        Ok(Listing { viewer, query, filtered, visibilities, said })
    }

    /// A query that includes the first `limit + 1` images after the marker, and none before it.
    async fn select(&self, limit: usize, db: &mut Connection) -> Result<Select<Image>> {
        let mut asked = order(self.query)?;
        asked.extend(self.query.get("marker").map(|marker| ("marker".into(), marker.into())));
        let select = Query::new(asked).ordered(KEYSTONE, self.filtered.clone(), SORT, db).await?;
        // These two have indexes of their own, and few matches.
        let is_lookup = ["id", "name"].iter().any(|name| self.query.get(name).is_some());
        match &self.viewer.project {
            Some(project) if !self.viewer.is_admin && !is_lookup => {
                let select = select.limit(i64::try_from(limit + 1).map_err(Error::internal)?);
                let mut sources = store::sources(&select, project, &self.visibilities, self.said);
                match self.query.get("owner") {
                    Some(owner) if owner == project => sources.truncate(1),
                    Some(_) => drop(sources.remove(0)),
                    None => {}
                }
                Ok(Select::new().among(sources))
            }
            _ => Ok(self.visible(select)),
        }
    }

    /// Applies the caller's view as one condition.
    fn visible(&self, select: Select<Image>) -> Select<Image> {
        let Listing { viewer, said, .. } = self;
        let select = match (&viewer.project, *said) {
            (Some(project), Some(said)) if viewer.is_admin => {
                store::without_other_status(select, project, said)
            }
            _ => store::visible(select, viewer, *said),
        };
        match (self.visibilities.as_slice(), &viewer.project) {
            ([only], _) => select.equal("visibility", *only),
            (all, _) if all.contains(&Visibility::Community) => select,
            (_, Some(project)) => select.and("owner = ? OR visibility <> 'community'", values![project]),
            (_, None) => select.and("visibility <> 'community'", values![]),
        }
    }
}

/// The list's address with the same filters.
pub fn again(path: &str, query: &Query, marker: Option<&str>) -> String {
    let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    let kept = query.pairs().filter(|(name, _)| *name != "marker");
    let pairs: Vec<String> = kept
        .chain(marker.map(|marker| ("marker", marker)))
        .map(|(name, value)| format!("{}={}", encoded(name), encoded(value)))
        .collect();
    let mark = if pairs.is_empty() { "" } else { "?" };
    format!("{path}{mark}{}", pairs.join("&"))
}

/// `sort=name:asc,size` or `sort_key=name&sort_dir=asc`; the newest first otherwise, and among equals.
fn order(query: &Query) -> Result<Vec<(String, String)>> {
    let all = |wanted: &'static str| {
        query.pairs().filter(move |(name, _)| *name == wanted).map(|(_, value)| value.trim().to_owned())
    };
    let (keys, directions): (Vec<_>, Vec<_>) = (all("sort_key").collect(), all("sort_dir").collect());
    let mut pairs: Vec<(String, String)> = match query.one("sort")? {
        Some(_) if keys.len() + directions.len() > 0 => {
            return Err(Error::invalid("Old and new sorting syntax cannot be combined"));
        }
        Some(sort) => {
            let pair = |key: &str| {
                let (key, direction) = key.split_once(':').unwrap_or((key, ""));
                let direction = Some(direction.trim()).filter(|direction| !direction.is_empty());
                (key.trim().to_owned(), direction.unwrap_or("desc").to_owned())
            };
            sort.split(',').map(pair).collect()
        }
        None if directions.len() > 1 && directions.len() != keys.len() => {
            return Err(Error::invalid("Number of sort dirs does not match the number of sort keys"));
        }
        None => {
            let direction = |at: usize| directions.get(at).or(directions.first()).cloned();
            let of = |(at, key)| (key, direction(at).unwrap_or_else(|| "desc".into()));
            let keys = if keys.is_empty() { vec!["created_at".into()] } else { keys };
            keys.into_iter().enumerate().map(of).collect()
        }
    };
    for key in ["created_at", "id"] {
        if !pairs.iter().any(|(known, _)| known == key) {
            pairs.push((key.into(), "desc".into()));
        }
    }
    let named = |(key, direction)| [("sort_key".to_owned(), key), ("sort_dir".to_owned(), direction)];
    Ok(pairs.into_iter().flat_map(named).collect())
}

fn filter(
    select: Select<Image>,
    (name, value): (&str, &str),
    is_seen: impl Fn(&str) -> bool,
) -> Result<Select<Image>> {
    Ok(match name {
        "limit" | "marker" | "sort" | "sort_key" | "sort_dir" | "member_status" | "visibility"
        | "os_hidden" => select,
        "protected" => select.equal("protected", flag(name, value)?),
        "tag" => store::marked(select, value.trim(), None),
        "name" => one_of(select, "name", value)?,
        "id" => one_of(select, "id", value)?,
        "status" => one_of(select, "status", value)?,
        "container_format" => one_of(select, "container_format", value)?,
        "disk_format" => one_of(select, "disk_format", value)?,
        "owner" => select.equal("owner", value),
        "checksum" => select.equal("checksum", value),
        "os_hash_algo" => select.equal("os_hash_algo", value),
        "os_hash_value" => select.equal("os_hash_value", value),
        "size" => select.equal("size", number(value)?),
        "min_ram" => select.equal("min_ram", number(value)?),
        "min_disk" => select.equal("min_disk", number(value)?),
        "virtual_size" => select.equal("virtual_size", number(value)?),
        "size_min" => select.and("size >= ?", values![number(value)?]),
        "size_max" => select.and("size <= ?", values![number(value)?]),
        "min_ram_min" => select.and("min_ram >= ?", values![number(value)?]),
        "min_ram_max" => select.and("min_ram <= ?", values![number(value)?]),
        "min_disk_min" => select.and("min_disk >= ?", values![number(value)?]),
        "min_disk_max" => select.and("min_disk <= ?", values![number(value)?]),
        "created_at" => since(select, "created_at", value)?,
        "updated_at" => since(select, "updated_at", value)?,
        "changes-since" => {
            return Err(Error::invalid("The \"changes-since\" filter is no longer available on v2."));
        }
        // Who looks for a value would learn it.
        _ if !is_seen(name) => select.and("1 = 0", values![]),
        _ => store::marked(select, name, Some(value)),
    })
}

fn flag(name: &str, value: &str) -> Result<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(Error::invalid(format!(
            "Invalid value '{value}' for '{name}' filter. Valid values are 'true' or 'false'."
        ))),
    }
}

fn number(value: &str) -> Result<i64> {
    value.parse().map_err(|_| Error::invalid("Unable to filter on a range with a non-numeric value."))
}

/// `a`, `eq:a` or `in:a,"b,c"`
fn one_of(select: Select<Image>, column: &'static str, value: &str) -> Result<Select<Image>> {
    match value.split_once(':') {
        None => Ok(select.equal(column, value)),
        Some(("eq", value)) => Ok(select.equal(column, value)),
        Some(("in", list)) => {
            let wanted = listed(list)?;
            let places = vec!["?"; wanted.len()].join(", ");
            let values = wanted.iter().flat_map(|value| values![value]).collect();
            Ok(select.and(&format!("{column} IN ({places})"), values))
        }
        Some((operator, _)) => {
            Err(Error::invalid(format!("Unable to filter by unknown operator '{operator}'.")))
        }
    }
}

/// Values between commas; those that have commas are in quotes.
fn listed(list: &str) -> Result<Vec<String>> {
    let (mut found, mut is_quoted) = (vec![String::new()], false);
    for letter in list.chars() {
        match (letter, found.last_mut()) {
            ('"', _) => is_quoted = !is_quoted,
            (',', _) if !is_quoted => found.push(String::new()),
            (letter, Some(last)) => last.push(letter),
            (_, None) => {}
        }
    }
    if is_quoted {
        return Err(Error::invalid("Invalid filter value: a quote is not closed."));
    }
    Ok(found)
}

/// `gte:2026-12-17T00:00:00Z`; without an operator it is that moment.
fn since(select: Select<Image>, column: &'static str, value: &str) -> Result<Select<Image>> {
    let (operator, time) = match value.split_once(':') {
        Some((operator @ ("gt" | "gte" | "lt" | "lte" | "eq" | "neq"), time)) => (operator, time),
        _ => ("eq", value),
    };
    let time: Timestamp = time.parse().map_err(|_| {
        Error::invalid(format!("Bad \"{column}\" query filter format. Use ISO 8601 DateTime notation."))
    })?;
    // Clients see whole seconds.
    let second = format!("({column} - {column} % 1000000)");
    let compared = match operator {
        "gt" => ">",
        "gte" => ">=",
        "lt" => "<",
        "lte" => "<=",
        "neq" => "<>",
        _ => "=",
    };
    Ok(select.and(&format!("{second} {compared} ?"), values![time]))
}

#[cfg(test)]
mod tests {
    use kodiak_service::db::Database;
    use kodiak_service::testing::on_each_database;

    use super::*;

    async fn plan(database: &Database, is_admin: bool, query: &str) -> String {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let query = Query::new(pairs.map(|(name, value)| (name.into(), value.into())).collect());
        let viewer = Viewer { project: Some("p".into()), is_admin };
        let mut db = database.read().await.unwrap();
        let select = Listing::new(&viewer, &query, |_| true).unwrap().select(10, &mut db).await.unwrap();
        let order = Query::new(order(&query).unwrap());
        let page = order.ordered(KEYSTONE, select, SORT, &mut db).await.unwrap();
        drop(db);
        page.limit(10).plan(database).await.unwrap()
    }

    #[tokio::test]
    async fn pages_are_read_in_the_order_of_an_index() {
        on_each_database(async |database| {
            database.migrate("image", store::MIGRATIONS).await.unwrap();
            let (marker, mut db) = (Image::new(None, Timestamp::now()), database.write().await.unwrap());
            store::insert(&mut db, &marker).await.unwrap();
            db.commit().await.unwrap();
            let after = format!("marker={}", marker.id);
            for query in ["", after.as_str()] {
                let plan = plan(&database, true, query).await;
                assert!(plan.contains("images_created"), "{plan}");
                assert!(!plan.contains("TEMP B-TREE") && !plan.contains("Sort"), "{plan}");
            }
            // PostgreSQL chooses among the other indexes by statistics, which an empty table lacks.
            let is_postgres = plan(&database, true, "").await.contains("cost=");
            for (is_admin, query, indexes) in [
                (false, "", "images_owner_created images_visibility image_members_member"),
                (false, after.as_str(), "images_owner_created images_visibility image_members_member"),
                (false, "tag=a&os_distro=b", "images_owner_created image_marks_name"),
                (false, "status=queued", "images_owner_status images_visibility"),
                (false, "visibility=shared", "images_owner_visibility image_members_member"),
                (false, "visibility=public", "images_owner_visibility images_visibility"),
                (false, "sort=name:asc", "images_owner_name"),
                (false, "name=a", "images_name"),
                (true, "name=a", "images_name"),
                (true, "owner=a", "images_owner_created"),
            ] {
                let plan = plan(&database, is_admin, query).await;
                assert!(
                    is_postgres || indexes.split(' ').all(|index| plan.contains(index)),
                    "{query}: {plan}"
                );
                assert!(!plan.contains("SCAN images") && !plan.contains("images_created"), "{query}: {plan}");
            }
        })
        .await;
    }

    #[test]
    fn values_with_commas_are_quoted() {
        assert_eq!(listed("a,\"b,c\",d").unwrap(), ["a", "b,c", "d"]);
        assert!(listed("\"a").is_err());
    }

    #[test]
    fn the_newest_come_first_unless_another_order_is_asked_for() {
        let keys = |query: &[(&str, &str)]| {
            let pairs = query.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let order = order(&Query::new(pairs))?;
            Ok::<_, Error>(order.into_iter().map(|(_, value)| value).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(keys(&[]).unwrap(), "created_at desc id desc");
        assert_eq!(keys(&[("sort", "name:asc,size")]).unwrap(), "name asc size desc created_at desc id desc");
        let old = [("sort_key", "id"), ("sort_key", "name"), ("sort_dir", "asc")];
        assert_eq!(keys(&old).unwrap(), "id asc name asc created_at desc");
        assert!(keys(&[("sort", "name"), ("sort_key", "id")]).is_err());
        assert!(keys(&[("sort_dir", "asc"), ("sort_dir", "desc")]).is_err());
    }
}
