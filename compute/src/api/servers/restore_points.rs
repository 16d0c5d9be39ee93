//! A server's own snapshots and backups: `GET /servers/{id}/os-restore-points`, which Nova does not have.

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::Result;
use serde::Serialize;

use crate::Compute;
use crate::api::call::Call;
use crate::api::view::wrap;
use crate::clients::images::Image;
use crate::model::backup::{COMPLETE, STATE};
use crate::model::devices::ROOT_DEVICE;
use crate::model::disk_plan::Saved;
use crate::model::guest::{ImageId, ServerId, VolumeId};
use crate::model::restore_point::{Part, is_backup};
use crate::model::server::Server;

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Creating,
    Available,
    Incomplete,
}

#[derive(Serialize)]
struct RestorePointView {
    id: ImageId,
    name: Option<String>,
    kind: &'static str,
    status: Status,
    created_at: String,
    protected: bool,
    size_gib: i64,
    devices: Vec<String>,
}

/// Any project can give an image these properties and share it, so the owner counts too.
pub fn is_of(server: &Server, image: &Image) -> bool {
    let properties = image.properties();
    let is_saved =
        is_backup(&properties) || properties.get("image_type").is_some_and(|kind| kind == "snapshot");
    is_saved
        && image.owner.as_ref() == Some(&server.project_id)
        && properties.get("instance_uuid").is_some_and(|id| *id == *server.id)
        && server.details.shelved_image.as_ref() != Some(&image.id)
}

/// The newest first.
pub async fn images(compute: &Compute, call: &Call, server: &Server) -> Result<Vec<Image>> {
    let mut images = compute.clients.images.of_server(call.acting(), server).await?;
    images.retain(|image| is_of(server, image));
    Ok(images)
}

/// The volume that a part was taken of, and its data. `None` if that is gone or unusable.
pub async fn find(compute: &Compute, call: &Call, part: &Part) -> Result<Option<(VolumeId, Saved)>> {
    let volumes = compute.clients.volumes()?;
    if let Some(id) = &part.snapshot_id {
        let snapshot = volumes.snapshot(call.acting(), id).await?;
        let usable = snapshot.filter(|it| matches!(&*it.status, "available" | "backing-up" | "restoring"));
        return Ok(usable.map(|it| (it.volume_id, Saved::Snapshot(it.id))));
    }
    let Some(id) = &part.backup_id else { return Ok(None) };
    let backup =
        volumes.backup(call.acting(), id).await?.filter(crate::clients::volumes::Backup::is_complete);
    Ok(backup.map(|it| (it.volume_id, Saved::Backup(it.id))))
}

pub async fn status(compute: &Compute, call: &Call, image: &Image) -> Result<Status> {
    let properties = image.properties();
    match (&*image.status, properties.get(STATE).map_or(COMPLETE, String::as_str)) {
        ("queued" | "saving", _) | (_, "creating") => return Ok(Status::Creating),
        ("active", COMPLETE) => {}
        _ => return Ok(Status::Incomplete),
    }

    let Some(parts) = Part::all(&properties) else { return Ok(Status::Incomplete) };
    for part in &parts {
        if find(compute, call, part).await?.is_none() {
            return Ok(Status::Incomplete);
        }
    }
    Ok(Status::Available)
}

fn view(image: Image, status: Status) -> RestorePointView {
    let properties = image.properties();
    let parts = Part::all(&properties).unwrap_or_default();
    let mut devices: Vec<String> = parts.iter().map(|part| part.device().into()).collect();
    devices.push(ROOT_DEVICE.into());
    devices.sort();
    devices.dedup();

    RestorePointView {
        id: image.id,
        name: image.name,
        kind: if is_backup(&properties) { "backup" } else { "snapshot" },
        status,
        created_at: image.created_at,
        protected: image.protected,
        // `min_disk` is the size of the local root disk, or 0.
        size_gib: image.min_disk + parts.iter().map(|part| i64::from(part.volume_size)).sum::<i64>(),
        devices,
    }
}

pub async fn list(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.check_own_query(&[])?;
    let mut views = Vec::new();
    for image in images(&compute, &call, &server).await? {
        let status = status(&compute, &call, &image).await?;
        views.push(view(image, status));
    }
    wrap("restore_points", views)
}
