//! `kodiak:rollback`: returns a server's disks to one of its snapshots or backups.

use axum::response::Response;
use http::StatusCode;
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::actions::Request;
use super::boot::{base_image, bootable_image, check_zero_disk, properties};
use super::rebuild::{check_rebuild_fit, check_same_security};
use super::{availability, restore_points, upgrade};
use crate::api::view::wrap_as;
use crate::clients::Acting;
use crate::clients::images::Image;
use crate::manager::Edit;
use crate::manager::workflow::{admit, inventory};
use crate::model::devices::ROOT_DEVICE;
use crate::model::disk_plan::{self, Rollback, Saved};
use crate::model::gibibytes;
use crate::model::plan::{Change, Step};
use crate::model::restore_point::Part;
use crate::model::state::Verb;

const WHAT: &str = "roll the server back";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    image_id: String,
    #[serde(default)]
    root_only: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Scope {
    RootDisk,
    AllDisks,
}

fn refusal(image: &Image, why: &str) -> Error {
    Error::invalid(format!("Cannot roll back to image {}: {why}.", image.id))
}

pub async fn roll_back(request: &Request) -> Result<Response> {
    let Request { compute, call, server, .. } = request;
    let Parameters { image_id, root_only } = request.parameters()?;
    admit(server, Verb::Rollback)?;
    let image = bootable_image(compute, call, &image_id).await?;
    let scope = if root_only { Scope::RootDisk } else { Scope::AllDisks };
    let rollback = resolve(request, &image, scope).await?;

    let mut devices = Vec::from_iter(rollback.local_root.is_some().then_some(ROOT_DEVICE));
    for mapping in &server.details.volumes {
        if rollback.volumes.iter().any(|(id, _)| *id == mapping.id) {
            devices.push(&mapping.device);
        }
    }
    devices.sort_unstable();

    let mut edit = request.edit().await?;
    let steps = plan(&mut edit, rollback).await?;
    edit.begin(&call.actor(), Verb::Rollback, steps).await?;
    wrap_as(StatusCode::ACCEPTED, "devices", devices)
}

/// Finds the saved data of each disk. A volume that has been detached since is left alone.
pub async fn resolve(request: &Request, image: &Image, scope: Scope) -> Result<Rollback> {
    let Request { compute, call, server, .. } = request;
    if !restore_points::is_of(server, image) {
        return Err(refusal(
            image,
            "it is not a snapshot or backup of this server. Create a new server from it",
        ));
    }
    let mut rollback = Rollback { local_root: None, volumes: Vec::new(), properties: properties(image) };
    let mut parts = Part::all(&rollback.properties)
        .ok_or_else(|| refusal(image, "its block_device_mapping was changed"))?;
    parts.retain(|part| scope == Scope::AllDisks || part.device() == ROOT_DEVICE);

    for part in &parts {
        let Some((volume, saved)) = restore_points::find(compute, call, part).await? else {
            let why = format!("its copy of {} is missing. Choose another image", part.device());
            let other = if part.device() == ROOT_DEVICE { "" } else { ", or set root_only" };
            return Err(refusal(image, &(why + other)));
        };
        let mapping = server.details.volumes.iter().find(|it| it.volume.as_ref() == Some(&volume));
        let mapping = mapping.filter(|it| scope == Scope::AllDisks || it.device == ROOT_DEVICE);
        rollback.volumes.extend(mapping.map(|mapping| (mapping.id.clone(), saved)));
    }
    match server.details.root_volume() {
        None => rollback.local_root = Some(base_image(image)?),
        Some(root) if rollback.volumes.iter().any(|(id, _)| *id == root.id) => {}
        Some(root) => {
            base_image(image)?;
            rollback.volumes.push((root.id.clone(), Saved::Image(image.id.clone())));
        }
    }

    // The properties that make an image the server's own can be set on any image.
    let size = server.details.root_size(&server.details.flavor);
    if rollback.local_root.as_ref().is_some_and(|root| gibibytes(root.virtual_size) > gibibytes(size)) {
        check_zero_disk(call, &server.details.flavor, &server.project_id)?;
    }
    upgrade::check_control_nodes(&mut *compute.db.read().await?, WHAT).await?;
    if !rollback.volumes.is_empty() {
        upgrade::check_volume_nodes(compute, WHAT).await?;
    }
    check_volumes(request, image, &rollback).await?;
    Ok(rollback)
}

/// Refuses, while the guest still runs, what the volume service would refuse later.
async fn check_volumes(request: &Request, image: &Image, rollback: &Rollback) -> Result<()> {
    let Request { compute, server, .. } = request;
    for (device, saved) in &rollback.volumes {
        let mapping = server.details.volumes.iter().find(|mapping| mapping.id == *device);
        let Some(id) = mapping.and_then(|mapping| mapping.volume.as_ref()) else { continue };
        let volume = compute.clients.volumes()?.get(Acting::OwnerOf(server), id).await?;
        let volume = volume.ok_or_else(|| refusal(image, &format!("volume {id} is gone")))?;
        if volume.attachments.iter().any(|it| it["server_id"].as_str() != Some(&*server.id)) {
            return Err(refusal(image, &format!("another server uses volume {id}. Detach it there first")));
        }
        if matches!(&*volume.status, "error_extending" | "error_backing-up" | "maintenance") {
            return Err(refusal(
                image,
                &format!("volume {id} is in {}. Have its status reset", volume.status),
            ));
        }
        if is_encrypted(request, saved).await?.is_some_and(|was| was != volume.encrypted) {
            let why = format!("the encryption of volume {id} has changed since. Create a new server from it");
            return Err(refusal(image, &why));
        }
        let needed = gibibytes(image.size.unwrap_or(0)).max(image.min_disk);
        if matches!(saved, Saved::Image(_)) && needed > volume.size {
            return Err(refusal(image, &format!("it needs {needed} GiB. Extend volume {id} first")));
        }
    }
    Ok(())
}

/// `None` if the data suits any volume, or if the volume service does not say.
async fn is_encrypted(request: &Request, saved: &Saved) -> Result<Option<bool>> {
    let volumes = request.compute.clients.volumes()?;
    let owner = Acting::OwnerOf(&request.server);
    Ok(match saved {
        Saved::Snapshot(id) => volumes.snapshot(owner, id).await?.and_then(|it| it.encrypted),
        Saved::Backup(id) => volumes.backup(owner, id).await?.map(|it| it.encryption_key_id.is_some()),
        Saved::Image(_) => None,
    })
}

/// Checks the rollback against the server as it is in the transaction, and returns its steps.
pub async fn plan(edit: &mut Edit, rollback: Rollback) -> Result<Vec<Step>> {
    let host = inventory(&mut edit.db, &edit.server).await?;
    let server = &edit.server;
    let details = &server.details;
    let has_disks = details.root.is_some() == rollback.local_root.is_some()
        && rollback
            .volumes
            .iter()
            .all(|(id, _)| details.volumes.iter().any(|it| it.id == *id && !it.unplugged));
    if !has_disks {
        return Err(Error::Conflict(format!("The disks of instance {} are changing. Try again.", server.id)));
    }

    // An older host replaces the UEFI variables and the ephemeral disk together with the root disk.
    let is_uefi = rollback.properties.get("hw_firmware_type").is_some_and(|kind| kind == "uefi");
    if details.root.is_some() && (is_uefi || details.flavor.ephemeral_gib > 0) {
        upgrade::check_host(&host, "roll back a server with UEFI or an ephemeral disk")?;
    }
    check_rebuild_fit(server, &host, &rollback.properties, rollback.local_root.as_ref())?;
    availability::check_new_image(server, &rollback.properties)?;
    if details.features().tpm.is_some() {
        let mut after = server.clone();
        Change::RolledBack(rollback.properties.clone()).apply(&mut after, None);
        check_same_security(&details.features(), &after.details.features(), "image")?;
    }
    Ok(disk_plan::roll_back(server, rollback))
}
