//! `/v3/attachments`

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::once::{Answer, Idempotent};
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, of, time};
use super::discovery::check_filters;
use super::fields::action;
use super::filters::ATTACHMENTS;
use crate::Volumes;
use crate::manager::{NewAttachment, get};
use crate::model::{Attachment, Volume};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/attachments", "volume:attachment_get_all", list)
        .get("/v3/attachments/detail", "volume:attachment_get_all", detail)
        .post("/v3/attachments", "volume:attachment_create", create)
        .get("/v3/attachments/{id}", "volume:attachment_get", show)
        .put("/v3/attachments/{id}", "volume:attachment_update", update)
        .delete("/v3/attachments/{id}", "volume:attachment_delete", delete)
        .post("/v3/attachments/{id}/action", "volume:attachment_complete", complete)
}

fn brief(_: &Call, attachment: &Attachment) -> Value {
    json!({
        "id": attachment.id,
        "status": attachment.status,
        "instance": attachment.instance_id,
        "volume_id": attachment.volume_id,
    })
}

/// With how the volume is reached; by which password only for those who may change the attachment.
fn full(call: &Call, attachment: &Attachment) -> Value {
    let mut shown = brief(call, attachment);
    let connection =
        attachment.connection.as_deref().and_then(|text| serde_json::from_str::<Value>(text).ok());
    let mut connection = connection.unwrap_or_else(|| json!({}));
    if connection.get("volume_id").is_some() {
        connection["attachment_id"] = attachment.id.clone().into();
    }
    if !call.context.passes("volume:attachment_update", &of(&attachment.project_id))
        && let Some(connection) = connection.as_object_mut()
    {
        connection.retain(|name, _| !name.starts_with("auth_"));
    }
    shown["attached_at"] = attachment.attached_at.map_or_else(|| "".into(), time);
    shown["detached_at"] = "".into();
    shown["attach_mode"] = attachment.mode.as_deref().unwrap_or("null").into();
    shown["connection_info"] = connection;
    shown
}

async fn listed(
    volumes: &Volumes,
    call: &Call,
    show: fn(&Call, &Attachment) -> Value,
) -> Result<Json<Value>> {
    call.since(27)?;
    call.permit()?;
    check_filters(call, "attachment")?;
    let page = call.page(volumes, call.theirs::<Attachment>()?, &ATTACHMENTS).await?;
    Ok(Json(call.list("attachments", &page, |it| show(call, it)).into()))
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, brief).await
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, full).await
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.since(27)?;
    let attachment: Attachment = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "attachment": full(&call, &attachment) })))
}

#[derive(Deserialize)]
struct Create {
    attachment: New,
}

#[derive(Deserialize)]
struct New {
    volume_uuid: String,
    instance_uuid: Option<String>,
    connector: Option<Attributes>,
    mode: Option<String>,
}

async fn create(State(volumes): State<Volumes>, call: Call, sent: Idempotent<Create>) -> Result<Answer> {
    let new = sent.body.attachment;
    call.since(27)?;
    let volume: Volume = call.find(&volumes, &new.volume_uuid).await?;
    if volume.status.is_error() {
        let text = format!("Invalid volume: Volume {} has status {}.", volume.id, volume.status);
        return Err(Error::invalid(text));
    }
    call.takes(54, ("mode", &new.mode))?;
    let mode = new.mode.filter(|mode| mode != "null");
    if !matches!(mode.as_deref(), None | Some("rw" | "ro")) {
        return Err(Error::invalid("Invalid input for field 'mode': must be 'rw' or 'ro'."));
    }
    let connector = new.connector.filter(|connector| !connector.is_empty()).map(Value::from);
    let new =
        NewAttachment { instance: new.instance_uuid, mode, connector: None, by_compute: call.is_service() };
    let reserve = sent.once.run(&volumes.db, (call.clone(), volume, new), |(call, volume, new), db| {
        Box::pin(async move {
            let attachment = Volumes::reserve(db, volume, new).await?;
            Ok((StatusCode::OK, Json(json!({ "attachment": full(call, &attachment) }))))
        })
    });
    let reserved = reserve.await?;
    let Some(connector) = connector else { return Ok(reserved) };
    // Connecting is a job, so it cannot share the transaction. A repeated request finishes what the first one began.
    let id = reserved.1["attachment"]["id"].as_str().unwrap_or_default();
    let mut attachment: Attachment = get(&mut *volumes.db.read().await?, "attachment", id).await?;
    if attachment.connection.is_none() {
        attachment = volumes.connect(&attachment, connector).await?;
    }
    Ok((StatusCode::OK, Json(json!({ "attachment": full(&call, &attachment) }))))
}

/// Finds an attachment that the caller may change.
async fn changeable(volumes: &Volumes, call: &Call, id: &str) -> Result<Attachment> {
    let attachment: Attachment = call.find(volumes, id).await?;
    if !call.is_service() {
        attachment.ensure_not_by_compute()?;
    }
    Ok(attachment)
}

#[derive(Deserialize)]
struct Update {
    attachment: Connector,
}

#[derive(Deserialize)]
struct Connector {
    connector: Attributes,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { attachment: Connector { connector } }): Body<Update>,
) -> Result<Json<Value>> {
    call.since(27)?;
    let attachment = changeable(&volumes, &call, &id).await?;
    if connector.is_empty() {
        return Err(Error::invalid("Invalid input for field 'connector': must not be empty."));
    }
    let attachment = volumes.connect(&attachment, connector.into()).await?;
    Ok(Json(json!({ "attachment": full(&call, &attachment) })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.since(27)?;
    let attachment = changeable(&volumes, &call, &id).await?;
    let others = match attachment.has_private_socket() {
        true => volumes.fence(&attachment, !call.switch("keep_connections")?).await?,
        false => volumes.detach(&attachment).await?,
    };
    Ok(Json(json!({ "attachments": others.iter().map(|it| brief(&call, it)).collect::<Vec<_>>() })))
}

async fn complete(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    call.since(44)?;
    let (name, _) = action(body)?;
    if name != "os-complete" {
        return Err(Error::invalid(format!("There is no such action: {name}")));
    }
    let attachment = changeable(&volumes, &call, &id).await?;
    volumes.complete(&attachment).await?;
    Ok(StatusCode::NO_CONTENT)
}
