//! `/os-simple-tenant-usage`: the hours that servers have existed, weighted by their current flavors.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::call::of;
use kodiak_service::clock::Timestamp;
use kodiak_service::page::{Page, Query};
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::Call;
use super::versions::USAGE_PAGES;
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

/// The usage of one page of servers, by project.
async fn report(
    compute: &Compute,
    call: &Call,
    project: Option<String>,
    detailed: bool,
) -> Result<Page<ProjectUsage>> {
    let now = Timestamp::now();
    let (start, end) = (call.time("start")?.unwrap_or(now), call.time("end")?.unwrap_or(now));
    if start > end {
        return Err(Error::invalid("Invalid start time. The start time cannot occur after the end time."));
    }
    let period = Period { start, stop: end.min(now) };
    let search =
        Search { project, ran_after: Some(start), ran_before: Some(period.stop), ..Search::default() };
    let paging = call.query.pairs().filter(|(name, _)| matches!(*name, "limit" | "marker"));
    let paging = Query::new(paging.map(|(name, value)| (name.into(), value.into())).collect());
    let page = store::search::page(&mut *compute.db.read().await?, &search, &paging).await?;
    let next = page.next.and(page.items.last()).map(|last| call.query.continued(&last.id, page.items.len()));
    let mut projects: BTreeMap<String, ProjectUsage> = BTreeMap::new();
    for usage in page.items.into_iter().map(|server| server_usage(server, period)) {
        let total = projects.entry(usage.tenant_id.clone()).or_insert_with_key(|project| ProjectUsage {
            tenant_id: project.clone(),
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
    }
    Ok(Page { items: projects.into_values().collect(), next: next.filter(|_| call.has(USAGE_PAGES)) })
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
