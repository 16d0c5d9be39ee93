//! `GET /servers` and its filters.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::response::Response;
use kodiak_service::page::Page;
use kodiak_service::{Error, Result};
use regex_lite::{Regex, RegexBuilder};
use serde::Serialize;

use super::view::{Purpose, Surroundings, view};
use crate::Compute;
use crate::api::call::Call;
use crate::api::versions::{CHANGES_BEFORE, STRICT_STATUS};
use crate::api::view::Link;
use crate::model::devices::NicMapping;
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::model::state::Status;
use crate::store::search::{self, Predicate, Search};

/// The parameters that [`conditions`] reads.
const PARAMETERS: [&str; 18] = [
    "all_tenants",
    "changes-before",
    "changes-since",
    "config_drive",
    "deleted",
    "description",
    "display_name",
    "ip",
    "ip6",
    "locked",
    "name",
    "not-tags",
    "not-tags-any",
    "project_id",
    "status",
    "tags",
    "tags-any",
    "tenant_id",
];
/// Statuses of Nova's that no server has here.
const UNUSED_STATUSES: [&str; 4] = ["PASSWORD", "SHELVED", "SOFT_DELETED", "UNKNOWN"];
/// The memory that one compiled filter may take, in bytes.
const MAX_REGEX: usize = 64 << 10;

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
    let around = Surroundings::of(&compute, &call, &page.items).await?;
    let views: Vec<_> = page.items.iter().map(|server| view(&call, server, &around, Purpose::List)).collect();
    call.list("servers", views, page.next)
}

async fn page(compute: &Compute, call: &Call) -> Result<Page<Server>> {
    call.permit()?;
    for (name, value) in call.query.pairs() {
        if !(PARAMETERS.contains(&name) || search::handles(name)) {
            return Err(Error::invalid(format!("The query parameter {name} is not supported.")));
        }
        let is_about_hosts = |name: &str| matches!(name, "host" | "node");
        if (is_about_hosts(name) || (name == "sort_key" && is_about_hosts(value))) && !call.is_admin() {
            return Err(Error::Refused("Only administrators can filter or sort by host.".into()));
        }
    }
    let search = conditions(call)?;
    search::page(&mut *compute.db.read().await?, &search, &call.query).await
}

fn project(call: &Call) -> Result<Option<String>> {
    let named = call.query.get("project_id").or(call.query.get("tenant_id"));
    if call.flag("all_tenants")? == Some(true) {
        call.context.permit_as("os_compute_api:servers:index:get_all_tenants", &Vec::new())?;
        return Ok(named.map(ToOwned::to_owned));
    }
    // Nova's documented rule: without all_tenants, the token's project is listed whichever one is named.
    call.project().map(|project| Some(project.to_owned()))
}

fn conditions(call: &Call) -> Result<Search> {
    let (changed_since, changed_before) = (call.time("changes-since")?, call.time("changes-before")?);
    call.accepts(CHANGES_BEFORE, "changes-before", &changed_before)?;
    if changed_since.zip(changed_before).is_some_and(|(since, before)| since > before) {
        return Err(Error::invalid("changes-since must not be later than changes-before."));
    }
    let statuses = statuses(call)?;
    // A client that follows changes has to learn of deletions too.
    let follows_changes = changed_since.or(changed_before).is_some();
    let wants_deleted = statuses.as_ref().is_some_and(|statuses| statuses.contains(&Status::Deleted));
    let mut search = Search {
        project: project(call)?,
        deleted: call.flag("deleted")?.or((!follows_changes && !wants_deleted).then_some(false)),
        locked: call.flag("locked")?,
        config_drive: call.flag("config_drive")?,
        statuses,
        changed_since,
        changed_before,
        ..Search::default()
    };
    for (name, value) in call.query.pairs().filter(|(_, value)| !value.is_empty()) {
        match name {
            "name" | "display_name" if regex_lite::escape(value) == value.replace('-', "\\-") => {
                search.name_contains = Some(value.into());
            }
            _ => search.predicates.extend(predicate(name, value)?),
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

/// A pattern that is no regular expression is searched for as text: clients look servers up by any name.
fn regex(pattern: &str) -> Result<Regex> {
    let either = format!("(?:{pattern})|{}", regex_lite::escape(pattern));
    let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(MAX_REGEX).build();
    let regex = build(pattern).and_then(|_| build(&either)).or_else(|_| build(&regex_lite::escape(pattern)));
    regex.map_err(|_| Error::invalid("The filter's pattern is too long."))
}

fn predicate(name: &str, value: &str) -> Result<Option<Predicate>> {
    let tags: BTreeSet<String> = value.split(',').map(ToOwned::to_owned).collect();
    let matching = |texts: fn(&Server) -> Vec<String>| -> Result<Predicate> {
        let regex = regex(value)?;
        Ok(Box::new(move |server| texts(server).iter().any(|text| regex.is_match(text))))
    };
    Ok(Some(match name {
        "name" | "display_name" => matching(|server| vec![server.name.clone()])?,
        "description" => matching(|server| Vec::from_iter(server.description.clone()))?,
        "ip" => matching(|server| addresses(server, true))?,
        "ip6" => matching(|server| addresses(server, false))?,
        "tags" => Box::new(move |server| tags.is_subset(&server.details.tags)),
        "tags-any" => Box::new(move |server| !tags.is_disjoint(&server.details.tags)),
        "not-tags" => Box::new(move |server| !tags.is_subset(&server.details.tags)),
        "not-tags-any" => Box::new(move |server| tags.is_disjoint(&server.details.tags)),
        _ => return Ok(None),
    }))
}

fn addresses(server: &Server, ipv4: bool) -> Vec<String> {
    let addresses =
        server.details.nics.iter().filter_map(NicMapping::plugged).flat_map(|port| &port.addresses);
    addresses.filter(|address| address.ip.is_ipv4() == ipv4).map(|address| address.ip.to_string()).collect()
}
