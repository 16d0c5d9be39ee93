//! Kodiak's own routes for volumes in the object store. Cinder's schemas allow no further fields in its bodies.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::{Result, Routes};
use serde_json::{Value, json};

use super::call::{Call, maybe_time};
use crate::Volumes;
use crate::model::{COMMON_SCHEDULE, Volume};

/// How long a response waits for the database's replica.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(10);

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/os-store", "volume_extension:type_get_all", store)
        .get("/v3/volumes/{id}/protection", "volume:get", show)
        .post("/v3/volumes/{id}/move-to-store", "volume:retype", move_to_store)
}

/// Holds a response back until what it reports, such as a finished snapshot, survives the loss of the data directory.
///
/// A failure does not fail the request, because deletions must work on a full store. `kodiak status` reports it.
pub async fn replicate(State(volumes): State<Volumes>, response: Response) -> Response {
    let replica = volumes.chunks.database_replica();
    if let Some(replica) = replica.filter(|it| response.status().is_success() && !it.is_failing()) {
        let _ = tokio::time::timeout(REPLICA_TIMEOUT, replica.sync()).await;
    }
    response
}

async fn store(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let offer = volumes.store_offer(call.project().unwrap_or_default()).await?;
    Ok(Json(json!({ "store": offer })))
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let volume: Volume = call.find(&volumes, &id).await?;
    let protection = volumes.protection(&volume).await?;
    let mut shown = json!({
        "in_store": protection.in_store,
        "survives": protection.survives,
        "last_backup_at": maybe_time(protection.last_backup),
    });

    let mut warnings = key_warnings(&volume);
    warnings.extend(volumes.quota_warning(&volume).await?);
    if protection.has_harmless_error {
        shown["undamaged"] = true.into();
        warnings.push(format!(
            "A restore or revert has failed, but the volume is undamaged. To use it as it is, run `openstack volume \
             set --state available {id}`."
        ));
    }
    if !warnings.is_empty() {
        shown["warnings"] = warnings.into();
    }
    Ok(Json(json!({ "protection": shown })))
}

/// Earlier releases accepted any key, so an unknown one is not refused.
fn key_warnings(volume: &Volume) -> Vec<String> {
    let keys = volume.metadata.keys();
    keys.filter(|key| key.to_lowercase().starts_with("kodiak:") && *key != COMMON_SCHEDULE)
        .map(|key| {
            format!("The metadata key {key:?} has no effect. The key for backups is {COMMON_SCHEDULE}.")
        })
        .collect()
}

async fn move_to_store(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    let volume: Volume = call.find(&volumes, &id).await?;
    volumes.move_to_store(&call.whoever(), &volume).await?;
    Ok(StatusCode::ACCEPTED)
}
