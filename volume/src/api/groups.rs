//! `/v3/groups` and `/v3/group_snapshots`

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, of, time};
use super::discovery::check_filters;
use super::fields::{Flag, Text, action, arguments, called, given, text};
use super::filters::{GROUP_SNAPSHOTS, GROUPS};
use super::listing::renamed;
use crate::Volumes;
use crate::manager::{Members, group_type};
use crate::model::{Group, GroupSnapshot, GroupStatus, Volume};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/groups", "group:get_all", list)
        .get("/v3/groups/detail", "group:get_all", detail)
        .post("/v3/groups", "group:create", create)
        .post("/v3/groups/action", "group:create", copy)
        .get("/v3/groups/{id}", "group:get", show)
        .put("/v3/groups/{id}", "group:update", update)
        .post("/v3/groups/{id}/action", "group:get", act)
        .get("/v3/group_snapshots", "group:get_all_group_snapshots", snapshots)
        .get("/v3/group_snapshots/detail", "group:get_all_group_snapshots", snapshots_detail)
        .post("/v3/group_snapshots", "group:create_group_snapshot", create_snapshot)
        .get("/v3/group_snapshots/{id}", "group:get_group_snapshot", show_snapshot)
        .delete("/v3/group_snapshots/{id}", "group:delete_group_snapshot", delete_snapshot)
        .post("/v3/group_snapshots/{id}/action", "group:get_group_snapshot", act_on_snapshot)
}

fn brief(group: &Group) -> Value {
    json!({ "id": group.id, "name": group.name })
}

fn full(call: &Call, group: &Group, volumes: &[Volume]) -> Value {
    let mut shown = json!({
        "id": group.id,
        "name": group.name,
        "description": group.description,
        "status": group.status,
        "availability_zone": group.availability_zone,
        "created_at": time(group.created_at),
        "group_type": group.group_type_id,
        "volume_types": group.volume_types,
    });
    if call.knows(14) {
        shown["group_snapshot_id"] = group.group_snapshot_id.clone().into();
        shown["source_group_id"] = group.source_group_id.clone().into();
    }
    if call.knows(25) && call.query.flag("list_volume") {
        let own = volumes.iter().filter(|volume| volume.group_id.as_ref() == Some(&group.id));
        shown["volumes"] = own.map(|volume| volume.id.clone()).collect();
    }
    if call.knows(38) {
        shown["replication_status"] = "disabled".into();
    }
    if call.knows(58) && call.context.passes("group:group_project_attribute", &of(&group.project_id)) {
        shown["project_id"] = group.project_id.clone().into();
    }
    shown
}

/// Volumes of the groups, if the client wants to know them.
async fn members(volumes: &Volumes, call: &Call, groups: &[Group]) -> Result<Vec<Volume>> {
    if !call.query.flag("list_volume") {
        return Ok(Vec::new());
    }
    let ids: Vec<&str> = groups.iter().map(|group| group.id.as_str()).collect();
    crate::store::among(&mut *volumes.db.read().await?, "group_id", &ids).await
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(13)?;
    call.permit()?;
    check_filters(&call, "group")?;
    let page = call.page(&volumes, call.theirs::<Group>()?, &GROUPS).await?;
    Ok(Json(renamed(call.list("groups", &page, brief), "group")))
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(13)?;
    call.permit()?;
    check_filters(&call, "group")?;
    let page = call.page(&volumes, call.theirs::<Group>()?, &GROUPS).await?;
    let members = members(&volumes, &call, &page.items).await?;
    Ok(Json(renamed(call.list("groups", &page, |group| full(&call, group, &members)), "group")))
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.since(13)?;
    let group: Group = call.find(&volumes, &id).await?;
    let members = members(&volumes, &call, std::slice::from_ref(&group)).await?;
    Ok(Json(json!({ "group": full(&call, &group, &members) })))
}

#[derive(Deserialize)]
struct Create {
    group: New,
}

#[derive(Deserialize)]
struct New {
    name: Option<Text>,
    description: Option<Text>,
    group_type: String,
    volume_types: Vec<String>,
    availability_zone: Option<String>,
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { group: new }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    call.since(13)?;
    call.permit_creation()?;
    if !call.is_admin() && !group_type(&mut *volumes.db.read().await?, &new.group_type).await?.is_public {
        return Err(Error::not_found("group type", new.group_type));
    }
    let labels = (text(new.name), text(new.description));
    let kinds = (new.group_type.as_str(), new.volume_types.as_slice());
    let group = volumes.create_group((&call.who()?, labels), kinds, new.availability_zone.as_deref()).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "group": brief(&group) }))))
}

#[derive(Deserialize)]
struct Copy {
    name: Option<Text>,
    description: Option<Text>,
    group_snapshot_id: Option<String>,
    source_group_id: Option<String>,
}

/// `create-from-src`
async fn copy(
    State(volumes): State<Volumes>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<(StatusCode, Json<Value>)> {
    call.since(14)?;
    call.permit_creation()?;
    let (name, sent) = action(body)?;
    if name != "create-from-src" {
        return Err(Error::invalid(format!("There is no such action: {name}")));
    }
    let Copy { name, description, group_snapshot_id, source_group_id } = arguments(sent)?;
    let (source, snapshot) = match (source_group_id, group_snapshot_id) {
        (Some(group), None) => (call.see::<Group>(&volumes, &group).await?, None),
        (None, Some(snapshot)) => {
            let snapshot: GroupSnapshot = call.see(&volumes, &snapshot).await?;
            (call.see::<Group>(&volumes, &snapshot.group_id).await?, Some(snapshot))
        }
        _ => return Err(Error::invalid("Either 'group_snapshot_id' or 'source_group_id' must be provided.")),
    };
    let labels = (text(name), text(description));
    let group = volumes.copy_group((&call.who()?, labels), (&source, snapshot.as_ref())).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "group": brief(&group) }))))
}

#[derive(Deserialize)]
struct Update {
    group: Changes,
}

/// What becomes different of a group.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Changes {
    #[serde(default, deserialize_with = "given")]
    name: Option<Option<Text>>,
    #[serde(default, deserialize_with = "given")]
    description: Option<Option<Text>>,
    add_volumes: Option<String>,
    remove_volumes: Option<String>,
}

impl Changes {
    /// Empty names and descriptions are as if they had not been sent.
    pub(super) fn without_empty_labels(self) -> Changes {
        let says_something = |label: &Option<Text>| label.as_ref().is_some_and(|text| !text.0.is_empty());
        let (name, description) = (self.name.filter(says_something), self.description.filter(says_something));
        Changes { name, description, ..self }
    }
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { group: changes }): Body<Update>,
) -> Result<StatusCode> {
    call.since(13)?;
    change(&volumes, &call, (&id, changes)).await
}

/// Makes a group different.
pub(super) async fn change(
    volumes: &Volumes,
    call: &Call,
    (id, changes): (&str, Changes),
) -> Result<StatusCode> {
    let group: Group = call.find(volumes, id).await?;
    let ids = |list: Option<String>| -> Vec<String> {
        let list = list.unwrap_or_default();
        list.split(',').map(str::trim).filter(|id| !id.is_empty()).map(ToOwned::to_owned).collect()
    };
    let members = Members { added: ids(changes.add_volumes), removed: ids(changes.remove_volumes) };
    if changes.name.is_none()
        && changes.description.is_none()
        && members.added.is_empty()
        && members.removed.is_empty()
    {
        return Err(Error::invalid(
            "Specify at least one of name, description, add_volumes or remove_volumes.",
        ));
    }
    let labels = (changes.name.map(text), changes.description.map(text));
    volumes.update_group(&group, labels, members).await?;
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct Delete {
    #[serde(rename = "delete-volumes")]
    with_volumes: Option<Flag>,
}

#[derive(Deserialize)]
struct Reset {
    status: String,
}

async fn act(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    call.since(13)?;
    let (name, sent) = action(body)?;
    let group: Group = call.find(&volumes, &id).await?;
    let target = of(&group.project_id);
    match name.as_str() {
        "delete" => {
            call.context.permit_as("group:delete", &target)?;
            let Delete { with_volumes } = arguments(sent)?;
            volumes.delete_group(&group, with_volumes.is_some_and(|flag| flag.0)).await?;
        }
        "reset_status" => {
            call.since(20)?;
            call.context.permit_as("group:reset_status", &target)?;
            let Reset { status } = arguments(sent)?;
            let status = called(GroupStatus::called, &status)?;
            let reset = |group: &mut Group| {
                group.status = status;
                Ok(())
            };
            volumes.change(&group, reset).await?;
        }
        "enable_replication"
        | "disable_replication"
        | "failover_replication"
        | "list_replication_targets" => {
            call.since(38)?;
            return Err(Error::invalid(format!("Group {} is not a replication group type.", group.id)));
        }
        _ => return Err(Error::invalid(format!("There is no such action: {name}"))),
    }
    Ok(StatusCode::ACCEPTED)
}

fn snapshot_brief(snapshot: &GroupSnapshot) -> Value {
    json!({ "id": snapshot.id, "name": snapshot.name })
}

fn snapshot_full(call: &Call, snapshot: &GroupSnapshot) -> Value {
    let mut shown = snapshot_brief(snapshot);
    shown["description"] = snapshot.description.clone().into();
    shown["status"] = snapshot.status.word().into();
    shown["group_id"] = snapshot.group_id.clone().into();
    shown["group_type_id"] = snapshot.group_type_id.clone().into();
    shown["created_at"] = time(snapshot.created_at);
    if call.knows(58) && call.context.passes("group:group_project_attribute", &of(&snapshot.project_id)) {
        shown["project_id"] = snapshot.project_id.clone().into();
    }
    shown
}

/// What a list of snapshots of groups is asked for.
fn asked_of_snapshots(call: Call) -> Result<Call> {
    call.since(14)?;
    call.permit()?;
    check_filters(&call, "group_snapshot")?;
    Ok(call)
}

async fn snapshots(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    let call = asked_of_snapshots(call)?;
    let page = call.page(&volumes, call.theirs::<GroupSnapshot>()?, &GROUP_SNAPSHOTS).await?;
    Ok(Json(renamed(call.list("group_snapshots", &page, snapshot_brief), "group_snapshot")))
}

async fn snapshots_detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    let call = asked_of_snapshots(call)?;
    let page = call.page(&volumes, call.theirs::<GroupSnapshot>()?, &GROUP_SNAPSHOTS).await?;
    let body = call.list("group_snapshots", &page, |snapshot| snapshot_full(&call, snapshot));
    Ok(Json(renamed(body, "group_snapshot")))
}

async fn show_snapshot(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.since(14)?;
    let snapshot: GroupSnapshot = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "group_snapshot": snapshot_full(&call, &snapshot) })))
}

#[derive(Deserialize)]
struct CreateSnapshot {
    group_snapshot: NewSnapshot,
}

#[derive(Deserialize)]
struct NewSnapshot {
    group_id: String,
    name: Option<Text>,
    description: Option<Text>,
}

async fn create_snapshot(
    State(volumes): State<Volumes>,
    call: Call,
    Body(CreateSnapshot { group_snapshot: new }): Body<CreateSnapshot>,
) -> Result<(StatusCode, Json<Value>)> {
    call.since(14)?;
    let group: Group = call.find(&volumes, &new.group_id).await?;
    let labels = (text(new.name), text(new.description));
    let snapshot = volumes.snapshot_group((&call.whoever(), labels), &group).await?;
    let mut shown = snapshot_brief(&snapshot);
    shown["group_type_id"] = snapshot.group_type_id.into();
    Ok((StatusCode::ACCEPTED, Json(json!({ "group_snapshot": shown }))))
}

async fn delete_snapshot(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    call.since(14)?;
    let snapshot: GroupSnapshot = call.find(&volumes, &id).await?;
    volumes.delete_group_snapshot(&snapshot, &call.whoever()).await?;
    Ok(StatusCode::ACCEPTED)
}

async fn act_on_snapshot(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    call.since(19)?;
    let (name, sent) = action(body)?;
    if name != "reset_status" {
        return Err(Error::invalid(format!("There is no such action: {name}")));
    }
    let snapshot: GroupSnapshot = call.find(&volumes, &id).await?;
    call.context.permit_as("group:reset_group_snapshot_status", &of(&snapshot.project_id))?;
    let Reset { status } = arguments(sent)?;
    let status = called(GroupStatus::called, &status)?;
    let reset = |snapshot: &mut GroupSnapshot| {
        snapshot.status = status;
        Ok(())
    };
    volumes.change(&snapshot, reset).await?;
    Ok(StatusCode::ACCEPTED)
}
