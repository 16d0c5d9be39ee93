//! `/servers` and everything below it.

mod actions;
mod availability;
mod boot;
mod capacity;
mod consoles;
mod create;
mod diagnostics;
mod events;
mod filters;
mod history;
mod interfaces;
mod labels;
mod list;
mod metrics;
mod move_to_store;
mod moves;
mod nics;
mod protection;
mod rebuild;
mod restore;
mod restore_points;
mod rollback;
mod snapshots;
mod upgrade;
mod view;
mod volumes;

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::fields::given;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;

use super::call::Call;
use super::fields::{Description, DiskConfig, Hostname, Name};
use super::versions::{DESCRIPTION, FQDN_HOSTNAME, HOSTNAME};
use super::view::{empty, wrap};
use crate::Compute;
use crate::model::guest::ServerId;
use crate::model::plan;
use crate::model::server::Server;
use crate::model::state::{TaskState, Verb};
use view::Purpose;

pub use actions::action_rules;
pub use interfaces::live_ports;

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .get("/v2.1/servers", "os_compute_api:servers:index", list::brief)
        .get("/v2.1/servers/detail", "os_compute_api:servers:index", list::detailed)
        .post("/v2.1/servers", "os_compute_api:servers:create", create::create)
        // Older versions of gophercloud, as in Rancher, send servers with block device mappings here.
        .post("/v2.1/os-volumes_boot", "os_compute_api:servers:create", create::create)
        .get("/v2.1/servers/{id}", "os_compute_api:servers:show", show)
        .put("/v2.1/servers/{id}", "os_compute_api:servers:update", update)
        .delete("/v2.1/servers/{id}", "os_compute_api:servers:delete", delete)
        .post("/v2.1/servers/{id}/action", "os_compute_api:servers:show", actions::act)
        .get("/v2.1/servers/{id}/diagnostics", "os_compute_api:os-server-diagnostics", diagnostics::show)
        .post("/v2.1/servers/{id}/remote-consoles", "os_compute_api:os-remote-consoles", consoles::create)
        .get("/v2.1/servers/{id}/os-metrics", "os_compute_api:servers:show", metrics::show)
        .get("/v2.1/os-server-metrics", "os_compute_api:servers:show", metrics::current)
        .get("/v2.1/servers/{id}/os-protection", "os_compute_api:servers:show", protection::show)
        .get("/v2.1/servers/{id}/os-restore-points", "os_compute_api:servers:show", restore_points::list)
        .and(events::routes())
        .and(history::routes())
        .and(interfaces::routes())
        .and(labels::routes())
        .and(volumes::routes())
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    wrap("server", view::one(&compute, &call, &server, Purpose::Show).await?)
}

/// The attributes that create, update and rebuild have in common.
#[derive(Default)]
struct Basics {
    name: Option<Name>,
    description: Option<Option<Description>>,
    hostname: Option<Hostname>,
    access_ipv4: Option<String>,
    access_ipv6: Option<String>,
    disk_config: Option<DiskConfig>,
}

impl Basics {
    fn apply(self, call: &Call, server: &mut Server) -> Result<()> {
        call.accepts(DESCRIPTION, "description", &self.description.clone().flatten())?;
        call.accepts(HOSTNAME, "hostname", &self.hostname)?;
        call.accepts(
            FQDN_HOSTNAME,
            "hostname with dots",
            &self.hostname.as_ref().filter(|it| it.0.contains('.')),
        )?;
        let details = &mut server.details;
        set_address::<Ipv4Addr>(&mut details.access_ipv4, "accessIPv4", self.access_ipv4)?;
        set_address::<Ipv6Addr>(&mut details.access_ipv6, "accessIPv6", self.access_ipv6)?;
        if let Some(config) = self.disk_config {
            details.auto_disk_config = config == DiskConfig::Auto;
        }
        if let Some(description) = self.description {
            server.description = description.map(|text| text.0);
        }
        if let Some(hostname) = self.hostname {
            server.hostname = hostname.0;
        }
        if let Some(name) = self.name {
            server.name = name.0;
        }
        Ok(())
    }
}

fn set_address<A: std::str::FromStr + ToString>(
    field: &mut String,
    name: &str,
    sent: Option<String>,
) -> Result<()> {
    let invalid =
        |text| Error::invalid(format!("Invalid input for field '{name}': {text} is not such an address."));
    match sent.as_deref() {
        None => {}
        Some("") => field.clear(),
        Some(text) => *field = text.parse::<A>().map_err(|_| invalid(text))?.to_string(),
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Update {
    server: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    name: Option<Name>,
    #[serde(default, deserialize_with = "given")]
    description: Option<Option<Description>>,
    hostname: Option<Hostname>,
    #[serde(rename = "accessIPv4")]
    access_ipv4: Option<String>,
    #[serde(rename = "accessIPv6")]
    access_ipv6: Option<String>,
    #[serde(rename = "OS-DCF:diskConfig")]
    disk_config: Option<DiskConfig>,
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<Update>,
) -> Result<Response> {
    let Changes { name, description, hostname, access_ipv4, access_ipv6, disk_config } = body.server;
    let mut edit = call.edit_despite_lock(&compute, &id).await?;
    Basics { name, description, hostname, access_ipv4, access_ipv6, disk_config }
        .apply(&call, &mut edit.server)?;
    wrap("server", view::one(&compute, &call, &edit.save().await?, Purpose::Update).await?)
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    begin_delete(&compute, &call, &id).await?;
    empty(StatusCode::NO_CONTENT)
}

async fn begin_delete(compute: &Compute, call: &Call, id: &ServerId) -> Result<()> {
    let edit = call.edit(compute, id).await?;
    if edit.server.task_state == Some(TaskState::Deleting) {
        return Ok(());
    }
    let steps = plan::delete(&edit.server);
    edit.begin(&call.actor(), Verb::Delete, steps).await.map(drop)
}
