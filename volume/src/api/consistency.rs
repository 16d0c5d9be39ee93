//! `/v3/consistencygroups` and `/v3/cgsnapshots`: what groups were called before there were others. Cinder still serves them to
//! older clients. All groups are such ones here, since each is snapshotted at one moment.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, time};
use super::fields::{Flag, Text, arguments, text};
use super::filters::{GROUP_SNAPSHOTS, GROUPS};
use super::groups::{Changes, change};
use super::listing::renamed;
use crate::Volumes;
use crate::model::{Group, GroupSnapshot};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/consistencygroups", "group:get_all", list)
        .get("/v3/consistencygroups/detail", "group:get_all", detail)
        .post("/v3/consistencygroups", "group:create", create)
        .post("/v3/consistencygroups/create_from_src", "group:create", copy)
        .get("/v3/consistencygroups/{id}", "group:get", show)
        .put("/v3/consistencygroups/{id}", "group:update", update)
        .put("/v3/consistencygroups/{id}/update", "group:update", update)
        .post("/v3/consistencygroups/{id}/delete", "group:delete", delete)
        .get("/v3/cgsnapshots", "group:get_all_group_snapshots", snapshots)
        .get("/v3/cgsnapshots/detail", "group:get_all_group_snapshots", snapshots_detail)
        .post("/v3/cgsnapshots", "group:create_group_snapshot", create_snapshot)
        .get("/v3/cgsnapshots/{id}", "group:get_group_snapshot", show_snapshot)
        .delete("/v3/cgsnapshots/{id}", "group:delete_group_snapshot", delete_snapshot)
}

fn brief(group: &Group) -> Value {
    json!({ "id": group.id, "name": group.name })
}

fn full(group: &Group) -> Value {
    json!({
        "id": group.id,
        "name": group.name,
        "description": group.description,
        "status": group.status,
        "availability_zone": group.availability_zone,
        "created_at": time(group.created_at),
        "volume_types": group.volume_types,
    })
}

async fn listed(volumes: &Volumes, call: &Call, show: fn(&Group) -> Value) -> Result<Json<Value>> {
    call.permit()?;
    let page = call.page(volumes, call.theirs::<Group>()?, &GROUPS).await?;
    Ok(Json(renamed(call.list("consistencygroups", &page, show), "consistencygroup")))
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, brief).await
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, full).await
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let group: Group = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "consistencygroup": full(&group) })))
}

#[derive(Deserialize)]
struct Create {
    consistencygroup: New,
}

#[derive(Deserialize)]
struct New {
    name: Option<Text>,
    description: Option<Text>,
    /// With commas between them.
    volume_types: String,
    availability_zone: Option<String>,
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { consistencygroup: new }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    call.permit_creation()?;
    let types = new.volume_types.split(',').map(str::trim).filter(|kind| !kind.is_empty());
    let types: Vec<String> = types.map(ToOwned::to_owned).collect();
    let (kind, labels) = (volumes.consistent_type().await?, (text(new.name), text(new.description)));
    let zone = new.availability_zone.as_deref();
    let group = volumes.create_group((&call.who()?, labels), (&kind, &types), zone).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "consistencygroup": brief(&group) }))))
}

#[derive(Deserialize)]
struct Copy {
    #[serde(rename = "consistencygroup-from-src")]
    copy: Source,
}

#[derive(Deserialize)]
struct Source {
    name: Option<Text>,
    description: Option<Text>,
    cgsnapshot_id: Option<String>,
    source_cgid: Option<String>,
}

async fn copy(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Copy { copy }): Body<Copy>,
) -> Result<(StatusCode, Json<Value>)> {
    call.permit_creation()?;
    let (source, snapshot) = match (copy.source_cgid, copy.cgsnapshot_id) {
        (Some(group), None) => (call.see::<Group>(&volumes, &group).await?, None),
        (None, Some(snapshot)) => {
            let snapshot: GroupSnapshot = call.see(&volumes, &snapshot).await?;
            (call.see::<Group>(&volumes, &snapshot.group_id).await?, Some(snapshot))
        }
        _ => return Err(Error::invalid("Either 'cgsnapshot_id' or 'source_cgid' must be provided.")),
    };
    let labels = (text(copy.name), text(copy.description));
    let group = volumes.copy_group((&call.who()?, labels), (&source, snapshot.as_ref())).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "consistencygroup": brief(&group) }))))
}

#[derive(Deserialize)]
struct Update {
    consistencygroup: Changes,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { consistencygroup: changes }): Body<Update>,
) -> Result<StatusCode> {
    let changes = if call.knows(6) { changes } else { changes.without_empty_labels() };
    change(&volumes, &call, (&id, changes)).await
}

#[derive(Deserialize)]
struct Delete {
    force: Option<Flag>,
}

async fn delete(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    let group: Group = call.find(&volumes, &id).await?;
    // Clients do not agree on what the one thing in the body is called.
    let Delete { force } = arguments(body.into_iter().next().map_or(Value::Null, |(_, how)| how))?;
    volumes.delete_group(&group, force.is_some_and(|flag| flag.0)).await?;
    Ok(StatusCode::ACCEPTED)
}

fn snapshot_brief(snapshot: &GroupSnapshot) -> Value {
    json!({ "id": snapshot.id, "name": snapshot.name })
}

fn snapshot_full(snapshot: &GroupSnapshot) -> Value {
    json!({
        "id": snapshot.id,
        "name": snapshot.name,
        "description": snapshot.description,
        "status": snapshot.status,
        "consistencygroup_id": snapshot.group_id,
        "created_at": time(snapshot.created_at),
    })
}

async fn listed_snapshots(
    volumes: &Volumes,
    call: &Call,
    show: fn(&GroupSnapshot) -> Value,
) -> Result<Json<Value>> {
    call.permit()?;
    let page = call.page(volumes, call.theirs::<GroupSnapshot>()?, &GROUP_SNAPSHOTS).await?;
    Ok(Json(renamed(call.list("cgsnapshots", &page, show), "cgsnapshot")))
}

async fn snapshots(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed_snapshots(&volumes, &call, snapshot_brief).await
}

async fn snapshots_detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed_snapshots(&volumes, &call, snapshot_full).await
}

async fn show_snapshot(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    let snapshot: GroupSnapshot = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "cgsnapshot": snapshot_full(&snapshot) })))
}

#[derive(Deserialize)]
struct CreateSnapshot {
    cgsnapshot: NewSnapshot,
}

#[derive(Deserialize)]
struct NewSnapshot {
    consistencygroup_id: String,
    name: Option<Text>,
    description: Option<Text>,
}

async fn create_snapshot(
    State(volumes): State<Volumes>,
    call: Call,
    Body(CreateSnapshot { cgsnapshot: new }): Body<CreateSnapshot>,
) -> Result<(StatusCode, Json<Value>)> {
    let group: Group = call.find(&volumes, &new.consistencygroup_id).await?;
    let labels = (text(new.name), text(new.description));
    let snapshot = volumes.snapshot_group((&call.whoever(), labels), &group).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "cgsnapshot": snapshot_brief(&snapshot) }))))
}

async fn delete_snapshot(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    let snapshot: GroupSnapshot = call.find(&volumes, &id).await?;
    volumes.delete_group_snapshot(&snapshot, &call.whoever()).await?;
    Ok(StatusCode::ACCEPTED)
}
