//! Lists of images: Glance's filters, sort keys and pages.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Select;
use kodiak_service::page::{Filter, Page, Query};
use kodiak_service::{Error, Result, values};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::Images;
use crate::manager::{Deed, Rights};
use crate::model::{Consent, Image, Visibility};
use crate::store::{self, Viewer};

/// Images of a page, unless more are asked for.
const PAGE: usize = 25;
/// However many are asked for.
const MAX_PAGE: usize = 1000;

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
    let limit = match query.get("limit").map(str::parse::<usize>) {
        None => PAGE,
        Some(Ok(limit)) => limit.min(MAX_PAGE),
        Some(Err(_)) => return Err(Error::invalid("limit param must be a positive integer")),
    };
    let select = select(viewer, query, |name| rights.may(Deed::Read, name))?;
    if limit == 0 {
        return Ok(Page { items: Vec::new(), next: None });
    }
    let mut asked = order(query)?;
    asked.push(("limit".into(), limit.to_string()));
    if let Some(marker) = query.get("marker") {
        // Others' images are no places to begin at.
        images.find(viewer, marker).await.map_err(|error| Error::invalid(error.to_string()))?;
        asked.push(("marker".into(), marker.into()));
    }
    let mut db = images.db.read().await?;
    Query::new(asked).page(select, SORT, &mut db).await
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
    let mut pairs: Vec<(String, String)> = match query.get("sort") {
        Some(_) if keys.len() + directions.len() > 0 => {
            return Err(Error::invalid("Old and new sorting syntax cannot be combined"));
        }
        Some(sort) => {
            let pair = |key: &str| match key.trim().split_once(':') {
                Some((key, direction)) => (key.to_owned(), direction.to_owned()),
                None => (key.trim().to_owned(), "desc".to_owned()),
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

fn select(viewer: &Viewer, query: &Query, is_seen: impl Fn(&str) -> bool) -> Result<Select<Image>> {
    let said = match query.get("member_status").unwrap_or("accepted") {
        "all" => None,
        said => Some(Consent::called(said).ok_or_else(|| Error::invalid(format!("Invalid status: {said}")))?),
    };
    let mut select = store::visible(Select::new(), viewer, said);
    select = match (query.get("visibility"), &viewer.project) {
        (Some("all"), _) => select,
        (Some(wanted), _) => {
            let known = Visibility::called(wanted);
            let known = known.ok_or_else(|| Error::invalid(format!("Invalid visibility value: {wanted}")))?;
            select.equal("visibility", known)
        }
        (None, Some(project)) => select.and("owner = ? OR visibility <> 'community'", values![project]),
        (None, None) => select.and("visibility <> 'community'", values![]),
    };
    select = select.equal("os_hidden", flag("os_hidden", query.get("os_hidden").unwrap_or("false"))?);
    for (name, value) in query.pairs() {
        select = filter(select, (name, value), &is_seen)?;
    }
    Ok(select)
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
    use kodiak_service::page::KEYSTONE;
    use kodiak_service::testing::on_each_database;

    use super::*;

    #[tokio::test]
    async fn pages_are_read_in_the_order_of_an_index() {
        on_each_database(async |database| {
            database.migrate("image", store::MIGRATIONS).await.unwrap();
            let (marker, mut db) = (Image::new(None, Timestamp::now()), database.write().await.unwrap());
            store::insert(&mut db, &marker).await.unwrap();
            db.commit().await.unwrap();
            for (is_admin, marker) in [(false, None), (true, None), (false, Some(marker.id))] {
                let viewer = Viewer { project: Some("p".into()), is_admin };
                let visible = select(&viewer, &Query::default(), |_| true).unwrap();
                let mut asked = order(&Query::default()).unwrap();
                asked.extend(marker.map(|id| ("marker".into(), id)));
                let mut db = database.read().await.unwrap();
                let page = Query::new(asked).ordered(KEYSTONE, visible, SORT, &mut db).await.unwrap();
                drop(db);
                let plan = page.limit(10).plan(&database).await.unwrap();
                assert!(plan.contains("images_created"), "{plan}");
                assert!(!plan.contains("TEMP B-TREE") && !plan.contains("Sort"), "{plan}");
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
