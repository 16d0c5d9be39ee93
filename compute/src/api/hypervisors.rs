//! `/os-hypervisors`

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;
use serde_json::Value;

use super::call::Call;
use super::services::{PublicId, check_id, public_id};
use super::versions::{
    BRIEF_HYPERVISORS, CPU_INFO_OBJECT, HYPERVISOR_PAGES, SERVICE_UUID, UNIFORM_RESPONSES,
};
use super::view::wrap;
use crate::model::guest::ServerId;
use crate::model::host::{Host, HostState};
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    const RULE: &str = "os_compute_api:os-hypervisors";
    Routes::new()
        .get("/v2.1/os-hypervisors", RULE, async |State(compute), call| list(compute, call, false).await)
        .get("/v2.1/os-hypervisors/detail", RULE, async |State(compute), call| {
            list(compute, call, true).await
        })
        .get("/v2.1/os-hypervisors/statistics", RULE, statistics)
        .get("/v2.1/os-hypervisors/{id}", RULE, show)
        .get("/v2.1/os-hypervisors/{id}/uptime", RULE, show_uptime)
        .get("/v2.1/os-hypervisors/{id}/search", RULE, search)
        .get("/v2.1/os-hypervisors/{id}/servers", RULE, search)
}

view! {
    struct HypervisorView<'a> {
        id: PublicId<'a>,
        hypervisor_hostname: &'a str,
        state: &'static str,
        status: &'static str,
    } optional {
        servers: Vec<GuestView>,
        uptime: String,
        #[serde(flatten)]
        details: DetailView<'a>,
    }
}

view! {
    struct DetailView<'a> {
        hypervisor_type: &'a str,
        hypervisor_version: i64,
        host_ip: &'a str,
        service: ServiceView<'a>,
    } optional {
        cpu_info: Value,
        #[serde(flatten)]
        usage: UsageView,
    }
}

#[derive(Serialize)]
struct ServiceView<'a> {
    id: PublicId<'a>,
    host: &'a str,
    disabled_reason: Option<&'a str>,
}

#[derive(Serialize)]
struct GuestView {
    uuid: ServerId,
    name: String,
}

#[derive(Serialize)]
struct CpuInfo<'a> {
    arch: &'a str,
}

view! {
    struct UsageView {
        vcpus: i64,
        vcpus_used: i64,
        memory_mb: i64,
        memory_mb_used: i64,
        free_ram_mb: i64,
        local_gb: i64,
        local_gb_used: i64,
        free_disk_gb: i64,
        disk_available_least: i64,
        running_vms: i64,
        current_workload: i64,
    } optional {
        count: usize,
    }
}

fn usage(states: &[HostState]) -> UsageView {
    let sum = |amount: fn(&Host) -> i64| states.iter().map(|state| amount(&state.host)).sum();
    let free_disk_gb = sum(|host| host.inventory.disk_gib - host.used_disk_gib);
    UsageView {
        vcpus: sum(|host| host.inventory.vcpus),
        vcpus_used: sum(|host| host.used_vcpus),
        memory_mb: sum(|host| host.inventory.memory_mib),
        memory_mb_used: sum(|host| host.used_memory_mib),
        free_ram_mb: sum(|host| host.inventory.memory_mib - host.used_memory_mib),
        local_gb: sum(|host| host.inventory.disk_gib),
        local_gb_used: sum(|host| host.used_disk_gib),
        free_disk_gb,
        disk_available_least: free_disk_gb,
        running_vms: sum(|host| host.servers),
        current_workload: 0,
        count: None,
    }
}

/// The time since the compute service started on the host.
fn uptime(host: &Host) -> String {
    let minutes = Timestamp::now().since(host.started_at).as_secs() / 60;
    format!("up {} days, {}:{:02}", minutes / 1440, minutes / 60 % 24, minutes % 60)
}

fn brief<'a>(call: &Call, state: &'a HostState) -> HypervisorView<'a> {
    let HostState { host, service, .. } = state;
    let (id, state, status) = (public_id(call, host.number, &host.id), service.state(), service.status());
    HypervisorView {
        id,
        hypervisor_hostname: &host.name,
        state,
        status,
        servers: None,
        uptime: None,
        details: None,
    }
}

fn detailed<'a>(call: &Call, state: &'a HostState) -> Result<HypervisorView<'a>> {
    let HostState { host, service, .. } = state;
    let cpu =
        serde_json::to_value(CpuInfo { arch: &host.inventory.architecture }).map_err(Error::internal)?;
    let (id, disabled_reason) =
        (public_id(call, service.number, &service.id), service.disabled_reason.as_deref());
    let details = DetailView {
        hypervisor_type: &host.inventory.hypervisor_type,
        hypervisor_version: host.inventory.hypervisor_version,
        host_ip: host.address.as_deref().unwrap_or("127.0.0.1"),
        service: ServiceView { id, host: &service.host, disabled_reason },
        cpu_info: call
            .before(BRIEF_HYPERVISORS, if call.has(CPU_INFO_OBJECT) { cpu } else { cpu.to_string().into() }),
        usage: call.before(BRIEF_HYPERVISORS, usage(std::slice::from_ref(state))),
    };
    Ok(HypervisorView {
        details: Some(details),
        uptime: call.since(BRIEF_HYPERVISORS, uptime(host)),
        ..brief(call, state)
    })
}

async fn states(compute: &Compute) -> Result<Vec<HostState>> {
    store::hosts::states(&mut *compute.db.read().await?).await
}

async fn guests(compute: &Compute, call: &Call, host: &Host) -> Result<Option<Vec<GuestView>>> {
    let servers = store::servers::on_host(&mut *compute.db.read().await?, &host.name).await?;
    let views = servers.into_iter().map(|server| GuestView { name: server.id.to_string(), uuid: server.id });
    Ok(Some(views.collect::<Vec<_>>()).filter(|views| !views.is_empty() || call.has(UNIFORM_RESPONSES)))
}

fn matching(mut states: Vec<HostState>, pattern: &str) -> Result<Vec<HostState>> {
    states.retain(|state| state.host.name.contains(pattern));
    if states.is_empty() { Err(Error::not_found("a hypervisor matching", pattern)) } else { Ok(states) }
}

async fn list(compute: Compute, call: Call, with_details: bool) -> Result<Response> {
    call.check_query(SERVICE_UUID, &["hypervisor_hostname_pattern", "limit", "marker", "with_servers"])?;
    let mut states = states(&compute).await?;
    if let Some(pattern) = call.query.get("hypervisor_hostname_pattern") {
        states = matching(states, pattern)?;
    }
    let id = |state: &HostState| public_id(&call, state.host.number, &state.host.id).to_string();
    if let Some(marker) = call.query.get("marker") {
        let position = states.iter().position(|state| id(state) == marker);
        states.drain(
            ..=position.ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))?,
        );
    }
    // Clients of older microversions expect every host.
    if call.has(HYPERVISOR_PAGES) || call.query.get("limit").is_some() {
        states.truncate(usize::try_from(call.limit()?).unwrap_or(usize::MAX));
    }
    let mut views = Vec::new();
    for state in &states {
        let mut view = if with_details { detailed(&call, state)? } else { brief(&call, state) };
        if call.flag("with_servers")? == Some(true) {
            view.servers = guests(&compute, &call, &state.host).await?;
        }
        views.push(view);
    }
    let next = call.next_page(states.len(), states.last().map(id).as_deref())?;
    call.list("hypervisors", views, next.filter(|_| call.has(HYPERVISOR_PAGES)))
}

async fn find(compute: &Compute, call: &Call, id: &str) -> Result<HostState> {
    let is_it = |state: &HostState| public_id(call, state.host.number, &state.host.id).to_string() == id;
    let found = states(compute).await?.into_iter().find(is_it);
    found.ok_or_else(|| check_id(call, id).err().unwrap_or_else(|| Error::not_found("hypervisor", id)))
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    let state = find(&compute, &call, &id).await?;
    let mut view = detailed(&call, &state)?;
    if call.flag("with_servers")? == Some(true) {
        view.servers = guests(&compute, &call, &state.host).await?;
    }
    wrap("hypervisor", view)
}

async fn show_uptime(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    call.route_before(BRIEF_HYPERVISORS)?;
    let state = find(&compute, &call, &id).await?;
    wrap("hypervisor", HypervisorView { uptime: Some(uptime(&state.host)), ..brief(&call, &state) })
}

async fn search(State(compute): State<Compute>, call: Call, Path(pattern): Path<String>) -> Result<Response> {
    call.route_before(SERVICE_UUID)?;
    let (states, mut views) = (matching(states(&compute).await?, &pattern)?, Vec::new());
    for state in &states {
        let servers =
            if call.path.ends_with("/servers") { guests(&compute, &call, &state.host).await? } else { None };
        views.push(HypervisorView { servers, ..brief(&call, state) });
    }
    wrap("hypervisors", views)
}

async fn statistics(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.route_before(BRIEF_HYPERVISORS)?;
    let mut states = states(&compute).await?;
    states.retain(|state| !state.service.disabled);
    wrap("hypervisor_statistics", UsageView { count: Some(states.len()), ..usage(&states) })
}
