//! `kodiak:moveToStore`: moves the disks of a stopped server into the object store.

use axum::response::Response;
use http::StatusCode;
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::actions::Request;
use super::{availability, capacity, snapshots, upgrade};
use crate::Compute;
use crate::api::fields::Name;
use crate::api::view::empty;
use crate::manager::workflow::{admit, inventory};
use crate::model::devices::{NewVolume, VolumeMapping};
use crate::model::plan::{Step, Work};
use crate::model::server::Server;
use crate::model::state::Verb;
use crate::model::{disk_plan, gibibytes};

const WHAT: &str = "move the disks into the object store";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    /// For the volume that replaces a local root disk.
    volume_type: Option<Name>,
}

pub async fn move_to_store(request: &Request) -> Result<Response> {
    let Request { compute, call, server, .. } = request;
    let Parameters { volume_type } = request.parameters()?;
    admit(server, Verb::MoveToStore)?;
    upgrade::check_control_nodes(&mut *compute.db.read().await?, WHAT).await?;
    upgrade::check_volume_nodes(compute, WHAT).await?;

    let mut steps = Vec::new();
    if server.details.root.is_some() {
        let kind = availability::store_type(compute, server, volume_type.map(|name| name.0)).await?;
        steps = move_local_disk(compute, server, kind).await?;
    } else if volume_type.is_some() {
        return Err(Error::invalid("volume_type applies only to a local root disk. Retype the root volume."));
    }
    for mapping in &server.details.volumes {
        if let Some(id) = &mapping.volume
            && !availability::is_volume_in_store(compute.clients.volumes()?, id).await?
        {
            if let Some(snapshot) = compute.clients.volumes()?.snapshots_of(server, id).await?.first() {
                return Err(Error::invalid(format!(
                    "Volume {id} cannot move with its snapshots, such as {}. Delete them first.",
                    snapshot.id
                )));
            }
            steps.push(Step::Conductor(Work::StoreVolume(mapping.id.clone())));
        }
    }
    if steps.is_empty() {
        return Err(Error::Conflict(format!(
            "The root disk and the volumes of instance {} are already in the object store.",
            server.id
        )));
    }

    let mut edit = request.edit().await?;
    if edit.server.details.actions != server.details.actions {
        return Err(Error::Conflict(format!("Instance {} has just changed. Try again.", server.id)));
    }
    if server.details.root.is_some() {
        upgrade::check_host(&inventory(&mut edit.db, server).await?, WHAT)?;
    }
    edit.begin(&call.actor(), Verb::MoveToStore, steps).await?;
    empty(StatusCode::ACCEPTED)
}

async fn move_local_disk(compute: &Compute, server: &Server, kind: String) -> Result<Vec<Step>> {
    let details = &server.details;
    let image = snapshots::new_image(format!("moving {}", server.id), "temporary", None)?;
    let new = NewVolume {
        size: gibibytes(details.root_size(&details.flavor)),
        image: Some(image.id.clone()),
        volume_type: Some(kind),
        ..NewVolume::default()
    };
    capacity::check_volume(compute, server, &new).await?;
    Ok(disk_plan::move_local_root(image, &VolumeMapping::new_root(new)))
}
