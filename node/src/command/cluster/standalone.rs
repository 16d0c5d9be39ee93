//! `kodiak cluster status` on a standalone node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_storage_node::DeviceSettings;
use serde_json::{Value, json};

use super::dispersion::describe_lost_quorum;
use super::status::{gib, place};
use crate::config::running;
use crate::config::settings::Settings;
use crate::disks::locations;
use crate::dispersion::partitions_without_quorum;
use crate::object_plane::readiness::{DeviceHealth, Readiness};
use crate::object_plane::standalone;
use crate::placement;
use crate::{https, operator};

const READINESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The status as JSON and as text.
pub fn status(folder: &Path, settings: &Settings, with_jobs: bool) -> Result<(Value, String)> {
    let placement = placement::placement(settings)?;
    let running = running::endpoints(folder);
    let mut text = match &running {
        Some(endpoints) => {
            let url = endpoints.s3.as_ref().map(|s3| format!(", {}", s3.url));
            format!("up, process {}{}", endpoints.pid, url.unwrap_or_default())
        }
        None => "down".to_owned(),
    };
    let ring = &placement.objects.first().context("no object ring")?.ring;
    text +=
        &format!("\n{}, {} partitions", crate::text::count(ring.replicas(), "replica"), ring.partitions());
    let metrics = running.as_ref().and_then(|endpoints| endpoints.metrics.as_deref());
    let local = running.as_ref().and_then(|endpoints| endpoints.local_metrics());
    let readiness = local.map(|url| fetch_readiness(settings, &url)).transpose().unwrap_or_else(|error| {
        text += &format!("\ncannot get the device states from the server: {error:#}");
        None
    });
    let health = device_health(settings, readiness.as_ref())?;
    let mut devices = Vec::new();
    let locations = locations::remembered(settings);
    for (device, health) in settings.storage.devices.iter().zip(&health) {
        let (mut value, mut line) = describe(device, health);
        if let Some(location) = locations.get(&device.name) {
            value["drives"] = json!(location.drives);
            line += &format!("\n{:8} {}", "", place(location, health.problem.is_some()));
        }
        devices.push(value);
        text += &line;
    }
    let is_usable = |_: &str, name: &str| health.iter().any(|it| it.name == name && it.problem.is_none());
    let reported = readiness.map_or(0, |readiness| readiness.unavailable_partitions);
    let emptied = crate::health::emptied_trees(settings, &placement);
    let unavailable = partitions_without_quorum(&placement, &emptied, is_usable).max(reported);
    // An only replica is served while it moves.
    if ring.replicas() > 1 || health.iter().any(|it| it.problem.is_some()) {
        text += &describe_lost_quorum(unavailable);
    }
    if with_jobs {
        text += "\na single-node store reports background jobs as metrics: kodiak_job_* at ";
        text += metrics.unwrap_or("the metrics.listen address, while it is running");
    }
    let status = json!({
        "up": running.is_some(),
        "pid": running.as_ref().map(|endpoints| endpoints.pid),
        "replicas": ring.replicas(),
        "partitions": ring.partitions(),
        "devices": devices,
        "unavailable_partitions": unavailable,
    });
    Ok((status, text))
}

/// Combines the running server's report with a look at the disks, in the order of the configuration.
fn device_health(settings: &Settings, readiness: Option<&Readiness>) -> Result<Vec<DeviceHealth>> {
    let failed = standalone::inspect_devices(settings)?;
    let health = |device: &DeviceSettings| {
        let reported = readiness.and_then(|all| all.devices.iter().find(|it| it.name == device.name));
        let unknown = || DeviceHealth { name: device.name.clone(), problem: None, missing: 0, handoffs: 0 };
        let mut health = reported.cloned().unwrap_or_else(unknown);
        let found = failed.iter().find(|failed| failed.name == device.name);
        health.problem = found.map(|failed| failed.reason.clone()).or(health.problem);
        health
    };
    Ok(settings.storage.devices.iter().map(health).collect())
}

fn describe(device: &DeviceSettings, health: &DeviceHealth) -> (Value, String) {
    // An empty mount point would show the free space of its parent file system.
    let space = rustix::fs::statvfs(&device.path).ok().filter(|_| health.problem.is_none());
    let (available, total) = space.map_or((0, 0), |it| {
        (it.f_bavail * it.f_frsize, (it.f_blocks.saturating_sub(it.f_bfree) + it.f_bavail) * it.f_frsize)
    });
    let mut text = match &health.problem {
        Some(problem) => format!("\n{:8} FAILED: {problem}", device.name),
        None => format!("\n{:8} {:8.1} GiB free of {:.1}", device.name, gib(available), gib(total)),
    };
    for (count, what) in [(health.missing, "partitions to backfill"), (health.handoffs, "handoffs to move")] {
        if count > 0 {
            text += &format!(", {count} {what}");
        }
    }
    let value = json!({
        "name": device.name, "path": device.path, "available_bytes": available, "size_bytes": total,
        "failed": health.problem.is_some(), "problem": health.problem,
        "missing": health.missing, "handoffs": health.handoffs,
    });
    (value, text)
}

/// Gets `/readyz` from the running server.
pub fn fetch_readiness(settings: &Settings, metrics_url: &str) -> Result<Readiness> {
    let url = format!("{}/readyz", metrics_url.trim_end_matches("/metrics"));
    let request = https::command_client(settings)?.get(url).timeout(READINESS_TIMEOUT);
    operator::runtime()?.block_on(async { Ok(request.send().await?.json().await?) })
}
