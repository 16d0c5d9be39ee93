//! Lists of flavors.

use kodiak_service::db::{Connection, Select, Value};
use kodiak_service::page::{Filter, Manner, Page, Query};
use kodiak_service::{Result, values};

use super::PAGES;
use crate::model::flavor::Flavor;

const IS_AVAILABLE: &str = "is_public = 1 OR REPLACE(projects, ?, '') <> projects";

const SORT_KEYS: &[Filter] = &[
    Filter::text("description"),
    Filter::text("flavorid").column("id"),
    Filter::text("id"),
    Filter::text("name"),
    Filter::flag("is_public"),
    Filter::number("ephemeral_gb").column("ephemeral_gib"),
    Filter::number("memory_mb").column("memory_mib"),
    Filter::number("root_gb").column("root_gib"),
    Filter::number("swap").column("swap_mib"),
    Filter::number("vcpus"),
];

/// Which flavors a list has.
pub enum Visibility<'a> {
    All,
    Private,
    /// The public ones and those that this project has access to.
    AvailableTo(&'a str),
    /// The private ones that this project has access to.
    SharedWith(&'a str),
}

pub struct Search<'a> {
    pub visibility: Visibility<'a>,
    pub min_memory_mib: i64,
    pub min_root_gib: i64,
}

/// The largest root disk of the flavors that a project may use, in GiB.
pub async fn largest_disk(db: &mut Connection, project: &str) -> Result<i64> {
    let select = Select::<Flavor>::new().and(IS_AVAILABLE, quoted(project));
    let largest = select.order("root_gib DESC".into()).limit(1).all(db).await?;
    Ok(largest.first().map_or(0, |flavor| flavor.root_gib))
}

/// Whether the project may use a flavor without extra specs.
pub async fn has_plain(db: &mut Connection, project: &str) -> Result<bool> {
    let select = Select::<Flavor>::new().and(IS_AVAILABLE, quoted(project)).equal("extra_specs", "{}");
    Ok(!select.limit(1).all(db).await?.is_empty())
}

fn quoted(project: &str) -> Vec<Value> {
    values![serde_json::Value::from(project).to_string()]
}

pub async fn page(db: &mut Connection, search: Search<'_>, query: &Query) -> Result<Page<Flavor>> {
    let sizes = values![search.min_memory_mib, search.min_root_gib];
    let select = Select::<Flavor>::new().and("memory_mib >= ? AND root_gib >= ?", sizes);
    let select = match search.visibility {
        Visibility::All => select,
        Visibility::Private => select.equal("is_public", false),
        Visibility::AvailableTo(project) => select.and(IS_AVAILABLE, quoted(project)),
        Visibility::SharedWith(project) => {
            select.and("is_public = 0 AND REPLACE(projects, ?, '') <> projects", quoted(project))
        }
    };
    let manner = Manner { key: Some("flavorid"), down: query.get("sort_dir") == Some("desc"), ..PAGES };
    let paging =
        query.pairs().filter(|(name, _)| matches!(*name, "limit" | "marker" | "sort_key" | "sort_dir"));
    let paging = Query::new(paging.map(|(name, value)| (name.into(), value.into())).collect());
    let Page { items, next } = paging.page_as(manner, select, SORT_KEYS, db).await?;
    let next = next.and(items.last()).map(|last| query.continued(&last.id, items.len()));
    Ok(Page { items, next })
}
