//! Lists of servers.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Value};
use kodiak_service::page::{Filter, Manner, Page, Query};
use kodiak_service::{Error, Result, values};

use super::PAGES;
use crate::model::server::Server;
use crate::model::state::Status;

const SORT_KEYS: &[Filter] = &[
    Filter::text("availability_zone").column("zone"),
    Filter::text("display_description").column("description"),
    Filter::text("display_name").column("name"),
    Filter::text("host"),
    Filter::text("hostname"),
    Filter::text("image_ref").column("image_id"),
    Filter::text("key_name"),
    Filter::text("node").column("host"),
    Filter::text("project_id"),
    Filter::text("task_state"),
    Filter::text("user_id"),
    Filter::text("uuid").column("id"),
    Filter::text("vm_state"),
    Filter::flag("config_drive"),
    Filter::flag("locked"),
    Filter::number("created_at"),
    Filter::number("launch_index"),
    Filter::number("launched_at"),
    Filter::number("terminated_at"),
    Filter::number("updated_at"),
];

/// The query parameters that ask for one value of a text column.
const EXACT: [(&str, &str); 12] = [
    ("availability_zone", "zone"),
    ("flavor", "flavor_id"),
    ("host", "host"),
    ("hostname", "hostname"),
    ("image", "image_id"),
    ("image_ref", "image_id"),
    ("key_name", "key_name"),
    ("node", "host"),
    ("reservation_id", "reservation_id"),
    ("task_state", "task_state"),
    ("user_id", "user_id"),
    ("vm_state", "vm_state"),
];

/// Whether a [`Scan`] reads this query parameter itself.
pub fn handles(parameter: &str) -> bool {
    EXACT.iter().any(|(name, _)| *name == parameter) || is_paging(parameter) || parameter == "uuid"
}

fn is_paging(parameter: &str) -> bool {
    matches!(parameter, "limit" | "marker" | "sort_key" | "sort_dir")
}

/// A condition that SQL cannot express on both databases.
pub type Predicate = Box<dyn Fn(&Server) -> bool + Send + Sync>;

/// The conditions of a list, other than those that a [`Scan`] takes from the query.
#[derive(Default)]
pub struct Search {
    pub project: Option<String>,
    pub deleted: Option<bool>,
    pub locked: Option<bool>,
    pub config_drive: Option<bool>,
    pub statuses: Option<Vec<Status>>,
    pub name_contains: Option<String>,
    pub changed_since: Option<Timestamp>,
    pub changed_before: Option<Timestamp>,
    /// Servers that ran at some time after this.
    pub ran_after: Option<Timestamp>,
    /// Servers that ran at some time before this.
    pub ran_before: Option<Timestamp>,
    pub predicates: Vec<Predicate>,
}

impl Search {
    fn select(&self, query: &Query) -> Select<Server> {
        let mut select = Select::new();
        let mut add = |condition: &str, values: Option<Vec<Value>>| {
            if let Some(values) = values {
                select = std::mem::take(&mut select).and(condition, values);
            }
        };
        add("project_id = ?", self.project.as_ref().map(|project| values![project]));
        add("deleted = ?", self.deleted.map(|flag| values![flag]));
        add("locked = ?", self.locked.map(|flag| values![flag]));
        add("config_drive = ?", self.config_drive.map(|flag| values![flag]));
        add("REPLACE(name, ?, '') <> name", self.name_contains.as_ref().map(|part| values![part]));
        add("updated_at >= ?", self.changed_since.map(|time| values![time]));
        add("updated_at <= ?", self.changed_before.map(|time| values![time]));
        add("terminated_at IS NULL OR terminated_at > ?", self.ran_after.map(|time| values![time]));
        add("launched_at < ?", self.ran_before.map(|time| values![time]));
        for (parameter, column) in EXACT.into_iter().chain([("uuid", "id")]) {
            if query.get(parameter).is_some() {
                select = select.one_of(column, query.all(parameter));
            }
        }
        match &self.statuses {
            Some(statuses) => select.one_of("status", statuses),
            None => select,
        }
    }
}

/// The paging parameters of `query`, with the values of `replaced` instead of its own.
fn paging(query: &Query, replaced: &[(&str, &str)]) -> Query {
    let kept =
        query.pairs().filter(|(name, _)| is_paging(name) && replaced.iter().all(|(new, _)| new != name));
    Query::new(
        kept.chain(replaced.iter().copied()).map(|(name, value)| (name.into(), value.into())).collect(),
    )
}

/// Reads batches of servers until a page is full. The caller may remove servers from a batch before it keeps it.
pub struct Scan<'a> {
    search: &'a Search,
    query: &'a Query,
    limit: usize,
    /// The paging parameters of the next batch, unless the list has ended.
    window: Option<Query>,
    items: Vec<Server>,
}

impl<'a> Scan<'a> {
    pub async fn begin(db: &mut Connection, search: &'a Search, query: &'a Query) -> Result<Scan<'a>> {
        // The position of another project's server would show that it exists, and what it is sorted by.
        if let (Some(marker), Some(project)) = (query.get("marker"), &search.project)
            && Server::get(db, marker).await?.is_none_or(|server| server.project_id != *project)
        {
            return Err(Error::invalid(format!("The marker {marker} could not be found.")));
        }
        let limit =
            query.get("limit").and_then(|limit| limit.parse().ok()).unwrap_or(PAGES.most).min(PAGES.most);
        Ok(Scan { search, query, limit, window: Some(paging(query, &[])), items: Vec::new() })
    }

    /// The next servers that pass the search, or `None` if the page is complete.
    pub async fn read(&mut self, db: &mut Connection) -> Result<Option<Vec<Server>>> {
        let is_full = !self.items.is_empty() && self.items.len() >= self.limit;
        let Some(window) = self.window.take().filter(|_| !is_full) else { return Ok(None) };
        let manner = Manner { down: self.query.get("sort_dir") != Some("asc"), ..PAGES };
        let Page { mut items, next } =
            window.page_as(manner, self.search.select(self.query), SORT_KEYS, db).await?;
        let last = next.and(items.last());
        self.window = last.map(|last| paging(self.query, &[("marker", &last.id), ("limit", "200")]));
        items.retain(|server| self.search.predicates.iter().all(|holds| holds(server)));
        Ok(Some(items))
    }

    pub fn keep(&mut self, servers: Vec<Server>) {
        self.items.extend(servers);
    }

    pub fn page(self) -> Page<Server> {
        let Scan { query, limit, mut items, .. } = self;
        items.truncate(limit);
        let next = items.last().filter(|_| items.len() == limit).map(|last| query.continued(&last.id, limit));
        Page { items, next }
    }
}

/// One page of the servers that pass the search.
pub async fn page(db: &mut Connection, search: &Search, query: &Query) -> Result<Page<Server>> {
    let mut scan = Scan::begin(db, search, query).await?;
    while let Some(servers) = scan.read(db).await? {
        scan.keep(servers);
    }
    Ok(scan.page())
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::model::flavor::Flavor;
    use crate::model::server::Details;
    use crate::store::MIGRATIONS;

    #[tokio::test]
    async fn a_page_after_a_marker_is_read_from_an_index_without_sorting() {
        on_each_database(async |database| {
            database.migrate("compute", MIGRATIONS).await.unwrap();
            let mut db = database.read().await.unwrap();
            let flavor = Flavor::get(&mut db, "1").await.unwrap().unwrap();
            let marker = Server::new("p", "u", "marker", Details::new(flavor));
            marker.insert(&mut db).await.unwrap();
            let query = Query::new(vec![("marker".into(), marker.id.to_string())]);
            for (project, deleted) in [(Some("p"), Some(false)), (None, Some(false)), (Some("p"), None)] {
                let search = Search { project: project.map(String::from), deleted, ..Search::default() };
                let select = query.ordered(PAGES, search.select(&query), SORT_KEYS, &mut db).await.unwrap();
                let plan = select.limit(100).plan(&database).await.unwrap();
                let seeks = plan.contains("created_at<") || plan.contains("created_at <=");
                assert!(seeks && !plan.contains("TEMP B-TREE") && !plan.contains("Sort"), "{plan}");
            }
        })
        .await;
    }
}
