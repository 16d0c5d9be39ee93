//! The actions that store a server's disk as an image: snapshot, backup and shelve.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::LOCATION;
use kodiak_service::fields::{Pairs, Whole};
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::actions::Request;
use super::labels::check_metadata;
use crate::api::fields::{Description, Name};
use crate::api::versions::IMAGE_ID_IN_BODY;
use crate::api::view::wrap_as;
use crate::manager::backups::can_freeze;
use crate::model::guest::ImageId;
use crate::model::plan::{self, NewImage, Step, Work};
use crate::model::state::Verb;
use crate::model::{Metadata, disk_plan};

/// Attributes of an image that its metadata cannot set.
const RESERVED: [&str; 11] = [
    "container_format",
    "disk_format",
    "id",
    "min_disk",
    "min_ram",
    "name",
    "os_hidden",
    "owner",
    "protected",
    "tags",
    "visibility",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateImage {
    name: Name,
    metadata: Option<Pairs>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateBackup {
    name: Name,
    backup_type: Description,
    rotation: Whole,
    metadata: Option<Pairs>,
}

pub fn new_image(name: String, kind: &str, metadata: Option<Pairs>) -> Result<NewImage> {
    let mut properties: Metadata = metadata.unwrap_or_default().0;
    if let Some(name) = properties.keys().find(|name| RESERVED.contains(&name.as_str())) {
        return Err(Error::invalid(format!("'{name}' is an attribute of the image and cannot be metadata.")));
    }
    properties.entry("image_type".into()).or_insert_with(|| kind.into());
    Ok(NewImage { id: ImageId::random(), name, properties })
}

/// Responds once the image exists. Its data follows.
async fn store(request: &Request, verb: Verb, image: NewImage, then: Option<Work>) -> Result<Response> {
    let (Request { compute, call, server, .. }, id) = (request, image.id.clone());
    let mut edit = call.edit_despite_lock(compute, &server.id).await?;
    check_metadata(&mut edit.db, &server.project_id, &image.properties).await?;
    let has_agent = can_freeze(&mut edit.db, &edit.server).await?;
    let mut steps = if verb == Verb::Backup && edit.server.details.root.is_none() {
        super::upgrade::check_control_nodes(&mut edit.db, "back up a volume-backed server").await?;
        disk_plan::back_up_volumes(&edit.server, image, has_agent)
    } else {
        plan::snapshot(&edit.server, image, has_agent)
    };
    steps.extend(then.map(Step::Conductor));
    let action = edit.begin(&call.actor(), verb, steps).await?.action;
    compute.wait_for(&action, |action| action.progress.jobs > 0).await?;
    match call.has(IMAGE_ID_IN_BODY) {
        true => wrap_as(StatusCode::ACCEPTED, "image_id", id),
        false => Ok((StatusCode::ACCEPTED, [(LOCATION, call.url("images", &id))]).into_response()),
    }
}

pub async fn create_image(request: &Request) -> Result<Response> {
    let CreateImage { name, metadata } = request.parameters()?;
    store(request, Verb::Snapshot, new_image(name.0, "snapshot", metadata)?, None).await
}

pub async fn create_backup(request: &Request) -> Result<Response> {
    let CreateBackup { name, backup_type: Description(backup_type), rotation, metadata } =
        request.parameters()?;
    let keep = usize::try_from(rotation.0).map_err(|_| Error::invalid("rotation must be at least 0."))?;
    let mut image = new_image(name.0, "backup", metadata)?;
    image
        .properties
        .extend([("image_type".into(), "backup".into()), ("backup_type".into(), backup_type.clone())]);
    store(request, Verb::Backup, image, Some(Work::RotateBackups { backup_type, keep })).await
}

pub async fn shelve(request: &Request) -> Result<Response> {
    let name: String = request.server.name.chars().take(247).collect();
    let image = new_image(format!("{name}-shelved"), "snapshot", None)?;
    request.begin(Verb::Shelve, |server| plan::shelve(server, image)).await
}
