//! `/v3/group_types`

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::Call;
use super::fields::{Flag, Text, text};
use super::filters::GROUP_TYPES;
use super::listing::renamed;
use super::types::{Specs, wants_public};
use crate::Volumes;
use crate::manager::get;
use crate::model::{Group, GroupType, new_id};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/group_types", "group:get_all_group_types", list)
        .post("/v3/group_types", "group:group_types:create", create)
        .get("/v3/group_types/{id}", "group:get_all_group_types", show)
        .put("/v3/group_types/{id}", "group:group_types:update", update)
        .delete("/v3/group_types/{id}", "group:group_types:delete", delete)
        .get("/v3/group_types/{id}/group_specs", "group:group_types_specs:get_all", specs)
        .post("/v3/group_types/{id}/group_specs", "group:group_types_specs:create", add)
        .get("/v3/group_types/{id}/group_specs/{key}", "group:group_types_specs:get", spec)
        .put("/v3/group_types/{id}/group_specs/{key}", "group:group_types_specs:update", set)
        .delete("/v3/group_types/{id}/group_specs/{key}", "group:group_types_specs:delete", unset)
}

const KIND: &str = "group type";

fn shown(call: &Call, kind: &GroupType) -> Value {
    let mut shown = json!({
        "id": kind.id, "name": kind.name, "description": kind.description, "is_public": kind.is_public,
    });
    if call.context.passes("group:access_group_types_specs", &Target::new()) {
        shown["group_specs"] = kind.group_specs.clone().into();
    }
    shown
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(11)?;
    call.permit()?;
    let mut select = Select::<GroupType>::new();
    if !call.is_admin() || call.query.get("is_public").is_none() {
        select = select.equal("is_public", true);
    }
    if let Some(public) = wants_public(&call)? {
        select = select.equal("is_public", public);
    }
    let page = call.page(&volumes, select, &GROUP_TYPES).await?;
    Ok(Json(renamed(call.list("group_types", &page, |kind| shown(&call, kind)), "group_type")))
}

/// The type, if they may see it.
async fn find(volumes: &Volumes, call: &Call, id: &str) -> Result<GroupType> {
    call.since(11)?;
    call.permit()?;
    let kind: GroupType = get(&mut *volumes.db.read().await?, KIND, id).await?;
    if kind.is_public || call.is_admin() { Ok(kind) } else { Err(Error::not_found(KIND, id)) }
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let kind = find(&volumes, &call, &id).await?;
    Ok(Json(json!({ "group_type": shown(&call, &kind) })))
}

#[derive(Deserialize)]
struct Create {
    group_type: New,
}

#[derive(Deserialize)]
struct New {
    name: Text,
    description: Option<Text>,
    is_public: Option<Flag>,
    group_specs: Option<Specs>,
}

fn named(name: Text) -> Result<String> {
    if name.0.is_empty() { Err(Error::invalid("Group type name can not be empty.")) } else { Ok(name.0) }
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { group_type: new }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    call.since(11)?;
    call.permit()?;
    let kind = GroupType {
        id: new_id(),
        name: named(new.name)?,
        description: text(new.description),
        is_public: new.is_public.is_none_or(|flag| flag.0),
        group_specs: new.group_specs.map(Specs::checked).transpose()?.unwrap_or_default(),
        created_at: Timestamp::now(),
    };
    let mut db = volumes.db.write().await?;
    kind.insert(&mut db).await?;
    db.commit().await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "group_type": shown(&call, &kind) }))))
}

/// Changes a type; how it is then.
async fn change(
    volumes: &Volumes,
    call: &Call,
    id: &str,
    change: impl FnOnce(&mut GroupType) -> Result<()>,
) -> Result<GroupType> {
    call.since(11)?;
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let mut kind: GroupType = get(&mut db, KIND, id).await?;
    change(&mut kind)?;
    kind.update(&mut db).await?;
    db.commit().await?;
    Ok(kind)
}

#[derive(Deserialize)]
struct Update {
    group_type: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    name: Option<Text>,
    description: Option<Text>,
    is_public: Option<Flag>,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { group_type: changes }): Body<Update>,
) -> Result<Json<Value>> {
    let set = |kind: &mut GroupType| {
        if let Some(name) = changes.name {
            kind.name = named(name)?;
        }
        if let Some(description) = changes.description {
            kind.description = Some(description.0);
        }
        kind.is_public = changes.is_public.map_or(kind.is_public, |flag| flag.0);
        Ok(())
    };
    let kind = change(&volumes, &call, &id, set).await?;
    Ok(Json(json!({ "group_type": shown(&call, &kind) })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    call.since(11)?;
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let kind: GroupType = get(&mut db, KIND, &id).await?;
    if Select::<Group>::new().equal("group_type_id", &kind.id).first(&mut db).await?.is_some() {
        return Err(Error::invalid("Target group type is still in use."));
    }
    GroupType::delete(&mut db, &id).await?;
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}

async fn specs(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let kind = find(&volumes, &call, &id).await?;
    Ok(Json(json!({ "group_specs": kind.group_specs })))
}

async fn spec(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<Json<Value>> {
    let kind = find(&volumes, &call, &id).await?;
    let value = kind.group_specs.get(&key).ok_or_else(|| Error::not_found("group spec", &key))?;
    Ok(Json(json!({ key: value })))
}

#[derive(Deserialize)]
struct Added {
    group_specs: Specs,
}

async fn add(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Added { group_specs }): Body<Added>,
) -> Result<(StatusCode, Json<Value>)> {
    let specs = group_specs.checked()?;
    let add = |kind: &mut GroupType| {
        kind.group_specs.extend(specs.clone());
        Ok(())
    };
    change(&volumes, &call, &id, add).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "group_specs": specs }))))
}

async fn set(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
    Body(specs): Body<Specs>,
) -> Result<Json<Value>> {
    let specs: Attributes = specs.checked()?;
    if specs.len() != 1 || !specs.contains_key(&key) {
        return Err(Error::invalid("Request body and URI mismatch"));
    }
    let set = |kind: &mut GroupType| {
        kind.group_specs.extend(specs.clone());
        Ok(())
    };
    change(&volumes, &call, &id, set).await?;
    Ok(Json(specs.into()))
}

async fn unset(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<StatusCode> {
    let unset = |kind: &mut GroupType| match kind.group_specs.remove(&key) {
        Some(_) => Ok(()),
        None => Err(Error::not_found("group spec", &key)),
    };
    change(&volumes, &call, &id, unset).await?;
    Ok(StatusCode::ACCEPTED)
}
