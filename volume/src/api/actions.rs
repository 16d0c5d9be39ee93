//! `/v3/volumes/ID/action`

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, of, time};
use super::fields::{Flag, Pairs, Text, Whole, action, arguments, located};
use crate::Volumes;
use crate::manager::{Delete, NewImage, get};
use crate::model::{Snapshot, Volume, VolumeStatus, VolumeType};

/// Each action, the microversion in which it came, and its rule.
pub const ACTIONS: &[(&str, u16, &str)] = &[
    ("os-extend", 0, "volume:extend"),
    ("os-reset_status", 0, "volume_extension:volume_admin_actions:reset_status"),
    ("os-force_delete", 0, "volume_extension:volume_admin_actions:force_delete"),
    ("os-set_bootable", 0, "volume_extension:volume_actions:set_bootable"),
    ("os-update_readonly_flag", 0, "volume:update_readonly_flag"),
    ("os-retype", 0, "volume:retype"),
    ("os-migrate_volume", 0, "volume_extension:volume_admin_actions:migrate_volume"),
    ("os-unmanage", 0, "volume_extension:volume_unmanage"),
    ("os-set_image_metadata", 0, "volume_extension:volume_image_metadata:set"),
    ("os-unset_image_metadata", 0, "volume_extension:volume_image_metadata:remove"),
    ("os-show_image_metadata", 0, "volume_extension:volume_image_metadata:show"),
    ("os-reserve", 0, "volume_extension:volume_actions:reserve"),
    ("os-unreserve", 0, "volume_extension:volume_actions:unreserve"),
    ("os-begin_detaching", 0, "volume_extension:volume_actions:begin_detaching"),
    ("os-roll_detaching", 0, "volume_extension:volume_actions:roll_detaching"),
    ("os-attach", 0, "volume_extension:volume_actions:attach"),
    ("os-detach", 0, "volume_extension:volume_actions:detach"),
    ("os-force_detach", 0, "volume_extension:volume_admin_actions:force_detach"),
    ("os-initialize_connection", 0, "volume_extension:volume_actions:initialize_connection"),
    ("os-terminate_connection", 0, "volume_extension:volume_actions:terminate_connection"),
    ("os-volume_upload_image", 0, "volume_extension:volume_actions:upload_image"),
    ("revert", 40, "volume:revert_to_snapshot"),
    ("os-reimage", 68, "volume:reimage"),
    (EXTENDED, 71, "volume_extension:volume_admin_actions:extend_volume_completion"),
];
/// The rules beside these for volumes that somebody uses, or that are kept for them.
pub const OF_USED: [&str; 2] = [EXTEND_USED, REIMAGE_RESERVED];
const EXTEND_USED: &str = "volume:extend_attached_volume";
const REIMAGE_RESERVED: &str = "volume:reimage_reserved";

/// By which Nova says that a server has made its volume larger. Ours grow without Nova.
const EXTENDED: &str = "os-extend_volume_completion";
/// What the API has, and this cloud does not.
const MISSING: &str = "os-migrate_volume_completion";
/// The actions that take a volume from its user.
const DISCONNECTING: [&str; 4] =
    ["os-begin_detaching", "os-detach", "os-force_detach", "os-terminate_connection"];
/// What images of volumes may be like.
const FORMATS: [&str; 6] = ["raw", "qcow2", "vmdk", "vdi", "vhd", "vhdx"];

pub fn routes() -> Routes<Volumes> {
    Routes::new().post("/v3/volumes/{id}/action", "volume:get", act)
}

async fn act(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let (name, given) = action(body)?;
    let volume: Volume = call.find(&volumes, &id).await?;
    let known = ACTIONS.iter().find(|(known, ..)| *known == name);
    let Some((_, since, rule)) = known else {
        let text = format!("There is no such action: {name}");
        return Err(if name == MISSING { Error::NotImplemented(text) } else { Error::invalid(text) });
    };
    call.since(*since)?;
    // Only a cloud administrator may reset any other status.
    if name == "os-reset_status"
        && given == json!({ "status": "available" })
        && call.context.passes("volume:update", &of(&volume.project_id))
        && volumes.clear_harmless_error(&volume).await?
    {
        return accepted();
    }
    call.context.permit_as(rule, &of(&volume.project_id))?;
    if DISCONNECTING.contains(&name.as_str()) && !call.is_service() {
        let attachment = given["attachment_id"].as_str().filter(|_| name.ends_with("detach"));
        volumes.ensure_not_by_compute(&volume, attachment).await?;
    }
    match name.as_str() {
        "os-reimage" => reimage(&volumes, &call, &volume, given).await,
        EXTENDED => {
            let text = "is not waiting for a server to complete an extend operation.";
            Err(Error::invalid(format!("Invalid volume: Volume {} {text}", volume.id)))
        }
        "os-extend" | "os-retype" | "os-migrate_volume" | "os-unmanage" | "revert" | "os-force_delete" => {
            work(&volumes, &call, &volume, (&name, given)).await
        }
        "os-volume_upload_image" => upload(&volumes, &call, &volume, given).await,
        "os-reset_status" | "os-set_bootable" | "os-update_readonly_flag" => {
            mark(&volumes, &volume, (&name, given)).await
        }
        "os-set_image_metadata" | "os-unset_image_metadata" | "os-show_image_metadata" => {
            image_metadata(&volumes, &volume, (&name, given)).await
        }
        _ => connect(&volumes, &volume, (&name, given)).await,
    }
}

fn accepted() -> Result<Response> {
    Ok(StatusCode::ACCEPTED.into_response())
}

#[derive(Deserialize)]
struct Extend {
    new_size: Whole,
}

#[derive(Deserialize)]
struct Retype {
    new_type: String,
    migration_policy: Option<String>,
}

#[derive(Deserialize)]
struct Migrate {
    host: Option<String>,
    cluster: Option<String>,
}

#[derive(Deserialize)]
struct Revert {
    snapshot_id: Option<String>,
}

/// What takes longer than the request.
async fn work(
    volumes: &Volumes,
    call: &Call,
    volume: &Volume,
    (name, given): (&str, Value),
) -> Result<Response> {
    match name {
        "os-extend" => {
            let Extend { new_size } = arguments(given)?;
            if call.knows(42) && volume.status == VolumeStatus::InUse {
                call.context.permit_as(EXTEND_USED, &of(&volume.project_id))?;
            }
            volumes.extend(volume, new_size.0, (call.knows(42), &call.whoever())).await?;
        }
        "os-retype" => {
            let Retype { new_type, migration_policy } = arguments(given)?;
            if !matches!(migration_policy.as_deref(), None | Some("never" | "on-demand")) {
                return Err(Error::invalid("migration_policy must be 'on-demand' or 'never'"));
            }
            let may_move = migration_policy.as_deref() == Some("on-demand");
            volumes.check_type_change(volume, &new_type).await?;
            volumes.retype(&call.whoever(), volume, (&new_type, may_move)).await?;
        }
        "os-migrate_volume" => {
            let Migrate { host, cluster } = arguments(given)?;
            call.takes(16, ("cluster", &cluster))?;
            volumes.migrate(&call.whoever(), volume, &located(host, cluster)?).await?;
        }
        "os-unmanage" => volumes.let_go(volume).await?,
        "revert" => {
            let Revert { snapshot_id } = arguments(given)?;
            let visible = visible_snapshot(volumes, call, snapshot_id).await?;
            volumes.revert_for(call.requester(), volume, visible.as_deref()).await?;
        }
        _ => volumes.delete(volume, Delete { cascade: false, force: true }).await?,
    }
    accepted()
}

/// The ID, if the caller can see that snapshot. A volume can have snapshots of an operator or of a previous owner.
async fn visible_snapshot(volumes: &Volumes, call: &Call, id: Option<String>) -> Result<Option<String>> {
    let Some(id) = id else { return Ok(None) };
    match call.see::<Snapshot>(volumes, &id).await {
        Err(error) if error.status() == StatusCode::NOT_FOUND => Ok(None),
        found => found.map(|_| Some(id)),
    }
}

#[derive(Deserialize)]
struct Reimage {
    image_id: String,
    reimage_reserved: Option<Flag>,
}

/// Gives it the bytes of an image in place of its own.
async fn reimage(volumes: &Volumes, call: &Call, volume: &Volume, given: Value) -> Result<Response> {
    let Reimage { image_id, reimage_reserved } = arguments(given)?;
    if volume.status == VolumeStatus::Reserved {
        call.context.permit_as(REIMAGE_RESERVED, &of(&volume.project_id))?;
    }
    let image = volumes.image(&call.token, &image_id).await?;
    let reserved = reimage_reserved.is_some_and(|flag| flag.0);
    volumes.reimage(&call.whoever(), volume, (image, reserved)).await?;
    accepted()
}

#[derive(Deserialize)]
struct Upload {
    image_name: Text,
    disk_format: Option<String>,
    container_format: Option<String>,
    force: Option<Flag>,
    visibility: Option<String>,
    protected: Option<Flag>,
}

/// Makes an image of it.
async fn upload(volumes: &Volumes, call: &Call, volume: &Volume, given: Value) -> Result<Response> {
    let sent: Upload = arguments(given)?;
    call.takes(1, ("visibility", &sent.visibility))?;
    call.takes(1, ("protected", &sent.protected))?;
    let (format, container) = (sent.disk_format.unwrap_or_else(|| "raw".into()), sent.container_format);
    if !FORMATS.contains(&format.as_str()) || container.as_deref().is_some_and(|it| it != "bare") {
        let text = format!("container_format must be bare, and disk_format one of {}.", FORMATS.join(", "));
        return Err(Error::NotImplemented(text));
    }
    let new = NewImage {
        name: sent.image_name.0,
        format,
        visibility: sent.visibility.unwrap_or_else(|| "private".into()),
        protected: sent.protected.is_some_and(|flag| flag.0),
        force: sent.force.is_some_and(|flag| flag.0),
    };
    let image = volumes.upload(volume, (&call.whoever(), &call.token), &new).await?;
    let kind: VolumeType = get(&mut *volumes.db.read().await?, "volume type", &volume.volume_type_id).await?;
    let mut shown = json!({
        "id": volume.id, "updated_at": time(Timestamp::now()), "status": "uploading",
        "display_description": volume.description, "size": volume.size,
        "volume_type": { "id": kind.id, "name": kind.name }, "image_id": image, "container_format": "bare",
        "disk_format": new.format, "image_name": new.name,
    });
    if call.knows(1) {
        shown["visibility"] = new.visibility.into();
        shown["protected"] = new.protected.into();
    }
    Ok((StatusCode::ACCEPTED, Json(json!({ "os-volume_upload_image": shown }))).into_response())
}

#[derive(Deserialize)]
struct ResetStatus {
    status: Option<String>,
    attach_status: Option<String>,
    migration_status: Option<String>,
}

#[derive(Deserialize)]
struct SetBootable {
    bootable: Flag,
}

#[derive(Deserialize)]
struct SetReadonly {
    readonly: Flag,
}

/// What is only written down.
async fn mark(volumes: &Volumes, volume: &Volume, (name, given): (&str, Value)) -> Result<Response> {
    let now = Some(Timestamp::now());
    match name {
        "os-set_bootable" => {
            let SetBootable { bootable } = arguments(given)?;
            let set = |it: &mut Volume| {
                (it.bootable, it.updated_at) = (bootable.0, now);
                Ok(())
            };
            volumes.change(volume, set).await?;
            Ok(StatusCode::OK.into_response())
        }
        "os-update_readonly_flag" => {
            let SetReadonly { readonly } = arguments(given)?;
            let set = |it: &mut Volume| {
                if it.status != VolumeStatus::Available {
                    let text = format!("Invalid volume: Volume {} status must be available.", it.id);
                    return Err(Error::invalid(text));
                }
                (it.readonly, it.updated_at) = (Some(readonly.0), now);
                Ok(())
            };
            volumes.change(volume, set).await?;
            accepted()
        }
        _ => {
            let reset: ResetStatus = arguments(given)?;
            volumes.reset(volume, (reset.status, reset.attach_status, reset.migration_status)).await?;
            accepted()
        }
    }
}

#[derive(Deserialize)]
struct Set {
    metadata: Pairs,
}

#[derive(Deserialize)]
struct Unset {
    key: Text,
}

/// What the image of a volume said of itself.
async fn image_metadata(
    volumes: &Volumes,
    volume: &Volume,
    (name, given): (&str, Value),
) -> Result<Response> {
    let volume = match name {
        "os-set_image_metadata" => {
            let Set { metadata } = arguments(given)?;
            let set = |it: &mut Volume| {
                it.image_metadata.extend(Attributes::from(metadata));
                Ok(())
            };
            volumes.change(volume, set).await?
        }
        "os-unset_image_metadata" => {
            let Unset { key } = arguments(given)?;
            let unset = |it: &mut Volume| match it.image_metadata.remove(&key.0) {
                Some(_) => Ok(()),
                None => Err(Error::not_found("image metadata", key.0.clone())),
            };
            volumes.change(volume, unset).await?;
            return Ok(StatusCode::OK.into_response());
        }
        _ => volume.clone(),
    };
    Ok(Json(json!({ "metadata": volume.image_metadata })).into_response())
}

#[derive(Deserialize)]
struct Attach {
    instance_uuid: Option<String>,
    host_name: Option<String>,
    mountpoint: String,
    mode: Option<String>,
}

#[derive(Deserialize)]
struct Detach {
    attachment_id: Option<String>,
}

#[derive(Deserialize)]
struct Connection {
    connector: Attributes,
}

/// The older way to let somebody to a volume.
async fn connect(volumes: &Volumes, volume: &Volume, (name, given): (&str, Value)) -> Result<Response> {
    use VolumeStatus::{Attaching, Available, Detaching, InUse};
    let refuse = |expected: &str| {
        let text = format!("Invalid volume: Volume status must be {expected}, but it is {}.", volume.status);
        Error::invalid(text)
    };
    match name {
        "os-reserve" => {
            let from: &[VolumeStatus] = if volume.multiattach { &[Available, InUse] } else { &[Available] };
            if !volumes.step(volume, from, Attaching).await? {
                return Err(refuse("available to reserve"));
            }
        }
        "os-unreserve" => drop(volumes.step(volume, &[Attaching], Available).await?),
        "os-begin_detaching" => {
            if !volumes.step(volume, &[InUse], Detaching).await? {
                return Err(refuse("in-use to detach"));
            }
        }
        "os-roll_detaching" => drop(volumes.step(volume, &[Detaching], InUse).await?),
        "os-attach" => {
            let Attach { instance_uuid, host_name, mountpoint, mode } = arguments(given)?;
            if instance_uuid.is_some() == host_name.is_some() {
                return Err(Error::invalid("Specify exactly one of instance_uuid and host_name."));
            }
            let mode = mode.unwrap_or_else(|| "rw".into());
            volumes.mark_attached(volume, (instance_uuid, host_name, mountpoint, mode)).await?;
        }
        "os-force_detach" => {
            let Detach { attachment_id } = arguments(given)?;
            volumes.force_detach(volume, attachment_id.as_deref()).await?;
        }
        "os-detach" => {
            let Detach { attachment_id } = arguments(given)?;
            volumes.mark_detached(volume, attachment_id.as_deref()).await?;
        }
        "os-initialize_connection" => {
            let Connection { connector } = arguments(given)?;
            let info = volumes.open_connection(volume, connector.into()).await?;
            return Ok(Json(json!({ "connection_info": info })).into_response());
        }
        _ => volumes.close_connection(volume).await?,
    }
    accepted()
}
