//! `/os-services` and `/os-availability-zone`

use std::collections::BTreeMap;
use std::fmt;

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::db::Record;
use kodiak_service::fields::Flag;
use kodiak_service::{Error, Result, Routes, heartbeat};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::fields::Name;
use super::versions::{FORCED_DOWN, SERVICE_UUID, UNIFORM_RESPONSES};
use super::view::{time, wrap};
use crate::model::host::{HostState, Role, Service};
use crate::store::hosts;
use crate::{Compute, remote};

/// The zone of the roles that run no guests.
const INTERNAL_ZONE: &str = "internal";

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .get("/v2.1/os-services", "os_compute_api:os-services", list)
        .put("/v2.1/os-services/{id}", "os_compute_api:os-services", update)
        .delete("/v2.1/os-services/{id}", "os_compute_api:os-services", delete)
        .get("/v2.1/os-availability-zone", "os_compute_api:os-availability-zone:list", list_zones)
        .get("/v2.1/os-availability-zone/detail", "os_compute_api:os-availability-zone:detail", detail_zones)
}

/// The id of a service or hypervisor, which is an integer in old microversions.
#[derive(Serialize)]
#[serde(untagged)]
pub enum PublicId<'a> {
    Number(i64),
    Uuid(&'a str),
}

impl fmt::Display for PublicId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PublicId::Number(number) => number.fmt(f),
            PublicId::Uuid(uuid) => uuid.fmt(f),
        }
    }
}

pub fn public_id<'a>(call: &Call, number: i64, uuid: &'a str) -> PublicId<'a> {
    if call.has(SERVICE_UUID) { PublicId::Uuid(uuid) } else { PublicId::Number(number) }
}

pub fn check_id(call: &Call, id: &str) -> Result<()> {
    match call.has(SERVICE_UUID) && uuid::Uuid::try_parse(id).is_err() {
        true => Err(Error::invalid(format!("Invalid uuid {id}"))),
        false => Ok(()),
    }
}

view! {
    struct ServiceView<'a> {
        binary: Role,
        host: &'a str,
    } optional {
        id: PublicId<'a>,
        zone: &'a str,
        state: &'static str,
        status: &'static str,
        disabled_reason: Option<&'a str>,
        updated_at: String,
        forced_down: bool,
    }
}

fn zone_of<'a>(service: &Service, states: &'a [HostState]) -> &'a str {
    states.iter().find(|state| state.service.id == service.id).map_or(INTERNAL_ZONE, HostState::zone)
}

fn view<'a>(call: &Call, service: &'a Service, states: &'a [HostState]) -> ServiceView<'a> {
    ServiceView {
        binary: service.role,
        host: &service.host,
        id: Some(public_id(call, service.number, &service.id)),
        zone: Some(zone_of(service, states)),
        state: Some(service.state()),
        status: Some(service.status()),
        disabled_reason: Some(service.disabled_reason.as_deref()),
        updated_at: Some(time(service.updated_at)),
        forced_down: call.since(FORCED_DOWN, service.forced_down),
    }
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.check_query(UNIFORM_RESPONSES, &["binary", "host"])?;
    let mut db = compute.db.read().await?;
    let (services, states) = (hosts::services(&mut db).await?, hosts::states(&mut db).await?);
    let is_wanted = |name: &str, value: &str| call.query.get(name).is_none_or(|wanted| wanted == value);
    let services =
        services.iter().filter(|it| is_wanted("host", &it.host) && is_wanted("binary", it.role.word()));
    wrap("services", services.map(|service| view(&call, service, &states)).collect::<Vec<_>>())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    host: Option<String>,
    binary: Option<String>,
    status: Option<ServiceStatus>,
    disabled_reason: Option<Name>,
    forced_down: Option<Flag>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ServiceStatus {
    Enabled,
    Disabled,
}

/// In old microversions the path names the change and the body names the service.
async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<String>,
    Body(mut changes): Body<Changes>,
) -> Result<Response> {
    check_id(&call, &id)?;
    match &*id {
        _ if call.has(SERVICE_UUID) => {}
        "enable" => changes.status = Some(ServiceStatus::Enabled),
        "disable" | "disable-log-reason" => changes.status = Some(ServiceStatus::Disabled),
        "force-down" => call.route_since(FORCED_DOWN)?,
        _ => return Err(Error::NoRoute),
    }
    let is_named = |it: &Service| {
        changes.host.as_ref() == Some(&it.host) && changes.binary.as_deref() == Some(it.role.word())
    };
    let mut db = compute.db.write().await?;
    let mut services = hosts::services(&mut db).await?.into_iter();
    let found =
        services.find(|service| if call.has(SERVICE_UUID) { *service.id == *id } else { is_named(service) });
    let mut service =
        found.ok_or_else(|| Error::not_found("service", changes.host.as_ref().unwrap_or(&id)))?;
    changes.apply(&mut service)?;
    service.update(&mut db).await?;
    let states = hosts::states(&mut db).await?;
    db.commit().await?;
    let whole = view(&call, &service, &states);
    if call.has(SERVICE_UUID) {
        return wrap("service", whole);
    }
    let (status, forced_down) =
        (changes.status.and(whole.status), changes.forced_down.and(whole.forced_down));
    let disabled_reason = changes.disabled_reason.and(whole.disabled_reason);
    let (id, zone, state, updated_at) = (None, None, None, None);
    wrap(
        "service",
        ServiceView { id, zone, state, updated_at, status, forced_down, disabled_reason, ..whole },
    )
}

/// Removes the entry of a service that no longer runs.
async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<StatusCode> {
    check_id(&call, &id)?;
    let mut db = compute.db.write().await?;
    let mut services = hosts::services(&mut db).await?.into_iter();
    let found = services.find(|service| public_id(&call, service.number, &service.id).to_string() == id);
    let Service { id, host, role, updated_at, .. } = found.ok_or_else(|| Error::not_found("service", &id))?;
    if remote::is_enrolled(&mut db, &host).await? {
        return Err(Error::Conflict(format!("{host} is a joined host. Run `kodiak host remove {host}`.")));
    }
    if heartbeat::is_up(updated_at) {
        let binary = role.word();
        return Err(Error::Conflict(format!(
            "{binary} is running on {host}. Stop it and wait until it is down."
        )));
    }
    if role == Role::Compute {
        hosts::forget(&mut db, &host).await?;
    }
    Service::delete(&mut db, &id).await?;
    db.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

impl Changes {
    fn apply(&self, service: &mut Service) -> Result<()> {
        if service.role != Role::Compute {
            return Err(Error::invalid("Only nova-compute services can be updated."));
        }
        if self.disabled_reason.is_some() && self.status != Some(ServiceStatus::Disabled) {
            return Err(Error::invalid("disabled_reason requires the status 'disabled'."));
        }
        if self.status.is_none() && self.forced_down.is_none() {
            return Err(Error::invalid("The request needs 'status' or 'forced_down'."));
        }
        if let Some(status) = self.status {
            service.disabled = status == ServiceStatus::Disabled;
            service.disabled_reason = self.disabled_reason.clone().map(|reason| reason.0);
        }
        service.forced_down = self.forced_down.map_or(service.forced_down, |flag| flag.0);
        Ok(())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ZoneView<'a> {
    zone_name: &'a str,
    zone_state: ZoneState,
    /// The roles of each host.
    hosts: Option<BTreeMap<&'a str, BTreeMap<&'static str, RoleView>>>,
}

#[derive(Serialize)]
struct ZoneState {
    available: bool,
}

#[derive(Serialize)]
struct RoleView {
    active: bool,
    available: bool,
    updated_at: String,
}

async fn zones(compute: &Compute, with_hosts: bool) -> Result<Response> {
    let mut db = compute.db.read().await?;
    let (services, states) = (hosts::services(&mut db).await?, hosts::states(&mut db).await?);
    let mut zones = BTreeMap::new();
    for service in services.iter().filter(|service| with_hosts || service.role == Role::Compute) {
        let (zone_name, zone_state) = (zone_of(service, &states), ZoneState { available: false });
        let zone = zones.entry(zone_name).or_insert(ZoneView { zone_name, zone_state, hosts: None });
        zone.zone_state.available |= !service.disabled;
        if with_hosts {
            let role = RoleView {
                active: !service.disabled,
                available: service.is_up(),
                updated_at: time(service.updated_at),
            };
            zone.hosts
                .get_or_insert_default()
                .entry(&service.host)
                .or_default()
                .insert(service.role.word(), role);
        }
    }
    wrap("availabilityZoneInfo", zones.into_values().collect::<Vec<_>>())
}

async fn list_zones(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.permit()?;
    zones(&compute, false).await
}

async fn detail_zones(State(compute): State<Compute>) -> Result<Response> {
    zones(&compute, true).await
}
