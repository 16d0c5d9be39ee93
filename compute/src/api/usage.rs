//! `/os-simple-tenant-usage`: the hours that servers have existed, weighted by their current flavors.

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::call::of;
use kodiak_service::clock::Timestamp;
use kodiak_service::page::{Page, Query};
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::Call;
use super::versions::{UNIFORM_RESPONSES, USAGE_PAGES};
use super::view::{time, wrap};
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::store::search::Search;
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    Routes::new().get("/v2.1/os-simple-tenant-usage", "os_compute_api:os-simple-tenant-usage:list", list).get(
        "/v2.1/os-simple-tenant-usage/{project}",
        "os_compute_api:os-simple-tenant-usage:show",
        show,
    )
}

view! {
    #[derive(Default)]
    struct ProjectUsage {
        tenant_id: String,
        start: String,
        stop: String,
        total_hours: f64,
        total_vcpus_usage: f64,
        total_memory_mb_usage: f64,
        total_local_gb_usage: f64,
    } optional {
        server_usages: Vec<ServerUsage>,
    }
}

#[derive(Serialize)]
struct ServerUsage {
    instance_id: ServerId,
    name: String,
    tenant_id: String,
    flavor: String,
    state: &'static str,
    vcpus: i64,
    memory_mb: i64,
    local_gb: i64,
    hours: f64,
    uptime: u64,
    started_at: String,
    ended_at: Option<String>,
}

#[derive(Clone, Copy)]
struct Period {
    start: Timestamp,
    stop: Timestamp,
}

fn server_usage(server: Server, period: Period) -> ServerUsage {
    let (flavor, launched) = (&server.details.flavor, server.launched_at.unwrap_or(server.created_at));
    let end = server.terminated_at.unwrap_or_else(Timestamp::now);
    ServerUsage {
        flavor: flavor.name.clone(),
        state: if server.deleted { "terminated" } else { server.vm_state.word() },
        vcpus: flavor.vcpus,
        memory_mb: flavor.memory_mib,
        local_gb: flavor.root_gib + flavor.ephemeral_gib,
        hours: end.min(period.stop).since(launched.max(period.start)).as_secs_f64() / 3600.0,
        uptime: end.since(launched).as_secs(),
        started_at: time(launched),
        ended_at: server.terminated_at.map(time),
        instance_id: server.id,
        name: server.name,
        tenant_id: server.project_id,
    }
}

/// Adds a server to the last total, or to a new one if it is of the next project.
fn add(totals: &mut Vec<ProjectUsage>, usage: ServerUsage, period: Period, detailed: bool) {
    let mut total =
        totals.pop_if(|total| total.tenant_id == usage.tenant_id).unwrap_or_else(|| ProjectUsage {
            tenant_id: usage.tenant_id.clone(),
            start: time(period.start),
            stop: time(period.stop),
            ..ProjectUsage::default()
        });
    total.total_hours += usage.hours;
    total.total_vcpus_usage += usage.hours * usage.vcpus as f64;
    total.total_memory_mb_usage += usage.hours * usage.memory_mb as f64;
    total.total_local_gb_usage += usage.hours * usage.local_gb as f64;
    if detailed {
        total.server_usages.get_or_insert_default().push(usage);
    }
    totals.push(total);
}

/// The usage of one page of servers, by project. Microversions without pages get every server.
///
/// Servers are ordered by project, because clients take the last server of the last project as the next marker.
async fn report(
    compute: &Compute,
    call: &Call,
    project: Option<String>,
    detailed: bool,
) -> Result<Page<ProjectUsage>> {
    call.check_query(UNIFORM_RESPONSES, &["detailed", "end", "limit", "marker", "start"])?;
    let now = Timestamp::now();
    let (start, end) = (call.time("start")?.unwrap_or(now), call.time("end")?.unwrap_or(now));
    if start > end {
        return Err(Error::invalid("Invalid start time. The start time cannot occur after the end time."));
    }
    let period = Period { start, stop: end.min(now) };
    let order = project.is_none().then_some(("sort_key", "project_id"));
    let order: Vec<_> = order.into_iter().chain([("sort_key", "created_at"), ("sort_dir", "asc")]).collect();
    let search =
        Search { project, ran_after: Some(start), ran_before: Some(period.stop), ..Search::default() };
    let (mut totals, mut marker) = (Vec::new(), call.query.get("marker").map(ToOwned::to_owned));
    let limit = call.query.get("limit").filter(|_| call.has(USAGE_PAGES));
    loop {
        let paging = [("limit", limit), ("marker", marker.as_deref())];
        let paging = paging.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(order.clone());
        let paging = Query::new(paging.map(|(name, value)| (name.into(), value.into())).collect());
        let page = store::search::page(&mut *compute.db.read().await?, &search, &paging).await?;
        marker = page.next.and(page.items.last()).map(|last| last.id.to_string());
        let next = marker.as_ref().map(|marker| call.query.continued(marker, page.items.len()));
        for server in page.items {
            add(&mut totals, server_usage(server, period), period, detailed);
        }
        if next.is_none() || call.has(USAGE_PAGES) {
            return Ok(Page { items: totals, next });
        }
    }
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let page = report(&compute, &call, None, call.flag("detailed")?.unwrap_or(false)).await?;
    call.list("tenant_usages", page.items, page.next)
}

#[derive(Serialize)]
struct NoUsage {}

async fn show(State(compute): State<Compute>, call: Call, Path(project): Path<String>) -> Result<Response> {
    call.context.permit(&of(&project))?;
    let mut page = report(&compute, &call, Some(project), true).await?;
    match page.items.pop() {
        Some(usage) => call.list("tenant_usage", usage, page.next),
        None => wrap("tenant_usage", NoUsage {}),
    }
}
