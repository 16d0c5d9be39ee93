//! `/v3/backups`

use axum::Json;
use axum::extract::{Path, State};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, maybe_time, of, time};
use super::discovery::check_filters;
use super::fields::{Flag, Pairs, Text, action, arguments, called, given, text};
use super::filters::BACKUPS;
use crate::Volumes;
use crate::manager::{BackupRecord, FORMAT, NewBackup};
use crate::model::{Backup, BackupStatus, Snapshot, Volume, key_id};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/backups", "backup:get_all", list)
        .get("/v3/backups/detail", "backup:get_all", detail)
        .post("/v3/backups", "backup:create", create)
        .post("/v3/backups/import_record", "backup:backup-import", import)
        .get("/v3/backups/{id}", "backup:get", show)
        .put("/v3/backups/{id}", "backup:update", update)
        .delete("/v3/backups/{id}", "backup:delete", delete)
        .post("/v3/backups/{id}/restore", "backup:restore", restore)
        .get("/v3/backups/{id}/export_record", "backup:export-import", export)
        .post("/v3/backups/{id}/action", "backup:get", act)
}

/// Each action and its rule.
pub const ACTIONS: &[(&str, &str)] = &[
    ("os-reset_status", "volume_extension:backup_admin_actions:reset_status"),
    ("os-force_delete", "volume_extension:backup_admin_actions:force_delete"),
];

fn brief(call: &Call, backup: &Backup) -> Value {
    json!({ "id": backup.id, "name": backup.name, "links": call.links("backups", &backup.id) })
}

fn full(call: &Call, backup: &Backup) -> Value {
    let mut shown = json!({
        "id": backup.id,
        "name": backup.name,
        "description": backup.description,
        "status": backup.status,
        "size": backup.size,
        "object_count": 0,
        "availability_zone": backup.availability_zone,
        "container": backup.container,
        "created_at": time(backup.created_at),
        "updated_at": maybe_time(backup.updated_at),
        "fail_reason": backup.fail_reason,
        "volume_id": backup.volume_id,
        "links": call.links("backups", &backup.id),
        "is_incremental": backup.incremental,
        // Each is whole by itself.
        "has_dependent_backups": false,
        "snapshot_id": backup.snapshot_id,
        "data_timestamp": time(backup.data_timestamp),
    });
    let tells_whose = call.context.passes("backup:backup_project_attribute", &of(&backup.project_id));
    if call.knows(18) && tells_whose {
        shown["os-backup-project-attr:project_id"] =
            Some(backup.project_id.as_str()).filter(|id| !id.is_empty()).into();
    }
    if call.knows(43) {
        shown["metadata"] = backup.metadata.clone().into();
    }
    if call.knows(56) && tells_whose {
        shown["user_id"] = backup.user_id.clone().into();
    }
    if let Some(key) = key_id(backup.sealed_key.as_deref()).filter(|_| call.knows(64)) {
        shown["encryption_key_id"] = key.into();
    }
    shown
}

async fn listed(volumes: &Volumes, call: &Call, show: fn(&Call, &Backup) -> Value) -> Result<Json<Value>> {
    call.permit()?;
    check_filters(call, "backup")?;
    call.sorts_by_name_since(37)?;
    let page = call.page(volumes, call.theirs::<Backup>()?, &BACKUPS).await?;
    Ok(Json(call.list("backups", &page, |backup| show(call, backup)).into()))
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, brief).await
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    listed(&volumes, &call, full).await
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let backup: Backup = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "backup": full(&call, &backup) })))
}

#[derive(Deserialize)]
struct Create {
    backup: New,
}

#[derive(Deserialize)]
struct New {
    volume_id: String,
    snapshot_id: Option<String>,
    name: Option<Text>,
    description: Option<Text>,
    container: Option<Text>,
    incremental: Option<Flag>,
    force: Option<Flag>,
    metadata: Option<Pairs>,
    availability_zone: Option<String>,
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { backup: new }): Body<Create>,
) -> Result<(StatusCode, Json<Value>)> {
    let volume: Volume = call.find(&volumes, &new.volume_id).await?;
    call.takes(43, ("metadata", &new.metadata))?;
    call.takes(51, ("availability_zone", &new.availability_zone))?;
    let snapshot = match new.snapshot_id.filter(|id| !id.is_empty()) {
        Some(id) => Some(call.see::<Snapshot>(&volumes, &id).await?),
        None => None,
    };
    if snapshot.as_ref().is_some_and(|snapshot| snapshot.volume_id != volume.id) {
        return Err(Error::invalid("Invalid snapshot: The snapshot belongs to a different volume."));
    }
    let wanted = NewBackup {
        id: None,
        name: text(new.name),
        description: text(new.description),
        container: text(new.container).filter(|name| !name.is_empty()),
        incremental: new.incremental.is_some_and(|flag| flag.0),
        force: new.force.is_some_and(|flag| flag.0),
        zone: new.availability_zone.filter(|zone| !zone.is_empty()),
        metadata: new.metadata.unwrap_or_default().into(),
    };
    call.permit_backup_metadata(&volume.project_id, &Attributes::new(), &wanted.metadata)?;
    if let Some(container) = &wanted.container {
        volumes.check_container(container)?;
    }
    let who = call.whoever();
    let size = snapshot.as_ref().map_or(volume.size, |snapshot| snapshot.size);
    let spare_quota = match call.is_service() {
        true => volumes.check_share(&volume, &wanted.metadata, size).await,
        false => volumes.check_spare_quota(&who.project, size).await,
    };
    let backup = volumes.begin_backup(&who, (&volume, snapshot.as_ref()), wanted, spare_quota).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "backup": brief(&call, &backup) }))))
}

#[derive(Deserialize)]
struct Update {
    backup: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    #[serde(default, deserialize_with = "given")]
    name: Option<Option<Text>>,
    #[serde(default, deserialize_with = "given")]
    description: Option<Option<Text>>,
    metadata: Option<Pairs>,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { backup: changes }): Body<Update>,
) -> Result<Json<Value>> {
    call.since(9)?;
    call.takes(43, ("metadata", &changes.metadata))?;
    let backup: Backup = call.find(&volumes, &id).await?;
    let change = |backup: &mut Backup| {
        if let Some(name) = changes.name {
            backup.name = text(name);
        }
        if let Some(description) = changes.description {
            backup.description = text(description);
        }
        if let Some(metadata) = changes.metadata {
            let metadata = Attributes::from(metadata);
            call.permit_backup_update(&backup.project_id, &backup.metadata, &metadata)?;
            backup.metadata = metadata;
        }
        backup.updated_at = Some(Timestamp::now());
        Ok(())
    };
    let backup = volumes.change(&backup, change).await?;
    Ok(Json(json!({ "backup": brief(&call, &backup) })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    let backup: Backup = call.find(&volumes, &id).await?;
    volumes.delete_backup(&backup, false).await?;
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct Restore {
    restore: Target,
}

#[derive(Deserialize)]
struct Target {
    volume_id: Option<String>,
    name: Option<Text>,
}

async fn restore(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Restore { restore: target }): Body<Restore>,
) -> Result<(StatusCode, Json<Value>)> {
    let backup: Backup = call.find(&volumes, &id).await?;
    let volume = match target.volume_id.filter(|id| !id.is_empty()) {
        Some(id) => Some(call.find::<Volume>(&volumes, &id).await?),
        None => None,
    };
    volume.iter().for_each(audit_destination);
    let volume = volumes
        .restore_for(call.requester(), &call.who()?, &backup, volume.as_ref(), text(target.name))
        .await?;
    audit_destination(&volume);
    let restore = json!({ "backup_id": backup.id, "volume_id": volume.id, "volume_name": volume.name });
    Ok((StatusCode::ACCEPTED, Json(json!({ "restore": restore }))))
}

fn audit_destination(volume: &Volume) {
    let name = volume.name.as_deref().unwrap_or_default();
    kodiak_service::audit::set_destination("volume", &volume.id, name, &volume.project_id);
}

async fn export(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let backup: Backup = call.find(&volumes, &id).await?;
    Ok(Json(json!({ "backup-record": volumes.export_backup(&backup).await?.exported()? })))
}

#[derive(Deserialize)]
struct Import {
    #[serde(rename = "backup-record")]
    record: Exported,
}

#[derive(Deserialize)]
struct Exported {
    backup_service: String,
    backup_url: String,
}

async fn import(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Import { record }): Body<Import>,
) -> Result<(StatusCode, Json<Value>)> {
    call.permit_creation()?;
    if record.backup_service != FORMAT {
        return Err(Error::Unavailable(format!(
            "Cannot import backup records of the backup service {}.",
            record.backup_service
        )));
    }
    let wrong = || Error::invalid("Invalid input for field 'backup_url': not a valid backup record.");
    let decoded = STANDARD.decode(record.backup_url).map_err(|_| wrong())?;
    let mut record: BackupRecord = serde_json::from_slice(&decoded).map_err(|_| wrong())?;
    // It belongs to who brings it back.
    let who = call.who()?;
    (record.project_id, record.user_id) = (who.project, who.user);
    let backup = volumes.import_backup(record).await?;
    Ok((StatusCode::CREATED, Json(json!({ "backup": brief(&call, &backup) }))))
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
    let (name, sent) = action(body)?;
    let backup: Backup = call.find(&volumes, &id).await?;
    let known = ACTIONS.iter().find(|(known, _)| *known == name);
    let (_, rule) = known.ok_or_else(|| Error::invalid(format!("There is no such action: {name}")))?;
    call.context.permit_as(rule, &of(&backup.project_id))?;
    if name == "os-force_delete" {
        volumes.delete_backup(&backup, true).await?;
        return Ok(StatusCode::ACCEPTED);
    }
    let Reset { status } = arguments(sent)?;
    let status = called(BackupStatus::called, &status)?;
    let reset = |backup: &mut Backup| {
        (backup.status, backup.updated_at) = (status, Some(Timestamp::now()));
        Ok(())
    };
    volumes.change(&backup, reset).await?;
    Ok(StatusCode::ACCEPTED)
}
