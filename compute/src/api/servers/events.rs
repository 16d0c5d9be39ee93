//! Actions with names and results, for one server or a project. Nova's schema for `os-instance-actions` has no room for these.

use std::cmp::Reverse;

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::{Result, Routes};
use serde::Serialize;

use crate::api::call::Call;
use crate::api::view::{time, wrap};
use crate::model::action::Action;
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::store::actions::{History, history};
use crate::{Compute, store};

/// The most actions in a project's list, and the most servers that are searched for them.
const MAX_RECENT: i64 = 50;

pub fn routes() -> Routes<Compute> {
    const RULE: &str = "os_compute_api:os-instance-actions";
    Routes::new().get("/v2.1/os-server-events", RULE, of_project).get(
        "/v2.1/servers/{id}/os-events",
        RULE,
        of_server,
    )
}

#[derive(Serialize)]
struct EventView<'a> {
    action: &'a str,
    server: ServerView<'a>,
    request_id: &'a str,
    user_id: &'a str,
    user_name: Option<&'a str>,
    start_time: String,
    result: &'static str,
    message: Option<&'a str>,
}

#[derive(Serialize)]
struct ServerView<'a> {
    id: &'a ServerId,
    name: &'a str,
    deleted: bool,
}

fn view<'a>(server: &'a Server, action: &'a Action) -> EventView<'a> {
    EventView {
        action: &action.name,
        server: ServerView { id: &server.id, name: &server.name, deleted: server.deleted },
        request_id: &action.request_id,
        user_id: &action.user_id,
        user_name: action.user_name.as_deref(),
        start_time: time(action.created_at),
        result: match (action.pending, &action.failure) {
            (true, _) => "running",
            (false, Some(_)) => "error",
            (false, None) => "success",
        },
        message: action.failure.as_ref().map(|failure| &*failure.message),
    }
}

async fn of_server(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.check_own_query(&["action", "limit", "marker"])?;
    let (name, marker) = (call.query.get("action"), call.query.get("marker"));
    let page = History { name, marker, ..History::latest(&id, call.limit()?) };
    let actions = history(&mut *compute.db.read().await?, page).await?;
    let next = call.next_page(actions.len(), actions.last().map(|last| &*last.request_id))?;
    call.list("events", actions.iter().map(|action| view(&server, action)).collect::<Vec<_>>(), next)
}

async fn of_project(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.permit()?;
    call.check_own_query(&["limit"])?;
    let (limit, mut db) = (call.limit()?.min(MAX_RECENT), compute.db.read().await?);
    let servers = store::servers::recently_changed(&mut db, call.project()?, MAX_RECENT).await?;
    let mut events: Vec<(&Server, Action)> = Vec::new();
    for server in &servers {
        // Each action changes its server, so the remaining servers have no newer ones.
        if events.get(limit as usize - 1).is_some_and(|(_, oldest)| oldest.created_at > server.updated_at) {
            break;
        }
        let actions = history(&mut db, History::latest(&server.id, limit)).await?;
        events.extend(actions.into_iter().map(|action| (server, action)));
        events.sort_by_key(|(_, action)| Reverse(action.created_at));
        events.truncate(limit as usize);
    }
    wrap("events", events.iter().map(|(server, action)| view(server, action)).collect::<Vec<_>>())
}
