//! `GET /servers/{id}/os-protection`: the failures that a server's data survives. Nova's schemas have no room for this.

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::Result;
use serde::Serialize;
use serde_json::json;

use super::restore_points::{self, Status};
use crate::Compute;
use crate::api::call::Call;
use crate::api::view::wrap;
use crate::clients::volumes::{Protection, Survives};
use crate::manager::availability::can_fail_over;
use crate::manager::restore::NOTE;
use crate::model::backup::SCHEDULE;
use crate::model::devices::ROOT_DEVICE;
use crate::model::gibibytes;
use crate::model::guest::{ServerId, VolumeId};
use crate::model::restore_point::{Part, is_backup};
use crate::model::server::Server;

#[derive(Serialize)]
struct ProtectionView<'a> {
    /// That of the least protected disk.
    survives: Survives,
    in_store: bool,
    highly_available: bool,
    /// Whether it would restart on another host. Only a highly available server that should run has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    can_fail_over: Option<bool>,
    backup_schedule: Option<&'a String>,
    last_backup_at: Option<String>,
    disks: Vec<DiskView<'a>>,
    /// Settings of the server and its volumes that will not have the effect that their owner expects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct DiskView<'a> {
    device: &'a str,
    volume_id: Option<&'a VolumeId>,
    name: Option<String>,
    size_gib: i64,
    #[serde(flatten)]
    protection: Protection,
    delete_on_termination: bool,
}

fn local_disk(device: &str, size_gib: i64) -> DiskView<'_> {
    let protection = Protection { survives: Survives::Nothing, ..Protection::default() };
    DiskView { device, volume_id: None, name: None, size_gib, protection, delete_on_termination: true }
}

/// Swap is left out, because it holds nothing between boots.
async fn disks<'a>(compute: &Compute, call: &Call, server: &'a Server) -> Result<Vec<DiskView<'a>>> {
    let details = &server.details;
    let mut disks = Vec::new();
    if details.root.is_some() {
        disks.push(local_disk(ROOT_DEVICE, gibibytes(details.root_size(&details.flavor))));
    }
    if let Some(device) = details.ephemeral_device.as_ref().filter(|_| details.flavor.ephemeral_gib > 0) {
        disks.push(local_disk(device, details.flavor.ephemeral_gib));
    }

    for mapping in &details.volumes {
        let Some(id) = &mapping.volume else { continue };
        let volumes = compute.clients.volumes()?;
        let volume = volumes.get(call.acting(), id).await?;
        let protection = volumes.protection(call.acting(), id).await?;
        disks.push(DiskView {
            device: &mapping.device,
            volume_id: Some(id),
            size_gib: volume.as_ref().map_or(0, |volume| volume.size),
            name: volume.and_then(|volume| volume.name),
            protection,
            delete_on_termination: mapping.delete_on_termination,
        });
    }
    disks.sort_by_key(|disk| disk.device);
    Ok(disks)
}

/// The start of the newest backup that holds every volume and can still be restored.
async fn last_backup_at(compute: &Compute, call: &Call, server: &Server) -> Result<Option<String>> {
    for image in restore_points::images(compute, call, server).await? {
        let properties = image.properties();
        let parts = Part::all(&properties).unwrap_or_default();
        let has_all =
            server.details.volumes.iter().all(|it| parts.iter().any(|part| part.device() == it.device));
        if is_backup(&properties)
            && has_all
            && restore_points::status(compute, call, &image).await? == Status::Available
        {
            return Ok(Some(image.created_at));
        }
    }
    Ok(None)
}

/// Earlier releases accepted any key, so an unknown one is not refused.
fn key_warnings(server: &Server) -> Vec<String> {
    let keys = server.details.metadata.keys().map(String::as_str);
    keys.filter(|key| key.to_lowercase().starts_with("kodiak:") && ![SCHEDULE, NOTE].contains(key))
        .map(|key| format!("The metadata key {key:?} has no effect. The key for backups is {SCHEDULE}."))
        .collect()
}

/// A schedule can exceed the quota because a restore brought it along, or because the volumes or the quota changed.
async fn quota_warning(compute: &Compute, server: &Server) -> Option<String> {
    let ids: Vec<&VolumeId> = server.details.volumes.iter().filter_map(|it| it.volume.as_ref()).collect();
    let schedule = server.details.metadata.get(SCHEDULE).filter(|it| *it != "none" && !ids.is_empty())?;

    let request = json!({ "schedule": schedule, "volumes": ids, "is_set": true });
    let error = compute.clients.volumes().ok()?.check_schedule(server, request).await.err()?;
    if error.status() == StatusCode::BAD_REQUEST {
        return Some(error.to_string());
    }
    tracing::warn!(server = %server.id, %error, "failed to compare a backup schedule with the quota");
    None
}

pub async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.check_own_query(&[])?;
    let disks = disks(&compute, &call, &server).await?;
    let last_backup_at = last_backup_at(&compute, &call, &server).await?;
    let mut warnings = key_warnings(&server);
    warnings.extend(quota_warning(&compute, &server).await);
    for disk in &disks {
        warnings.extend(disk.protection.warnings.iter().map(|text| format!("{}: {text}", disk.device)));
    }

    let view = ProtectionView {
        survives: disks.iter().map(|disk| disk.protection.survives).min().unwrap_or_default(),
        in_store: !disks.is_empty() && disks.iter().all(|disk| disk.protection.in_store),
        highly_available: server.details.is_highly_available(),
        can_fail_over: can_fail_over(&mut *compute.db.read().await?, &server).await?,
        backup_schedule: server.details.metadata.get(SCHEDULE).filter(|schedule| *schedule != "none"),
        last_backup_at,
        disks,
        warnings,
    };
    wrap("protection", view)
}
