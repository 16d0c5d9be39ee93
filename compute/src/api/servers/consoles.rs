//! The serial log and the VNC console.

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::body::Body;
use kodiak_service::fields::Whole;
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::actions::Request;
use crate::api::call::Call;
use crate::api::versions::REMOTE_CONSOLES;
use crate::api::view::wrap;
use crate::model::guest::{Capability, PowerState, ServerId};
use crate::model::server::Server;
use crate::{Compute, consoleauth, store};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Output {
    /// In lines. -1 is all.
    length: Option<Whole>,
}

pub async fn output(request: &Request) -> Result<Response> {
    let lines = match request.parameters::<Output>()?.length {
        None | Some(Whole(-1)) => None,
        Some(Whole(lines)) => {
            Some(usize::try_from(lines).map_err(|_| Error::invalid("length must be at least -1."))?)
        }
    };
    wrap("output", request.compute.console_log(&request.server, lines).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Create {
    remote_console: Console,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Console {
    protocol: Option<String>,
    r#type: String,
}

view! {
    struct ConsoleView {
        r#type: String,
        url: String,
    } optional {
        protocol: String,
    }
}

async fn open(compute: &Compute, server: &Server, console: Console) -> Result<ConsoleView> {
    let Console { protocol, r#type } = console;
    if r#type != "novnc" || protocol.as_ref().is_some_and(|protocol| protocol != "vnc") {
        return Err(Error::invalid(format!(
            "Unavailable console type {type}. Use protocol vnc and type novnc."
        )));
    }
    if !matches!(server.power_state, PowerState::Running | PowerState::Paused) {
        return Err(Error::Conflict(format!("Instance {} has no console: it is not running.", server.id)));
    }
    let host =
        store::hosts::state(&mut *compute.db.read().await?, server.host.as_deref().unwrap_or_default())
            .await?;
    if host.is_some_and(|state| !state.host.inventory.supports(Capability::Console)) {
        return Err(Error::invalid(format!(
            "Unavailable console type {type}. The server's hypervisor has no VNC."
        )));
    }
    Ok(ConsoleView { r#type, url: consoleauth::console_url(compute, &server.id).await?, protocol })
}

pub async fn create(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<Create>,
) -> Result<Response> {
    call.route_since(REMOTE_CONSOLES)?;
    let server = call.server(&compute, &id).await?;
    wrap("remote_console", open(&compute, &server, body.remote_console).await?)
}

pub async fn vnc(request: &Request) -> Result<Response> {
    request.call.route_before(REMOTE_CONSOLES)?;
    wrap("console", open(&request.compute, &request.server, request.parameters()?).await?)
}
