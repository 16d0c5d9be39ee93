//! `GET /servers` and its filters.

use axum::extract::State;
use axum::response::Response;
use kodiak_service::page::Page;
use kodiak_service::{Error, Result};
use serde::Serialize;

use super::filters::{AddressFilter, predicate};
use super::view::{Purpose, Surroundings, view};
use crate::Compute;
use crate::api::call::{Call, unsupported_parameter};
use crate::api::versions::{CHANGES_BEFORE, STRICT_STATUS};
use crate::api::view::Link;
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::model::state::Status;
use crate::store::search::{self, Scan, Search};

/// The parameters that are neither the store's nor a [`predicate`].
const PARAMETERS: [&str; 11] = [
    "all_tenants",
    "changes-before",
    "changes-since",
    "config_drive",
    "deleted",
    "ip",
    "ip6",
    "locked",
    "project_id",
    "soft_deleted",
    "tenant_id",
];
/// Statuses of Nova's that no server has here.
const UNUSED_STATUSES: [&str; 4] = ["PASSWORD", "SHELVED", "SOFT_DELETED", "UNKNOWN"];

#[derive(Serialize)]
struct BriefView<'a> {
    id: &'a ServerId,
    name: &'a str,
    links: [Link; 2],
}

pub async fn brief(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let page = page(&compute, &call).await?;
    let views = page.items.iter().map(|it| BriefView {
        id: &it.id,
        name: &it.name,
        links: call.links("servers", &it.id),
    });
    call.list("servers", views.collect::<Vec<_>>(), page.next)
}

pub async fn detailed(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let page = page(&compute, &call).await?;
    let around = Surroundings::of(&compute, &page.items).await?;
    let views: Vec<_> = page.items.iter().map(|server| view(&call, server, &around, Purpose::List)).collect();
    call.list("servers", views, page.next)
}

async fn page(compute: &Compute, call: &Call) -> Result<Page<Server>> {
    call.permit()?;
    for (name, value) in call.query.pairs() {
        let is_about_hosts = |name: &str| matches!(name, "host" | "node");
        if (is_about_hosts(name) || (name == "sort_key" && is_about_hosts(value))) && !call.is_admin() {
            return Err(Error::Refused("Only administrators can filter or sort by host.".into()));
        }
    }
    let (search, addresses) = (conditions(call)?, AddressFilter::new(call)?);
    let mut scan = Scan::begin(&mut *compute.db.read().await?, &search, &call.query).await?;
    loop {
        // The connection is released before the network service is asked.
        let batch = scan.read(&mut *compute.db.read().await?).await?;
        let Some(mut servers) = batch else { return Ok(scan.page()) };
        addresses.apply(compute, &mut servers).await?;
        scan.keep(servers);
    }
}

/// Restricts the search to the token's project, or with `all_tenants` to the one that is named.
fn restrict_to_project(call: &Call, search: &mut Search) -> Result<()> {
    let named: Vec<&str> = call.query.all("project_id").chain(call.query.all("tenant_id")).collect();
    let project = if call.flag("all_tenants")? == Some(true) {
        call.context.permit_as("os_compute_api:servers:index:get_all_tenants", &Vec::new())?;
        named.first().copied()
    } else {
        Some(call.project()?)
    };
    // Without all_tenants, Nova lists the token's project whichever one is named. An empty list is safer.
    if named.iter().any(|named| Some(*named) != project) {
        search.statuses = Some(Vec::new());
    }
    search.project = project.map(ToOwned::to_owned);
    Ok(())
}

fn conditions(call: &Call) -> Result<Search> {
    let (changes, statuses) = (call.changes()?, statuses(call)?);
    call.accepts(CHANGES_BEFORE, "changes-before", &changes.before)?;
    if call.flag("soft_deleted")? == Some(true) {
        return Err(Error::invalid(
            "soft_deleted is not supported: deletes are never deferred. Use deleted.",
        ));
    }
    let wants_deleted = statuses.as_ref().is_some_and(|statuses| statuses.contains(&Status::Deleted));
    let deleted = match call.flag("deleted")? {
        // The openstack command sends deleted=False with every status.
        None | Some(false) if wants_deleted => None,
        // A client that follows changes has to learn of deletions too.
        None => changes.since.or(changes.before).is_none().then_some(false),
        chosen => chosen,
    };
    let mut search = Search {
        deleted,
        locked: call.flag("locked")?,
        config_drive: call.flag("config_drive")?,
        statuses,
        changed_since: changes.since,
        changed_before: changes.before,
        ..Search::default()
    };
    restrict_to_project(call, &mut search)?;
    for (name, value) in call.query.pairs().filter(|(name, _)| *name != "status" && !search::handles(name)) {
        call.query.one(name)?;
        let is_text = !value.is_empty() && regex_lite::escape(value) == value.replace('-', "\\-");
        if name == "name" && is_text {
            search.name_contains = Some(value.into());
        } else if !PARAMETERS.contains(&name) {
            search.predicates.push(predicate(call, name, value)?.ok_or_else(|| unsupported_parameter(name))?);
        }
    }
    Ok(search)
}

fn statuses(call: &Call) -> Result<Option<Vec<Status>>> {
    let mut statuses = None;
    for word in call.query.all("status").map(str::to_uppercase) {
        let status = Status::called(&word);
        if status.is_none() && call.has(STRICT_STATUS) && !UNUSED_STATUSES.contains(&&*word) {
            return Err(Error::invalid(format!("Invalid status value {word}.")));
        }
        statuses.get_or_insert_with(Vec::new).extend(status);
    }
    Ok(statuses)
}
