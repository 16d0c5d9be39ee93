//! `/v3/volume-transfers`, and `/v3/os-volume-transfer`, which is older and offers volumes with all that they have.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::page::Query;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, time};
use super::fields::{Flag, Text, text};
use super::filters::TRANSFERS;
use crate::Volumes;
use crate::model::{Transfer, Volume};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/os-volume-transfer", "volume:get_all_transfers", list)
        .get("/v3/os-volume-transfer/detail", "volume:get_all_transfers", detail)
        .post("/v3/os-volume-transfer", "volume:create_transfer", create_with_snapshots)
        .get("/v3/os-volume-transfer/{id}", "volume:get_transfer", show)
        .delete("/v3/os-volume-transfer/{id}", "volume:delete_transfer", delete)
        .post("/v3/os-volume-transfer/{id}/accept", "volume:accept_transfer", accept)
        .get("/v3/volume-transfers", "volume:get_all_transfers", list)
        .get("/v3/volume-transfers/detail", "volume:get_all_transfers", detail)
        .post("/v3/volume-transfers", "volume:create_transfer", create)
        .get("/v3/volume-transfers/{id}", "volume:get_transfer", show)
        .delete("/v3/volume-transfers/{id}", "volume:delete_transfer", delete)
        .post("/v3/volume-transfers/{id}/accept", "volume:accept_transfer", accept)
}

fn brief(call: &Call, transfer: &Transfer) -> Value {
    json!({
        "id": transfer.id,
        "volume_id": transfer.volume_id,
        "name": transfer.name,
        "links": call.links("os-volume-transfer", &transfer.id),
    })
}

fn full(call: &Call, transfer: &Transfer) -> Value {
    let mut shown = brief(call, transfer);
    shown["created_at"] = time(transfer.created_at);
    if call.knows(55) {
        shown["no_snapshots"] = transfer.no_snapshots.into();
    }
    if call.knows(57) {
        shown["source_project_id"] = transfer.project_id.clone().into();
        shown["destination_project_id"] = transfer.destination_id.clone().into();
        shown["accepted"] = transfer.accepted.into();
    }
    shown
}

/// Before 3.59 the oldest transfer comes first by default.
fn in_order(mut call: Call) -> Call {
    if !call.knows(59) && !call.query.pairs().any(|(name, _)| name.starts_with("sort")) {
        let mut pairs: Vec<_> =
            call.query.pairs().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        pairs.push(("sort".into(), "created_at:asc".into()));
        call.query = Query::new(pairs);
    }
    call
}

async fn listed(volumes: &Volumes, call: &Call, show: fn(&Call, &Transfer) -> Value) -> Result<Json<Value>> {
    call.permit()?;
    let call = &in_order(call.clone());
    let select = call.theirs::<Transfer>()?.equal("accepted", false);
    let page = call.page(volumes, select, &TRANSFERS).await?;
    Ok(Json(call.list("transfers", &page, |transfer| show(call, transfer)).into()))
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, brief).await
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, full).await
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let transfer: Transfer = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "transfer": full(&call, &transfer) })))
}

#[derive(Deserialize)]
struct Create {
    transfer: New,
}

#[derive(Deserialize)]
struct New {
    volume_id: String,
    name: Option<Text>,
    no_snapshots: Option<Flag>,
}

/// `encrypted` says whether the client may offer such a volume.
async fn offer(
    volumes: &Volumes,
    call: &Call,
    (new, encrypted): (New, bool),
) -> Result<(StatusCode, Json<Value>)> {
    let volume: Volume = call.find(volumes, &new.volume_id).await?;
    let no_snapshots = new.no_snapshots.is_some_and(|flag| flag.0);
    if volume.sealed_key.is_some() && (no_snapshots || !encrypted) {
        let text = "Transferring an encrypted volume requires microversion 3.70 and must include snapshots.";
        return Err(Error::invalid(format!("Invalid volume: {text}")));
    }
    let (transfer, key) = volumes.offer(&volume, (text(new.name), no_snapshots)).await?;
    let mut shown = full(call, &transfer);
    shown["auth_key"] = key.into();
    Ok((StatusCode::ACCEPTED, Json(json!({ "transfer": shown }))))
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { transfer }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    call.takes(55, ("no_snapshots", &transfer.no_snapshots))?;
    offer(&volumes, &call, (transfer, call.knows(70))).await
}

async fn create_with_snapshots(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { transfer }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    if transfer.no_snapshots == Some(Flag(true)) {
        return Err(Error::invalid("no_snapshots requires /v3/volume-transfers and microversion 3.55."));
    }
    offer(&volumes, &call, (transfer, false)).await
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    let transfer: Transfer = call.find(&volumes, &id).await?;
    volumes.withdraw(&transfer).await?;
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct Accept {
    accept: Key,
}

#[derive(Deserialize)]
struct Key {
    auth_key: String,
}

/// Whoever has the key may, in whatever project they act.
async fn accept(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Accept { accept }): Body<Accept>,
) -> Result<(StatusCode, Json<Value>)> {
    call.permit()?;
    let transfer = volumes.accept(&call.who()?, &id, &accept.auth_key).await?;
    // The project that loses the volume must see who took it.
    kodiak_service::audit::set_owner(&transfer.project_id);
    Ok((StatusCode::ACCEPTED, Json(json!({ "transfer": brief(&call, &transfer) }))))
}
