//! `/v3/types/ID/encryption` and `/v3/volumes/ID/encryption`: how volumes are encrypted.
//!
//! Ours are so where they lie, always with AES-256 in XTS mode, and whoever uses them sees their bytes. Which size, provider and
//! place a type names is kept and shown, and makes no difference.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, time};
use super::specs::change;
use super::types;
use crate::Volumes;
use crate::manager::get;
use crate::model::{Volume, VolumeType, new_id};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/types/{id}/encryption", "volume_extension:volume_type_encryption:get", show)
        .post("/v3/types/{id}/encryption", "volume_extension:volume_type_encryption:create", create)
        .get("/v3/types/{id}/encryption/{key}", "volume_extension:volume_type_encryption:get", item)
        .put("/v3/types/{id}/encryption/{key}", "volume_extension:volume_type_encryption:update", update)
        .delete("/v3/types/{id}/encryption/{key}", "volume_extension:volume_type_encryption:delete", delete)
        .get("/v3/volumes/{id}/encryption", "volume_extension:volume_encryption_metadata", of_volume)
        .get(
            "/v3/volumes/{id}/encryption/{key}",
            "volume_extension:volume_encryption_metadata",
            item_of_volume,
        )
}

#[derive(Deserialize)]
struct Sent {
    encryption: Specs,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Specs {
    provider: Option<String>,
    control_location: Option<String>,
    cipher: Option<String>,
    key_size: Option<u32>,
}

impl Specs {
    /// What was said, if it makes sense.
    fn checked(self) -> Result<Attributes> {
        let wrong = |what: &str| Err(Error::invalid(format!("Invalid input for field/attribute {what}.")));
        if self.provider.as_ref().is_some_and(|provider| provider.is_empty() || provider.len() > 255) {
            return wrong("provider");
        }
        if self.control_location.as_ref().is_some_and(|at| !matches!(at.as_str(), "front-end" | "back-end")) {
            return wrong("control_location: must be front-end or back-end");
        }
        if self.cipher.as_ref().is_some_and(|cipher| !cipher.starts_with("aes-xts")) {
            return wrong("cipher: must be aes-xts-plain64");
        }
        let said = [
            ("provider", self.provider.map(Value::from)),
            ("control_location", self.control_location.map(Value::from)),
            ("cipher", self.cipher.map(Value::from)),
            ("key_size", self.key_size.map(Value::from)),
        ];
        Ok(said.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect())
    }
}

fn shown(kind: &VolumeType) -> Value {
    if kind.encryption.is_empty() {
        return json!({});
    }
    let mut shown = json!({
        "volume_type_id": kind.id, "cipher": null, "key_size": null, "deleted": false, "deleted_at": null,
        "updated_at": null, "created_at": time(kind.created_at),
    });
    kind.encryption.iter().for_each(|(name, value)| shown[name] = value.clone());
    shown
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    Ok(Json(shown(&types::find(&volumes, &call, &id).await?)))
}

async fn item(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<Json<Value>> {
    let shown = shown(&types::find(&volumes, &call, &id).await?);
    let value = shown.get(&key).ok_or_else(|| Error::not_found("encryption spec", &key))?;
    Ok(Json(json!({ &key: value })))
}

async fn create(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Sent { encryption }): Body<Sent>,
) -> Result<Json<Value>> {
    call.permit()?;
    volumes.may_encrypt()?;
    let mut said = encryption.checked()?;
    if !said.contains_key("provider") {
        return Err(Error::invalid("Invalid input for field/attribute encryption: 'provider' is required."));
    }
    said.entry("control_location").or_insert("front-end".into());
    said.insert("encryption_id".into(), new_id().into());
    said.insert("created_at".into(), time(Timestamp::now()));
    let sent = said.clone();
    let create = |kind: &mut VolumeType| {
        if !kind.encryption.is_empty() {
            return Err(Error::Conflict(format!("Volume type encryption for type {id} already exists.")));
        }
        kind.encryption = sent;
        Ok(())
    };
    change(&volumes, &id, create).await?;
    said.insert("volume_type_id".into(), id.into());
    said.retain(|name, _| name != "created_at");
    ["cipher", "key_size"].into_iter().for_each(|name| _ = said.entry(name).or_insert(Value::Null));
    Ok(Json(json!({ "encryption": said })))
}

/// The specs that a path names, or a complaint.
fn named(specs: &Attributes, key: &str) -> Result<()> {
    let found = specs.get("encryption_id").and_then(Value::as_str) == Some(key);
    if found { Ok(()) } else { Err(Error::not_found("volume type encryption", key)) }
}

async fn update(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
    Body(Sent { encryption }): Body<Sent>,
) -> Result<Json<Value>> {
    call.permit()?;
    let said = encryption.checked()?;
    let sent = said.clone();
    let update = |kind: &mut VolumeType| {
        named(&kind.encryption, &key)?;
        kind.encryption.extend(sent);
        kind.encryption.insert("updated_at".into(), time(Timestamp::now()));
        Ok(())
    };
    change(&volumes, &id, update).await?;
    Ok(Json(json!({ "encryption": said })))
}

async fn delete(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<StatusCode> {
    call.permit()?;
    let delete = |kind: &mut VolumeType| {
        named(&kind.encryption, &key)?;
        kind.encryption.clear();
        Ok(())
    };
    change(&volumes, &id, delete).await?;
    Ok(StatusCode::ACCEPTED)
}

/// What whoever uses a volume has to know of it: nothing, since they see its bytes.
async fn metadata(volumes: &Volumes, call: &Call, id: &str) -> Result<Value> {
    let volume: Volume = call.find(volumes, id).await?;
    if volume.sealed_key.is_none() {
        return Ok(json!({ "encryption_key_id": null }));
    }
    let kind: VolumeType = get(&mut *volumes.db.read().await?, "volume type", &volume.volume_type_id).await?;
    let mut about = json!({ "encryption_key_id": null });
    for name in ["provider", "cipher", "key_size"] {
        about[name] = kind.encryption.get(name).cloned().unwrap_or_default();
    }
    about["control_location"] = "back-end".into();
    Ok(about)
}

async fn of_volume(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    Ok(Json(metadata(&volumes, &call, &id).await?))
}

async fn item_of_volume(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<Json<Value>> {
    let about = metadata(&volumes, &call, &id).await?;
    let value = about.get(&key).ok_or_else(|| Error::not_found("encryption metadata", &key))?;
    Ok(Json(json!({ &key: value })))
}
