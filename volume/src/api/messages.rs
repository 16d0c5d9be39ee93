//! `/v3/messages`

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::db::Record;
use kodiak_service::{Result, Routes};
use serde_json::{Value, json};

use super::call::{Call, time};
use super::discovery::check_filters;
use super::filters::MESSAGES;
use crate::Volumes;
use crate::model::Message;

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/messages", "message:get_all", list)
        .get("/v3/messages/{id}", "message:get", show)
        .delete("/v3/messages/{id}", "message:delete", delete)
}

fn shown(call: &Call, message: &Message) -> Value {
    json!({
        "id": message.id,
        "event_id": message.event_id,
        "user_message": message.user_message,
        "message_level": "ERROR",
        "resource_type": message.resource_type,
        "resource_uuid": message.resource_id,
        "request_id": message.request_id,
        "created_at": time(message.created_at),
        "guaranteed_until": time(message.expires_at),
        "links": call.links("messages", &message.id),
    })
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(3)?;
    call.permit()?;
    check_filters(&call, "message")?;
    let page = call.page(&volumes, call.theirs::<Message>()?, &MESSAGES).await?;
    Ok(Json(call.list("messages", &page, |message| shown(&call, message)).into()))
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.since(3)?;
    let message: Message = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "message": shown(&call, &message) })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    call.since(3)?;
    let message: Message = call.find(&volumes, &id).await?;
    let mut db = volumes.db.write().await?;
    Message::delete(&mut db, &message.id).await?;
    db.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}
