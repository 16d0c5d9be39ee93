//! `GET /servers/{id}/diagnostics`

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use kodiak_service::{Error, Result};
use serde::Serialize;

use crate::api::call::Call;
use crate::model::guest::{DiskCounters, NicCounters, PowerState, ServerId};
use crate::tunnel::HostDiagnostics;
use crate::{Compute, Driver};

/// Before microversion 2.48 the format is up to the hypervisor, so every version gets this one.
#[derive(Serialize)]
struct DiagnosticsView {
    state: PowerState,
    driver: &'static str,
    hypervisor: &'static str,
    hypervisor_os: &'static str,
    uptime: (),
    config_drive: bool,
    num_cpus: usize,
    num_disks: usize,
    num_nics: usize,
    cpu_details: Vec<CpuView>,
    disk_details: Vec<DiskView>,
    nic_details: Vec<NicView>,
    memory_details: MemoryView,
}

#[derive(Serialize)]
struct CpuView {
    id: usize,
    time: u64,
    utilisation: (),
}

#[derive(Serialize)]
struct DiskView {
    #[serde(flatten)]
    counters: DiskCounters,
    errors_count: (),
}

/// The API requires fields that the hypervisor does not report. They are null.
#[derive(Serialize, Default)]
struct NicView {
    #[serde(flatten)]
    counters: NicCounters,
    rx_errors: (),
    rx_drop: (),
    rx_rate: (),
    tx_errors: (),
    tx_drop: (),
    tx_rate: (),
}

#[derive(Serialize)]
struct MemoryView {
    maximum: i64,
    used: Option<u64>,
}

pub async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    if !matches!(server.power_state, PowerState::Running | PowerState::Paused) {
        return Err(Error::Conflict(format!("Instance {id} has no diagnostics: it is not running.")));
    }
    let HostDiagnostics { counters: found, driver } = compute.diagnostics(&server).await?;
    let cpus =
        found.cpu_time.iter().enumerate().map(|(id, time)| CpuView { id, time: *time, utilisation: () });
    let view = DiagnosticsView {
        state: server.power_state,
        driver: "libvirt",
        hypervisor: if driver == Driver::Kvm { "kvm" } else { "qemu" },
        hypervisor_os: "linux",
        uptime: (),
        config_drive: server.config_drive,
        num_cpus: found.cpu_time.len(),
        num_disks: found.disks.len(),
        num_nics: found.nics.len(),
        cpu_details: cpus.collect(),
        disk_details: found
            .disks
            .into_iter()
            .map(|counters| DiskView { counters, errors_count: () })
            .collect(),
        nic_details: found
            .nics
            .into_iter()
            .map(|counters| NicView { counters, ..NicView::default() })
            .collect(),
        memory_details: MemoryView { maximum: server.details.flavor.memory_mib, used: found.memory_used_mib },
    };
    Ok(Json(view).into_response())
}
