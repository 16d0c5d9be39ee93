//! `/v3/types/ID/extra_specs` and `/v3/qos-specs`: what types ask of back ends, and how fast volumes may be.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, execute};
use kodiak_service::{Error, Result, Routes, values};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::Call;
use super::filters::QOS_SPECS;
use super::types::{self, Specs};
use crate::Volumes;
use crate::manager::get;
use crate::model::{QosSpecs, Volume, VolumeType, new_id};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/types/{id}/extra_specs", "volume_extension:types_extra_specs:index", extra_specs)
        .post("/v3/types/{id}/extra_specs", "volume_extension:types_extra_specs:create", add_extra)
        .get("/v3/types/{id}/extra_specs/{key}", "volume_extension:types_extra_specs:show", extra_spec)
        .put("/v3/types/{id}/extra_specs/{key}", "volume_extension:types_extra_specs:update", set_extra)
        .delete("/v3/types/{id}/extra_specs/{key}", "volume_extension:types_extra_specs:delete", unset_extra)
        .get("/v3/qos-specs", "volume_extension:qos_specs_manage:get_all", list)
        .post("/v3/qos-specs", "volume_extension:qos_specs_manage:create", create)
        .get("/v3/qos-specs/{id}", "volume_extension:qos_specs_manage:get", show)
        .put("/v3/qos-specs/{id}", "volume_extension:qos_specs_manage:update", update)
        .delete("/v3/qos-specs/{id}", "volume_extension:qos_specs_manage:delete", delete)
        .put("/v3/qos-specs/{id}/delete_keys", "volume_extension:qos_specs_manage:delete", delete_keys)
        .get("/v3/qos-specs/{id}/associations", "volume_extension:qos_specs_manage:get_all", associations)
        // These change something although they only get it, as Cinder's.
        .get("/v3/qos-specs/{id}/associate", "volume_extension:qos_specs_manage:update", associate)
        .get("/v3/qos-specs/{id}/disassociate", "volume_extension:qos_specs_manage:update", disassociate)
        .get(
            "/v3/qos-specs/{id}/disassociate_all",
            "volume_extension:qos_specs_manage:update",
            disassociate_all,
        )
}

async fn extra_specs(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    let kind = types::find(&volumes, &call, &id).await?;
    Ok(Json(json!({ "extra_specs": types::visible_specs(&call, &kind).1 })))
}

async fn extra_spec(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<Json<Value>> {
    let kind = types::find(&volumes, &call, &id).await?;
    let (_, specs) = types::visible_specs(&call, &kind);
    let value = specs.get(&key).ok_or_else(|| Error::not_found("extra spec", &key))?;
    Ok(Json(json!({ key: value })))
}

/// Changes what a type's volumes are like, as long as there are none.
pub async fn change(
    volumes: &Volumes,
    id: &str,
    change: impl FnOnce(&mut VolumeType) -> Result<()>,
) -> Result<()> {
    let mut db = volumes.db.write().await?;
    let mut kind: VolumeType = get(&mut db, "volume type", id).await?;
    if Select::<Volume>::new().equal("volume_type_id", id).first(&mut db).await?.is_some() {
        return Err(Error::invalid("Volume Type is currently in use."));
    }
    change(&mut kind)?;
    kind.update(&mut db).await?;
    Ok(db.commit().await?)
}

#[derive(Deserialize)]
struct Extra {
    extra_specs: Specs,
}

async fn add_extra(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Extra { extra_specs }): Body<Extra>,
) -> Result<Json<Value>> {
    call.permit()?;
    let specs = extra_specs.checked()?;
    volumes.check_container_of_type(&specs)?;
    let add = |kind: &mut VolumeType| {
        kind.extra_specs.extend(specs.clone());
        Ok(())
    };
    change(&volumes, &id, add).await?;
    Ok(Json(json!({ "extra_specs": specs })))
}

async fn set_extra(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
    Body(specs): Body<Specs>,
) -> Result<Json<Value>> {
    call.permit()?;
    let specs = specs.checked()?;
    if specs.len() != 1 || !specs.contains_key(&key) {
        return Err(Error::invalid("Request body and URI mismatch"));
    }
    volumes.check_container_of_type(&specs)?;
    let set = |kind: &mut VolumeType| {
        kind.extra_specs.extend(specs.clone());
        Ok(())
    };
    change(&volumes, &id, set).await?;
    Ok(Json(specs.into()))
}

async fn unset_extra(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<StatusCode> {
    call.permit()?;
    let unset = |kind: &mut VolumeType| match kind.extra_specs.remove(&key) {
        Some(_) => Ok(()),
        None => Err(Error::not_found("extra spec", &key)),
    };
    change(&volumes, &id, unset).await?;
    Ok(StatusCode::ACCEPTED)
}

fn shown(specs: &QosSpecs) -> Value {
    json!({ "id": specs.id, "name": specs.name, "consumer": specs.consumer, "specs": specs.specs })
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let page = call.page(&volumes, Select::<QosSpecs>::new(), &QOS_SPECS).await?;
    Ok(Json(call.list("qos_specs", &page, shown).into()))
}

fn with_links(call: &Call, specs: &QosSpecs) -> Json<Value> {
    Json(json!({ "qos_specs": shown(specs), "links": call.links("qos-specs", &specs.id) }))
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let specs = get(&mut *volumes.db.read().await?, "qos specs", &id).await?;
    Ok(with_links(&call, &specs))
}

#[derive(Deserialize)]
struct Sent {
    qos_specs: Specs,
}

/// Who sees to them.
fn consumer(specs: &mut Attributes) -> Result<Option<String>> {
    match specs.remove("consumer") {
        None => Ok(None),
        Some(Value::String(consumer)) if ["front-end", "back-end", "both"].contains(&consumer.as_str()) => {
            Ok(Some(consumer))
        }
        Some(_) => Err(Error::invalid("Valid consumer of QoS specs are: ['front-end', 'back-end', 'both']")),
    }
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Sent { qos_specs }): Body<Sent>,
) -> Result<Json<Value>> {
    call.permit()?;
    let mut specs = qos_specs.checked()?;
    let name = specs.remove("name").and_then(|name| name.as_str().map(|name| name.trim().to_owned()));
    let name = name.filter(|name| !name.is_empty());
    let specs = QosSpecs {
        id: new_id(),
        name: name.ok_or_else(|| Error::invalid("'name' is a required property"))?,
        consumer: consumer(&mut specs)?.unwrap_or_else(|| "back-end".into()),
        specs,
        created_at: Timestamp::now(),
    };
    let mut db = volumes.db.write().await?;
    specs.insert(&mut db).await?;
    db.commit().await?;
    Ok(with_links(&call, &specs))
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Sent { qos_specs }): Body<Sent>,
) -> Result<Json<Value>> {
    call.permit()?;
    let sent = qos_specs.checked()?;
    let mut new = sent.clone();
    let mut db = volumes.db.write().await?;
    let mut specs: QosSpecs = get(&mut db, "qos specs", &id).await?;
    specs.consumer = consumer(&mut new)?.unwrap_or(specs.consumer);
    specs.specs.extend(new);
    specs.update(&mut db).await?;
    db.commit().await?;
    Ok(Json(json!({ "qos_specs": sent })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let specs: QosSpecs = get(&mut db, "qos specs", &id).await?;
    let used = Select::<VolumeType>::new().equal("qos_specs_id", &specs.id).first(&mut db).await?;
    if used.is_some() && !call.switch("force")? {
        return Err(Error::invalid("Qos specs still in use."));
    }
    execute(&mut db, "UPDATE volume_types SET qos_specs_id = NULL WHERE qos_specs_id = $1", values![id])
        .await?;
    QosSpecs::delete(&mut db, &id).await?;
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct Keys {
    keys: Vec<String>,
}

async fn delete_keys(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Keys { keys }): Body<Keys>,
) -> Result<StatusCode> {
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let mut specs: QosSpecs = get(&mut db, "qos specs", &id).await?;
    for key in &keys {
        specs.specs.remove(key).ok_or_else(|| Error::not_found("qos spec", key))?;
    }
    specs.update(&mut db).await?;
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}

async fn associations(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.permit()?;
    let mut db = volumes.db.read().await?;
    let specs: QosSpecs = get(&mut db, "qos specs", &id).await?;
    let types = Select::<VolumeType>::new().equal("qos_specs_id", specs.id).all(&mut db).await?;
    let types =
        types.iter().map(|it| json!({ "association_type": "volume_type", "id": it.id, "name": it.name }));
    Ok(Json(json!({ "qos_associations": types.collect::<Vec<_>>() })))
}

/// Gives the type that the query names these specs, or none.
async fn bind(volumes: &Volumes, call: &Call, id: &str, bound: bool) -> Result<StatusCode> {
    call.permit()?;
    let named = call.query.get("vol_type_id").filter(|id| !id.is_empty());
    let named = named.ok_or_else(|| Error::invalid("Volume Type id must not be None."))?;
    let mut db = volumes.db.write().await?;
    let specs: QosSpecs = get(&mut db, "qos specs", id).await?;
    let mut kind: VolumeType = get(&mut db, "volume type", named).await?;
    if bound && kind.qos_specs_id.as_ref().is_some_and(|other| *other != specs.id) {
        return Err(Error::invalid(format!("Type {named} is already associated with another qos specs.")));
    }
    kind.qos_specs_id = bound.then_some(specs.id);
    kind.update(&mut db).await?;
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}

async fn associate(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    bind(&volumes, &call, &id, true).await
}

async fn disassociate(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    bind(&volumes, &call, &id, false).await
}

async fn disassociate_all(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let specs: QosSpecs = get(&mut db, "qos specs", &id).await?;
    let sql = "UPDATE volume_types SET qos_specs_id = NULL WHERE qos_specs_id = $1";
    execute(&mut db, sql, values![specs.id]).await?;
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}
