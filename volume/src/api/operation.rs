//! What operators look at: services, pools, hosts, and what there is at all.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::db::{Record, Select, rows};
use kodiak_service::{Error, Result, Routes, values};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, time};
use super::discovery::{POOL, check_filters};
use super::fields::located;
use crate::Volumes;
use crate::manager::{Demand, choose};
use crate::model::{Service, ServiceKind, VolumeType};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/os-services", "volume_extension:services:index", services)
        .put("/v3/os-services/{action}", "volume_extension:services:update", act)
        .get("/v3/scheduler-stats/get_pools", "scheduler_extension:scheduler_stats:get_pools", pools)
        .get("/v3/capabilities/{host}", "volume_extension:capabilities", capabilities)
        .get("/v3/os-hosts", "volume_extension:hosts", hosts)
        .get("/v3/os-hosts/{host}", "volume_extension:hosts", host)
        .get("/v3/os-availability-zone", "volume:availability_zone_list", zones)
        .get("/v3/clusters", "clusters:get_all", clusters)
        .get("/v3/clusters/detail", "clusters:get_all", clusters)
        .get("/v3/clusters/{id}", "clusters:get", cluster)
        .put("/v3/clusters/{id}", "clusters:update", cluster)
}

async fn all(volumes: &Volumes) -> Result<Vec<Service>> {
    Ok(Select::new().order("id".into()).all(&mut *volumes.db.read().await?).await?)
}

fn shown(call: &Call, service: &Service) -> Value {
    let mut shown = json!({
        "binary": service.kind,
        "host": service.host,
        "zone": service.zone,
        "status": if service.disabled { "disabled" } else { "enabled" },
        "state": if service.is_up() { "up" } else { "down" },
        "updated_at": time(service.updated_at),
        "disabled_reason": service.disabled_reason,
    });
    if call.knows(7) {
        shown["cluster"] = Value::Null;
    }
    if service.kind == ServiceKind::Volume {
        shown["replication_status"] = "disabled".into();
        shown["active_backend_id"] = Value::Null;
        shown["frozen"] = service.frozen.into();
        if call.knows(49) {
            shown["backend_state"] = if service.is_up() { "up" } else { "down" }.into();
        }
    }
    shown
}

async fn services(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let wanted = |service: &&Service| {
        let same = |name, value: &str| call.query.get(name).is_none_or(|wanted| wanted == value);
        // A back end is found by its machine's name too.
        let machine = service.host.split_once('@').map_or(service.host.as_str(), |(machine, _)| machine);
        let kind = service.kind.word();
        same("binary", kind)
            && same("service", kind)
            && (same("host", &service.host) || same("host", machine))
    };
    let services = all(&volumes).await?;
    let services: Vec<Value> = services.iter().filter(wanted).map(|service| shown(&call, service)).collect();
    Ok(Json(json!({ "services": services })))
}

#[derive(Deserialize)]
struct Change {
    host: Option<String>,
    cluster: Option<String>,
    binary: Option<String>,
    service: Option<String>,
    disabled_reason: Option<String>,
}

const NOT_REPLICATED: &str =
    "Invalid input received: replication_status must be enabled or failed-over to failover.";

/// Whether an action is about what a back end holds already; the others are about what comes to a service.
fn freezes(call: &Call, action: &str) -> Result<bool> {
    match action {
        "enable" | "disable" | "disable-log-reason" => Ok(false),
        "freeze" | "thaw" => Ok(true),
        "failover_host" => Err(Error::invalid(NOT_REPLICATED)),
        "failover" if call.knows(26) => Err(Error::invalid(NOT_REPLICATED)),
        _ => Err(Error::invalid("Invalid input received: Unknown action")),
    }
}

/// `enable`, `disable`, `disable-log-reason`, `freeze` and `thaw`.
async fn act(
    State(volumes): State<Volumes>,
    Path(action): Path<String>,
    call: Call,
    Body(change): Body<Change>,
) -> Result<Json<Value>> {
    call.permit()?;
    let freezes = freezes(&call, &action)?;
    let host = located(change.host, change.cluster.filter(|_| freezes && call.knows(26)))?;
    let binary = match change.binary.or(change.service) {
        Some(binary) => binary,
        None if freezes => ServiceKind::Volume.word().to_owned(),
        None => return Err(Error::invalid("Missing required element 'binary' in request body.")),
    };
    let mut db = volumes.db.write().await?;
    let found = Select::<Service>::new().equal("host", &host).equal("kind", &binary).first(&mut db).await?;
    let missing = || match freezes {
        true => Error::invalid(format!("Service {binary} could not be found on host {host}.")),
        false => Error::not_found("service", format!("{binary} on {host}")),
    };
    let mut service = found.ok_or_else(missing)?;
    if freezes {
        service.frozen = action == "freeze";
    } else {
        service.disabled = action != "enable";
        let reason = change.disabled_reason.filter(|reason| !reason.trim().is_empty());
        if action == "disable-log-reason" && reason.is_none() {
            return Err(Error::invalid("Disabled reason contains invalid characters or is too long."));
        }
        service.disabled_reason = reason.filter(|_| service.disabled);
    }
    service.update(&mut db).await?;
    db.commit().await?;
    if freezes {
        return Ok(Json(json!({})));
    }
    let mut shown = json!({
        "host": service.host,
        "service": binary,
        "binary": binary,
        "disabled": service.disabled,
        "status": if service.disabled { "disabled" } else { "enabled" },
    });
    if action != "disable" {
        shown["disabled_reason"] = service.disabled_reason.into();
    }
    Ok(Json(shown))
}

async fn pools(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    check_filters(&call, POOL)?;
    let mut services = all(&volumes).await?;
    services.retain(|service| service.kind == ServiceKind::Volume && service.is_up());
    if let Some(name) = call.query.get("name") {
        services.retain(|service| service.pool() == name);
    }
    if let Some(kind) = call.query.get("volume_type") {
        let known = Select::<VolumeType>::new().and("id = ? OR name = ?", values![kind, kind]);
        let known = known.first(&mut *volumes.db.read().await?).await?;
        let kind = known.ok_or_else(|| Error::not_found("volume type", kind))?;
        let demand = Demand { size: 0, zone: None, kind: &kind };
        services.retain(|service| choose(std::slice::from_ref(service), &BTreeMap::new(), demand).is_some());
    }
    let promised = crate::store::promised(&mut *volumes.db.read().await?).await?;
    let detail = call.switch("detail")?;
    let shown = services.iter().map(|service| {
        if !detail {
            return json!({ "name": service.pool() });
        }
        let mut capabilities = service.capabilities.clone();
        let promised = promised.get(&service.pool()).copied().unwrap_or(0);
        capabilities.insert("provisioned_capacity_gb".into(), promised.into());
        capabilities.insert("allocated_capacity_gb".into(), promised.into());
        capabilities.insert("pool_name".into(), capabilities["volume_backend_name"].clone());
        capabilities.insert("timestamp".into(), time(service.updated_at));
        json!({ "name": service.pool(), "capabilities": capabilities })
    });
    Ok(Json(json!({ "pools": shown.collect::<Vec<_>>() })))
}

async fn capabilities(
    State(volumes): State<Volumes>,
    Path(host): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.permit()?;
    let services = all(&volumes).await?;
    let named = |service: &&Service| service.host == host || service.pool() == host;
    let service = services.iter().filter(|service| service.kind == ServiceKind::Volume).find(named);
    let can = service.ok_or_else(|| Error::not_found("service", &host))?.capabilities();
    let property = |title: &str, description: &str| json!({ "title": title, "description": description, "type": "boolean" });
    Ok(Json(json!({
        "namespace": format!("OS::Storage::Capabilities::{host}"),
        "vendor_name": can.vendor_name,
        "volume_backend_name": can.volume_backend_name,
        "pool_name": can.volume_backend_name,
        "driver_version": can.driver_version,
        "storage_protocol": can.storage_protocol,
        "display_name": null,
        "description": null,
        "visibility": null,
        "replication_targets": [],
        "properties": {
            "thin_provisioning": property("Thin Provisioning", "Volumes use space only for written data."),
            "multiattach": property("Multiattach", "A volume can have several attachments at once."),
        },
    })))
}

async fn hosts(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let mut services = all(&volumes).await?;
    services.retain(|service| call.query.all("zone").all(|zone| zone == service.zone));
    let hosts = services.iter().map(|service| {
        json!({
            "host_name": service.host,
            "service": service.kind,
            "zone": service.zone,
            "service-status": if service.is_up() { "available" } else { "unavailable" },
            "service-state": if service.disabled { "disabled" } else { "enabled" },
            "last-update": time(service.updated_at),
        })
    });
    Ok(Json(json!({ "hosts": hosts.collect::<Vec<_>>() })))
}

/// What each project has in a back end, and all of them together.
async fn host(State(volumes): State<Volumes>, Path(host): Path<String>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let mut db = volumes.db.read().await?;
    let service = Select::<Service>::new().equal("host", &host).equal("kind", ServiceKind::Volume);
    let service = service.first(&mut db).await?.ok_or_else(|| Error::not_found("host", &host))?;
    let sql = "SELECT project_id, kind, COUNT(*) AS things, CAST(SUM(size) AS BIGINT) AS size FROM (
        SELECT project_id, 'volume' AS kind, size FROM volumes WHERE host = $1
        UNION ALL SELECT project_id, 'snapshot' AS kind, size FROM volume_snapshots WHERE host = $1) AS parts
        GROUP BY project_id, kind";
    let mut projects: BTreeMap<String, [i64; 4]> = BTreeMap::from([("(total)".into(), [0; 4])]);
    for row in rows(&mut db, sql, values![service.pool()]).await? {
        let at = if row.get::<String>("kind")? == "volume" { 0 } else { 2 };
        for project in ["(total)".to_owned(), row.get("project_id")?] {
            let sums = projects.entry(project).or_default();
            sums[at] += row.get::<i64>("things")?;
            sums[at + 1] += row.get::<i64>("size")?;
        }
    }
    let parts = projects.into_iter().map(|(project, [volumes, size, snapshots, kept])| {
        json!({ "resource": {
            "host": host, "project": project, "volume_count": volumes.to_string(), "total_volume_gb": size.to_string(),
            "snapshot_count": snapshots.to_string(), "total_snapshot_gb": kept.to_string(),
        } })
    });
    Ok(Json(json!({ "host": parts.collect::<Vec<_>>() })))
}

async fn zones(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let mut zones: BTreeMap<String, bool> = BTreeMap::new();
    for service in all(&volumes).await?.iter().filter(|service| service.kind == ServiceKind::Volume) {
        *zones.entry(service.zone.clone()).or_default() |= !service.disabled;
    }
    let zones =
        zones.iter().map(|(name, open)| json!({ "zoneName": name, "zoneState": { "available": open } }));
    Ok(Json(json!({ "availabilityZoneInfo": zones.collect::<Vec<_>>() })))
}

/// Several processes that serve one back end are no cluster here: whoever takes a job does it.
async fn clusters(call: Call) -> Result<Json<Value>> {
    const FILTERS: [&str; 6] = ["name", "binary", "is_up", "disabled", "num_hosts", "num_down_hosts"];
    const REPLICATION: [&str; 3] = ["replication_status", "frozen", "active_backend_id"];
    call.since(7)?;
    call.permit()?;
    let is_known = |name: &str| FILTERS.contains(&name) || (call.knows(26) && REPLICATION.contains(&name));
    match call.query.pairs().find(|(name, _)| !is_known(name)) {
        Some((name, _)) => {
            Err(Error::invalid(format!("Invalid input received: Invalid filter keys: {name}")))
        }
        None => Ok(Json(json!({ "clusters": [] }))),
    }
}

async fn cluster(Path(name): Path<String>, call: Call) -> Result<()> {
    call.since(7)?;
    call.permit()?;
    Err(Error::not_found("cluster", name))
}

/// A body that says nothing.
#[derive(Deserialize)]
struct Anything {
    #[serde(flatten)]
    _other: Attributes,
}

/// `/v3/workers/cleanup`: what a process that died leaves behind others finish without being asked.
pub fn cleanup_routes() -> Routes<Volumes> {
    Routes::new().post("/v3/workers/cleanup", "workers:cleanup", cleanup)
}

async fn cleanup(call: Call, Body(Anything { .. }): Body<Anything>) -> Result<(StatusCode, Json<Value>)> {
    call.since(24)?;
    call.permit()?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "cleaning": [], "unavailable": [] }))))
}
