//! `/servers/{id}/os-instance-actions`

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;

use super::view::host_id;
use crate::api::call::Call;
use crate::api::versions::{DELETED_HISTORY, EVENT_DETAILS, EVENT_HOST, HISTORY_PAGES, VOLUME_EXTENDED};
use crate::api::view::{Envelope, time, wrap};
use crate::model::action::Action;
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::store::actions::History;
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    const RULE: &str = "os_compute_api:os-instance-actions";
    Routes::new().get("/v2.1/servers/{id}/os-instance-actions", RULE, list).get(
        "/v2.1/servers/{id}/os-instance-actions/{request}",
        RULE,
        show,
    )
}

view! {
    struct ActionView<'a> {
        action: &'a str,
        instance_uuid: &'a ServerId,
        request_id: &'a str,
        project_id: &'a str,
        user_id: &'a str,
        start_time: String,
        /// Why it failed.
        message: Option<&'a str>,
    } optional {
        updated_at: String,
        events: [EventView<'a>; 1],
    }
}

view! {
    struct EventView<'a> {
        event: String,
        start_time: String,
        finish_time: Option<String>,
        result: Option<&'static str>,
    } optional {
        traceback: (),
        #[serde(rename = "hostId")]
        host_id: String,
        host: &'a str,
        details: Option<&'a str>,
    }
}

fn view<'a>(call: &Call, action: &'a Action) -> ActionView<'a> {
    ActionView {
        action: &action.name,
        instance_uuid: &action.server_id,
        request_id: &action.request_id,
        project_id: &action.project_id,
        user_id: &action.user_id,
        start_time: time(action.created_at),
        message: action.failure.as_ref().map(|failure| &*failure.message),
        updated_at: call.since(HISTORY_PAGES, time(action.updated_at)),
        events: None,
    }
}

fn event<'a>(call: &Call, server: &Server, action: &'a Action) -> EventView<'a> {
    let has_ended = !action.pending;
    EventView {
        event: format!("compute_{}", action.name),
        start_time: time(action.created_at),
        finish_time: has_ended.then(|| time(action.updated_at)),
        result: has_ended.then_some(if action.failure.is_some() { "Error" } else { "Success" }),
        traceback: call.is_admin().then_some(()),
        host_id: call.since(EVENT_HOST, host_id(&server.project_id, action.host.as_deref())),
        host: action.host.as_deref().filter(|_| call.has(EVENT_HOST) && call.is_admin()),
        details: call.since(EVENT_DETAILS, action.failure.as_ref().map(|failure| &*failure.message)),
    }
}

/// The server, which in newer microversions may have been deleted.
async fn server(compute: &Compute, call: &Call, id: &ServerId) -> Result<Server> {
    if !call.has(DELETED_HISTORY) {
        return call.server(compute, id).await;
    }
    let server: Server = store::get(&mut *compute.db.read().await?, "server", id).await?;
    call.permit_for(&server.project_id, "server", id).map(|()| server)
}

async fn list(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    server(&compute, &call, &id).await?;
    call.check_query(HISTORY_PAGES, &["changes-before", "changes-since", "limit", "marker"])?;
    let changes = call.changes()?;
    let history = History {
        server: &id,
        name: None,
        marker: call.query.get("marker"),
        changed_since: changes.since,
        changed_before: changes.before,
        limit: call.limit()?,
    };
    let actions = store::actions::history(&mut *compute.db.read().await?, history).await?;
    let body = Envelope::default()
        .with("instanceActions", actions.iter().map(|it| view(&call, it)).collect::<Vec<_>>())?;
    match call.next_page(actions.len(), actions.last().map(|last| &*last.request_id))? {
        Some(next) if call.links_pages(HISTORY_PAGES)? => body.with("links", call.next_link(&next))?.ok(),
        _ => body.ok(),
    }
}

#[derive(Deserialize)]
struct ActionPath {
    id: ServerId,
    request: String,
}

async fn show(State(compute): State<Compute>, call: Call, Path(path): Path<ActionPath>) -> Result<Response> {
    let server = server(&compute, &call, &path.id).await?;
    let action = store::actions::by_request(&mut *compute.db.read().await?, &path.id, &path.request).await?;
    let action = action.ok_or_else(|| Error::not_found("action", path.request))?;
    let events = (call.has(VOLUME_EXTENDED) || call.is_admin()).then(|| [event(&call, &server, &action)]);
    wrap("instanceAction", ActionView { events, ..view(&call, &action) })
}
