//! The commands that a cloud administrator can run with a token. They respond as those on the S3 port do.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use kodiak_listener::audit;
use kodiak_service::body::Body;
use kodiak_service::context::Context;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::Admin;
use super::commands::{EVENTS, event_lines};
use crate::command::{Command, Prepared, Request, device, maintenance, node, shared_settings};
use crate::output::redirect::Caller;
use crate::output::with_causes;

/// None of them reveals a secret.
const READING: &[&str] =
    &[shared_settings::Get::NAME, shared_settings::ShowHistory::NAME, maintenance::Status::NAME];
const CHANGING: &[&str] = &[
    device::Add::NAME,
    device::Replace::NAME,
    device::Remove::NAME,
    node::Drain::NAME,
    maintenance::Start::NAME,
    maintenance::End::NAME,
    shared_settings::Set::NAME,
    shared_settings::Unset::NAME,
    shared_settings::Undo::NAME,
];

#[derive(Deserialize)]
pub struct Words {
    group: String,
    name: String,
}

fn prepare(
    Words { group, name }: Words,
    allowed: &[&str],
    parameters: Map<String, Value>,
) -> Result<Prepared> {
    let name = format!("{group} {name}");
    if !allowed.contains(&name.as_str()) {
        return Err(Error::NoRoute);
    }
    Prepared::new(Request { name, parameters }).map_err(|error| Error::Invalid(with_causes(&error)))
}

pub(super) fn caller(cx: &Context) -> Caller {
    // Only the audit trail uses the address, and its entry has the browser's.
    let mut address = IpAddr::from(Ipv4Addr::LOCALHOST);
    audit::amend(|entry| address = entry.address.parse().unwrap_or(address));

    Caller { user: cx.asker().user.name.clone(), address: Some(address), admin_key: None }
}

fn start(admin: &Admin, cx: &Context, command: Prepared) -> impl IntoResponse + use<> {
    audit::amend(|entry| entry.resource = command.describe());
    let lines = event_lines(admin.running.commands.start(command, caller(cx))).map(Ok::<_, Error>);
    ([(CONTENT_TYPE, EVENTS)], axum::body::Body::from_stream(lines))
}

pub async fn read(
    State(admin): State<Arc<Admin>>,
    cx: Context,
    Path(words): Path<Words>,
) -> Result<Response> {
    Ok(start(&admin, &cx, prepare(words, READING, Map::new())?).into_response())
}

pub async fn run(
    State(admin): State<Arc<Admin>>,
    cx: Context,
    Path(words): Path<Words>,
    Body(parameters): Body<Map<String, Value>>,
) -> Result<Response> {
    Ok((StatusCode::ACCEPTED, start(&admin, &cx, prepare(words, CHANGING, parameters)?)).into_response())
}
