//! `/v3/os-quota-sets`, `/v3/os-quota-class-sets` and `/v3/limits`

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::quota::{UNLIMITED, Usage};
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::call::{Call, of};
use super::fields::Whole;
use crate::Volumes;
use crate::manager::QUOTAS;

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/os-quota-sets/{project}", "volume_extension:quotas:show", show)
        .get("/v3/os-quota-sets/{project}/defaults", "volume_extension:quotas:show", defaults)
        .put("/v3/os-quota-sets/{project}", "volume_extension:quotas:update", update)
        .delete("/v3/os-quota-sets/{project}", "volume_extension:quotas:delete", delete)
        .get("/v3/os-quota-class-sets/{class}", "volume_extension:quota_classes:get", class)
        .put("/v3/os-quota-class-sets/{class}", "volume_extension:quota_classes:update", update_class)
        .get("/v3/limits", "volume_extension:limits:get", limits)
}

/// The class whose limits are everybody's defaults: the only one that Cinder heeds.
const DEFAULT_CLASS: &str = "default";
/// Whose limits are everybody's defaults in the table of quotas.
const EVERYBODY: &str = "";

async fn usages(volumes: &Volumes, project: &str) -> Result<Vec<Usage>> {
    QUOTAS.usage(&mut *volumes.db.read().await?, project).await
}

fn only_limits(usages: &[Usage]) -> Map<String, Value> {
    usages.iter().map(|usage| (usage.name.to_string(), usage.limit.into())).collect()
}

fn with_id(mut set: Map<String, Value>, id: &str) -> Value {
    set.insert("id".into(), id.into());
    set.into()
}

async fn show(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.context.permit(&of(&project))?;
    let usages = usages(&volumes, &project).await?;
    let set = if call.switch("usage")? {
        let full = |usage: &Usage| json!({ "limit": usage.limit, "in_use": usage.used, "reserved": 0 });
        usages.iter().map(|usage| (usage.name.to_string(), full(usage))).collect()
    } else {
        only_limits(&usages)
    };
    Ok(Json(json!({ "quota_set": with_id(set, &project) })))
}

async fn defaults(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.context.permit(&of(&project))?;
    let set = only_limits(&usages(&volumes, EVERYBODY).await?);
    Ok(Json(json!({ "quota_set": with_id(set, &project) })))
}

#[derive(Deserialize)]
struct Update {
    quota_set: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct UpdateClass {
    quota_class_set: BTreeMap<String, Value>,
}

/// Not limits, though they come with them.
const ASIDE: [&str; 3] = ["tenant_id", "project_id", "force"];

async fn set(
    volumes: &Volumes,
    project: &str,
    limits: BTreeMap<String, Value>,
) -> Result<Map<String, Value>> {
    let before = usages(volumes, project).await?;
    let mut db = volumes.db.write().await?;
    for (name, limit) in limits.into_iter().filter(|(name, _)| !ASIDE.contains(&name.as_str())) {
        let Whole(limit) = serde_json::from_value(limit)
            .map_err(|error| Error::invalid(format!("Invalid input for field '{name}': {error}.")))?;
        let used = before.iter().find(|usage| usage.name == name).map_or(0, |usage| usage.used);
        if limit != UNLIMITED && limit < used {
            return Err(Error::invalid(format!(
                "Quota {name} limit must be equal or greater than existing resources. Current usage is {used} and the \
                 requested limit is {limit}."
            )));
        }
        QUOTAS.update(&mut db, project, &name, limit).await?;
    }
    db.commit().await?;
    Ok(only_limits(&usages(volumes, project).await?))
}

async fn update(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
    Body(Update { quota_set }): Body<Update>,
) -> Result<Json<Value>> {
    call.context.permit(&of(&project))?;
    Ok(Json(json!({ "quota_set": set(&volumes, &project, quota_set).await? })))
}

async fn delete(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    call.context.permit(&of(&project))?;
    let mut db = volumes.db.write().await?;
    QUOTAS.forget(&mut db, &project).await?;
    db.commit().await?;
    Ok(StatusCode::OK)
}

async fn class(State(volumes): State<Volumes>, Path(class): Path<String>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let set = only_limits(&usages(&volumes, EVERYBODY).await?);
    Ok(Json(json!({ "quota_class_set": with_id(set, &class) })))
}

async fn update_class(
    State(volumes): State<Volumes>,
    Path(class): Path<String>,
    call: Call,
    Body(UpdateClass { quota_class_set }): Body<UpdateClass>,
) -> Result<Json<Value>> {
    call.permit()?;
    if class != DEFAULT_CLASS {
        return Err(Error::invalid(format!("Only the quota class '{DEFAULT_CLASS}' can be updated.")));
    }
    Ok(Json(json!({ "quota_class_set": set(&volumes, EVERYBODY, quota_class_set).await? })))
}

async fn limits(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let named = call.query.get("project_id").or(call.query.get("tenant_id"));
    let project = match named {
        Some(project) if call.is_admin() || call.project().is_ok_and(|own| own == project) => project,
        Some(project) => {
            let text = format!(
                "Only administrators can show the limits of another project. Remove project_id={project}."
            );
            return Err(Error::invalid(text));
        }
        None => call.project()?,
    };
    let mut absolute = Map::new();
    for usage in usages(&volumes, project).await? {
        let (most, used) = match &*usage.name {
            "volumes" => ("maxTotalVolumes", "totalVolumesUsed"),
            "snapshots" => ("maxTotalSnapshots", "totalSnapshotsUsed"),
            "gigabytes" => ("maxTotalVolumeGigabytes", "totalGigabytesUsed"),
            "backups" => ("maxTotalBackups", "totalBackupsUsed"),
            "backup_gigabytes" => ("maxTotalBackupGigabytes", "totalBackupGigabytesUsed"),
            _ => continue,
        };
        absolute.insert(most.into(), usage.limit.into());
        absolute.insert(used.into(), usage.used.into());
    }
    Ok(Json(json!({ "limits": { "rate": [], "absolute": absolute } })))
}
