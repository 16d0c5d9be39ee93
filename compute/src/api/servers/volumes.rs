//! `/servers/{id}/os-volume_attachments`, and the event by which the volume service reports a larger volume.

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::fields::Flag;
use kodiak_service::peer::found;
use kodiak_service::{Error, Result, Routes, audit};
use serde::{Deserialize, Serialize};

use crate::api::call::Call;
use crate::api::fields::Tag;
use crate::api::versions::*;
use crate::api::view::{empty, wrap, wrap_as};
use crate::clients::Acting;
use crate::clients::volumes::Volume;
use crate::manager::workflow::{admit, inventory};
use crate::model::devices::{ROOT_DEVICE, VolumeMapping};
use crate::model::guest::{Command, ServerId, VolumeId};
use crate::model::plan::Step;
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};
use crate::model::{AttachmentId, DeviceId, GIB, bytes, plan};
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    const ALL: &str = "/v2.1/servers/{id}/os-volume_attachments";
    const ONE: &str = "/v2.1/servers/{id}/os-volume_attachments/{volume}";
    const READ: &str = "os_compute_api:servers:show";
    const CHANGE: &str = "os_compute_api:os-volumes-attachments";
    Routes::new()
        .get(ALL, READ, list)
        .post(ALL, CHANGE, attach)
        .get(ONE, READ, show)
        .put(ONE, CHANGE, update)
        .delete(ONE, CHANGE, detach)
        .post("/v2.1/os-server-external-events", "os_compute_api:os-server-external-events:create", report)
}

view! {
    struct AttachmentView<'a> {
        #[serde(rename = "volumeId")]
        volume: &'a VolumeId,
        #[serde(rename = "serverId")]
        server: &'a ServerId,
        device: String,
    } optional {
        id: &'a VolumeId,
        tag: &'a Option<String>,
        delete_on_termination: bool,
        attachment_id: &'a Option<AttachmentId>,
        bdm_uuid: &'a DeviceId,
    }
}

fn view<'a>(call: &Call, server: &'a ServerId, mapping: &'a VolumeMapping) -> Option<AttachmentView<'a>> {
    let volume = mapping.volume.as_ref()?;
    Some(AttachmentView {
        volume,
        server,
        device: format!("/dev/{}", mapping.device),
        id: call.before(ATTACHMENT_IDS, volume),
        tag: call.since(SHOW_DEVICE_TAGS, &mapping.tag),
        delete_on_termination: call.since(DELETE_ON_TERMINATION, mapping.delete_on_termination),
        attachment_id: call.since(ATTACHMENT_IDS, &mapping.attachment),
        bdm_uuid: call.since(ATTACHMENT_IDS, &mapping.id),
    })
}

fn mapping_of<'a>(server: &'a mut Server, volume: &str) -> Result<&'a mut VolumeMapping> {
    let mapping = server.details.volumes.iter_mut().find(|mapping| mapping.volume.as_deref() == Some(volume));
    mapping.ok_or_else(|| Error::not_found("volume of the server", volume))
}

pub fn check_attachable(call: &Call, server: &Server, volume: &Volume) -> Result<()> {
    let Volume { id, status, multiattach, .. } = volume;
    if *multiattach && !call.has(MULTIATTACH) {
        return Err(Error::invalid(format!("Multiattach volume {id} requires microversion {MULTIATTACH}.")));
    }
    if server.details.volumes.iter().any(|mapping| mapping.volume.as_ref() == Some(id)) {
        return Err(Error::invalid(format!("Invalid volume: volume {id} is already attached.")));
    }
    match &**status {
        "available" | "downloading" => Ok(()),
        "in-use" | "reserved" | "attaching" if *multiattach => Ok(()),
        _ => {
            Err(Error::invalid(format!("Invalid volume: volume {id} must be available, but it is {status}.")))
        }
    }
}

fn check_shelved(call: &Call, server: &Server) -> Result<()> {
    match server.vm_state == VmState::Shelved && !call.has(SHELVED_VOLUMES) {
        true => Err(Error::Conflict(format!(
            "Volumes of a shelved server require microversion {SHELVED_VOLUMES}."
        ))),
        false => Ok(()),
    }
}

#[derive(Deserialize)]
struct AttachmentPath {
    id: ServerId,
    volume: VolumeId,
}

async fn list(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.check_query(UNIFORM_RESPONSES, &["limit", "offset"])?;
    let views = server.details.volumes.iter().filter_map(|mapping| view(&call, &id, mapping));
    let count = |count: i64| usize::try_from(count).unwrap_or(usize::MAX);
    let views = views.skip(count(call.count("offset")?.unwrap_or(0))).take(count(call.limit()?));
    wrap("volumeAttachments", views.collect::<Vec<_>>())
}

async fn show(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<AttachmentPath>,
) -> Result<Response> {
    let mut server = call.server(&compute, &path.id).await?;
    wrap("volumeAttachment", view(&call, &path.id, mapping_of(&mut server, &path.volume)?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wrapped {
    #[serde(rename = "volumeAttachment")]
    attachment: Attachment,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Attachment {
    #[serde(rename = "volumeId")]
    volume: VolumeId,
    /// A wish that libvirt cannot grant: guests name their disks in order. The response has the real name.
    device: Option<String>,
    tag: Option<Tag>,
    delete_on_termination: Option<Flag>,
    /// An update may repeat the ids of the path.
    #[serde(rename = "serverId")]
    server: Option<ServerId>,
    id: Option<VolumeId>,
}

fn can_plug(server: &Server, device: &str) -> bool {
    matches!(server.vm_state, VmState::Stopped | VmState::Shelved) || !server.details.is_fixed_device(device)
}

async fn attach(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(Wrapped { attachment: new }): Body<Wrapped>,
) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    admit(&server, Verb::AttachVolume)?;
    call.accepts(ATTACHMENT_TAGS, "tag", &new.tag)?;
    call.accepts(DELETE_ON_TERMINATION, "delete_on_termination", &new.delete_on_termination)?;
    let volume = compute.clients.volumes()?.get(call.acting(), &new.volume).await?;
    let volume = volume.ok_or_else(|| Error::not_found("volume", &*new.volume))?;
    if server.details.is_highly_available() {
        super::availability::check_volume(compute.clients.volumes()?, &volume.id).await?;
    }
    let mut edit = call.edit(&compute, &id).await?;
    check_shelved(&call, &edit.server)?;
    check_attachable(&call, &edit.server, &volume)?;
    let details = &edit.server.details;
    let mapping = VolumeMapping {
        device: details.free_device_where(|name| can_plug(&edit.server, name))?,
        volume: Some(volume.id),
        delete_on_termination: new.delete_on_termination.unwrap_or_default().0,
        tag: new.tag.map(|tag| tag.0),
        ..VolumeMapping::empty()
    };
    edit.server.details.volumes.push(mapping.clone());
    let action = edit.begin(&call.actor(), Verb::AttachVolume, plan::attach_volume(&mapping)).await?.action;
    // The first job reserves the volume, so that the loser of a race for it gets an error.
    compute.wait_for(&action, |action| action.progress.jobs > 0).await?;
    audit::name_related("volume", volume.name.as_deref().unwrap_or_default());
    let view = view(&call, &id, &mapping);
    wrap(
        "volumeAttachment",
        view.map(|it| AttachmentView { id: Some(it.volume), attachment_id: None, bdm_uuid: None, ..it }),
    )
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<AttachmentPath>,
    Body(Wrapped { attachment: new }): Body<Wrapped>,
) -> Result<Response> {
    let mut edit = call.edit(&compute, &path.id).await?;
    let mapping = mapping_of(&mut edit.server, &path.volume)?;
    if new.volume != path.volume {
        return Err(Error::Conflict(
            "Swapping a volume is not supported. Detach it and attach the other.".into(),
        ));
    }
    call.accepts(UPDATE_ATTACHMENT, "delete_on_termination", &new.delete_on_termination)?;
    let is_other_tag = new.tag.is_some_and(|tag| Some(tag.0) != mapping.tag);
    if is_other_tag
        || new.device.is_some_and(|device| device.trim_start_matches("/dev/") != mapping.device)
        || new.server.is_some_and(|id| id != path.id)
        || new.id.is_some_and(|id| id != path.volume)
    {
        return Err(Error::invalid("Only delete_on_termination of an attachment can be changed."));
    }
    mapping.delete_on_termination =
        new.delete_on_termination.map_or(mapping.delete_on_termination, |flag| flag.0);
    // The plan of a running delete has been made already.
    admit(&edit.server, Verb::AttachVolume)?;
    edit.save().await?;
    empty(StatusCode::ACCEPTED)
}

async fn detach(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<AttachmentPath>,
) -> Result<Response> {
    let mut edit = call.edit(&compute, &path.id).await?;
    check_shelved(&call, &edit.server)?;
    let is_off = matches!(edit.server.vm_state, VmState::Stopped | VmState::Shelved);
    let mapping = mapping_of(&mut edit.server, &path.volume)?;
    if mapping.disc.is_some() && !is_off {
        return Err(Error::Conflict(format!(
            "Volume {} is in a CD drive, which a running guest cannot release. Stop the server first.",
            path.volume
        )));
    }
    if mapping.device == ROOT_DEVICE {
        return Err(Error::invalid("Cannot detach a root device volume."));
    }
    // A delete that overtakes the detach must not take the volume with it.
    mapping.unplugged = true;
    let steps = plan::detach_volume(mapping);
    let device = mapping.device.clone();
    if !can_plug(&edit.server, &device) {
        return Err(Error::Conflict(format!(
            "Volume {} is a SATA or IDE disk. Stop the server to detach it.",
            path.volume
        )));
    }
    edit.begin(&call.actor(), Verb::DetachVolume, steps).await?;
    let name = async { compute.clients.volumes().ok()?.get(call.acting(), &path.volume).await.ok()??.name };
    audit::name_related("volume", &audit::look_up(name).await.unwrap_or_default());
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Events {
    events: Vec<Event>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Event {
    name: EventName,
    server_uuid: ServerId,
    #[serde(skip_serializing_if = "Option::is_none")]
    tag: Option<String>,
    status: Option<String>,
    #[serde(skip_deserializing)]
    code: u16,
}

/// Compute reads addresses when it needs them and polls a reimaged volume, so only an extension needs work.
#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum EventName {
    NetworkChanged,
    NetworkVifPlugged,
    NetworkVifUnplugged,
    NetworkVifDeleted,
    VolumeExtended,
    VolumeReimaged,
}

async fn handle(compute: &Compute, call: &Call, event: &Event) -> Result<()> {
    let mut server = store::servers::get(&mut *compute.db.read().await?, &event.server_uuid).await?;
    if event.name != EventName::VolumeExtended {
        return Ok(());
    }
    let id = event.tag.as_deref().unwrap_or_default();
    mapping_of(&mut server, id)?;
    let volume = compute.clients.volumes()?.get(Acting::Service, id).await?;
    let mut edit = compute.edit(&event.server_uuid).await?;
    let can_grow = inventory(&mut edit.db, &edit.server).await?.hardware_version > 0;
    let mapping = mapping_of(&mut edit.server, id)?;
    mapping.extended = true;
    // A gateway keeps the old size of a read-only volume for as long as its guest is connected.
    let is_writable = mapping.disc.is_none() && mapping.connection.as_ref().is_none_or(|it| !it.read_only);
    let grow = |volume: Volume| Command::GrowVolume { volume: volume.id, size: bytes(volume.size, GIB) };
    let steps = Vec::from_iter(volume.filter(|_| can_grow && is_writable).map(grow).map(Step::Guest));
    edit.begin(&call.actor(), Verb::ExtendVolume, steps).await.map(drop)
}

async fn report(
    State(compute): State<Compute>,
    call: Call,
    Body(Events { mut events }): Body<Events>,
) -> Result<Response> {
    let mut status = StatusCode::OK;
    for event in &mut events {
        (event.code, event.status) = match found(handle(&compute, &call, event).await)? {
            Some(()) => (200, Some("completed".into())),
            None => (404, Some("failed".into())),
        };
        if event.code != 200 {
            status = StatusCode::MULTI_STATUS;
        }
    }
    wrap_as(status, "events", events)
}
