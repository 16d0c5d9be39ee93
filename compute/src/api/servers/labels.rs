//! The small values that are kept with a server: metadata, tags and the password that its guest posted.

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::LOCATION;
use kodiak_service::body::Body;
use kodiak_service::call::of;
use kodiak_service::db::Write;
use kodiak_service::fields::Pairs;
use kodiak_service::peer::segment;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::json;

use super::availability;
use crate::Compute;
use crate::api::call::Call;
use crate::api::fields::{Tag, tags};
use crate::api::versions::SERVER_TAGS;
use crate::api::view::{empty, wrap};
use crate::manager::create::size;
use crate::model::Metadata;
use crate::model::backup::{SCHEDULE, check_schedule};
use crate::model::guest::ServerId;
use crate::model::recovery::HA_ENABLED;
use crate::model::server::Server;
use crate::store::quotas::QUOTAS;

pub fn routes() -> Routes<Compute> {
    const READ: &str = "os_compute_api:servers:show";
    const CHANGE: &str = "os_compute_api:servers:update";
    const PASSWORD: &str = "os_compute_api:os-server-password";
    Routes::new()
        .get("/v2.1/servers/{id}/metadata", READ, list_metadata)
        .put("/v2.1/servers/{id}/metadata", CHANGE, replace_metadata)
        .post("/v2.1/servers/{id}/metadata", CHANGE, merge_metadata)
        .get("/v2.1/servers/{id}/metadata/{key}", READ, show_item)
        .put("/v2.1/servers/{id}/metadata/{key}", CHANGE, set_item)
        .delete("/v2.1/servers/{id}/metadata/{key}", CHANGE, delete_item)
        .get("/v2.1/servers/{id}/tags", READ, list_tags)
        .put("/v2.1/servers/{id}/tags", CHANGE, replace_tags)
        .delete("/v2.1/servers/{id}/tags", CHANGE, clear_tags)
        .get("/v2.1/servers/{id}/tags/{key}", READ, has_tag)
        .put("/v2.1/servers/{id}/tags/{key}", CHANGE, add_tag)
        .delete("/v2.1/servers/{id}/tags/{key}", CHANGE, delete_tag)
        .get("/v2.1/servers/{id}/os-server-password", PASSWORD, show_password)
        .delete("/v2.1/servers/{id}/os-server-password", PASSWORD, clear_password)
}

#[derive(Deserialize)]
struct ItemPath {
    id: ServerId,
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AllItems {
    metadata: Pairs,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OneItem {
    meta: Pairs,
}

pub async fn check_metadata(db: &mut Write, project: &str, metadata: &Metadata) -> Result<()> {
    QUOTAS.check(db, project, &[("metadata_items", size(metadata.len()))]).await
}

/// Checks the backup schedule in new metadata. It runs without a token, so setting it needs the rule for a backup with
/// rotation. Keeping or stopping a schedule needs none.
pub fn permit_schedule(call: &Call, project: &str, old: &Metadata, new: &Metadata) -> Result<()> {
    const RULE: &str = "os_compute_api:os-create-backup";
    let schedule = new.get(SCHEDULE).filter(|schedule| *schedule != "none");
    if schedule.is_some() && schedule != old.get(SCHEDULE) && !call.context.passes(RULE, &of(project)) {
        return Err(Error::Forbidden(RULE.into()));
    }
    check_schedule(old, new)
}

/// Refuses a new schedule if the backups of `count` such servers cannot fit the project's quota.
pub async fn check_schedule_quota(
    compute: &Compute,
    server: &Server,
    old: &Metadata,
    new: &Metadata,
    count: usize,
) -> Result<()> {
    let mappings = &server.details.volumes;
    let is_new = |schedule: &&String| *schedule != "none" && old.get(SCHEDULE) != Some(*schedule);
    let Some(schedule) = new.get(SCHEDULE).filter(is_new).filter(|_| !mappings.is_empty()) else {
        return Ok(());
    };

    let ids: Vec<_> = mappings.iter().filter_map(|mapping| mapping.volume.as_ref()).collect();
    let planned = mappings.iter().filter(|mapping| mapping.volume.is_none());
    let sizes: Vec<i64> = planned.filter_map(|mapping| Some(mapping.new.as_ref()?.size)).collect();
    let request = json!({ "schedule": schedule, "volumes": ids, "new_volumes": sizes.repeat(count) });
    compute.clients.volumes()?.check_schedule(server, request).await
}

async fn store_metadata(
    compute: &Compute,
    call: &Call,
    id: &ServerId,
    items: Metadata,
    replace: bool,
) -> Result<Metadata> {
    if items.contains_key(HA_ENABLED) {
        availability::check_change(compute, &call.server(compute, id).await?, &items).await?;
    }
    if items.contains_key(SCHEDULE) {
        let server = call.server(compute, id).await?;
        permit_schedule(call, &server.project_id, &server.details.metadata, &items)?;
        check_schedule_quota(compute, &server, &server.details.metadata, &items, 1).await?;
    }
    let mut edit = call.edit(compute, id).await?;
    let (old, sets_schedule) = (edit.server.details.metadata.clone(), items.contains_key(SCHEDULE));
    if replace {
        edit.server.details.metadata.clear();
    }
    edit.server.details.metadata.extend(items);
    permit_schedule(call, &edit.server.project_id, &old, &edit.server.details.metadata)?;
    check_metadata(&mut edit.db, &edit.server.project_id, &edit.server.details.metadata).await?;
    let server = edit.save().await?;
    if sets_schedule {
        compute.back_up_if_due(id).await;
    }
    Ok(server.details.0.metadata)
}

async fn list_metadata(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    wrap("metadata", &call.server(&compute, &id).await?.details.metadata)
}

async fn replace_metadata(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<AllItems>,
) -> Result<Response> {
    wrap("metadata", store_metadata(&compute, &call, &id, body.metadata.0, true).await?)
}

async fn merge_metadata(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<AllItems>,
) -> Result<Response> {
    wrap("metadata", store_metadata(&compute, &call, &id, body.metadata.0, false).await?)
}

async fn show_item(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<ItemPath>,
) -> Result<Response> {
    let item = call.server(&compute, &path.id).await?.details.metadata.remove_entry(&path.key);
    wrap("meta", Metadata::from([item.ok_or_else(|| Error::not_found("metadata item", path.key))?]))
}

async fn set_item(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<ItemPath>,
    Body(OneItem { meta: Pairs(item) }): Body<OneItem>,
) -> Result<Response> {
    if !item.keys().eq([&path.key]) {
        return Err(Error::invalid(format!("The body must have the key {} and no other.", path.key)));
    }
    store_metadata(&compute, &call, &path.id, item.clone(), false).await?;
    wrap("meta", item)
}

async fn delete_item(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<ItemPath>,
) -> Result<Response> {
    let mut edit = call.edit(&compute, &path.id).await?;
    edit.server
        .details
        .metadata
        .remove(&path.key)
        .ok_or_else(|| Error::not_found("metadata item", path.key))?;
    edit.save().await?;
    empty(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AllTags {
    tags: Vec<Tag>,
}

async fn list_tags(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    call.route_since(SERVER_TAGS)?;
    wrap("tags", &call.server(&compute, &id).await?.details.tags)
}

async fn replace_tags(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<AllTags>,
) -> Result<Response> {
    call.route_since(SERVER_TAGS)?;
    let mut edit = call.edit_despite_lock(&compute, &id).await?;
    edit.server.details.tags = tags(body.tags)?;
    wrap("tags", &edit.save().await?.details.tags)
}

async fn clear_tags(compute: State<Compute>, call: Call, id: Path<ServerId>) -> Result<Response> {
    replace_tags(compute, call, id, Body(AllTags { tags: Vec::new() })).await?;
    empty(StatusCode::NO_CONTENT)
}

async fn has_tag(State(compute): State<Compute>, call: Call, Path(path): Path<ItemPath>) -> Result<Response> {
    call.route_since(SERVER_TAGS)?;
    match call.server(&compute, &path.id).await?.details.tags.contains(&path.key) {
        true => empty(StatusCode::NO_CONTENT),
        false => Err(Error::not_found("tag", path.key)),
    }
}

async fn add_tag(State(compute): State<Compute>, call: Call, Path(path): Path<ItemPath>) -> Result<Response> {
    call.route_since(SERVER_TAGS)?;
    let mut edit = call.edit_despite_lock(&compute, &path.id).await?;
    let tag = Tag::try_from(path.key.clone()).map_err(|why| Error::invalid(format!("A tag {why}.")))?;
    let own = &mut edit.server.details.tags;
    let status = if own.contains(&tag.0) { StatusCode::NO_CONTENT } else { StatusCode::CREATED };
    *own = tags(own.iter().cloned().map(Tag).chain([tag]))?;
    edit.save().await?;
    let location = format!("{}/tags/{}", call.url("servers", &path.id), segment(&path.key));
    Ok((status, [(LOCATION, location)]).into_response())
}

async fn delete_tag(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<ItemPath>,
) -> Result<Response> {
    call.route_since(SERVER_TAGS)?;
    let mut edit = call.edit_despite_lock(&compute, &path.id).await?;
    edit.server.details.tags.take(&path.key).ok_or_else(|| Error::not_found("tag", path.key))?;
    edit.save().await?;
    empty(StatusCode::NO_CONTENT)
}

async fn show_password(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    wrap("password", call.server(&compute, &id).await?.details.0.posted_password.unwrap_or_default())
}

async fn clear_password(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    let mut edit = call.edit_despite_lock(&compute, &id).await?;
    edit.server.details.posted_password = None;
    edit.save().await?;
    empty(StatusCode::NO_CONTENT)
}
