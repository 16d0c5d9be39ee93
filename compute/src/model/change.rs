//! The changes that steps make to a server's row.

use kodiak_service::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::action::Failure;
use super::devices::{BoundPort, VolumeConnection, VolumeMapping};
use super::guest::{BaseImage, ImageId, PowerState, VolumeId};
use super::migration::Handover;
use super::requirements::needs_config_drive;
use super::restart::Restart;
use super::server::{Fault, Server};
use super::state::VmState;
use super::{AttachmentId, DeviceId, Metadata, hardware};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    State(VmState),
    Power(PowerState),
    Placed {
        host: String,
        zone: String,
    },
    Unplaced,
    /// Exchange the server's host and the other host of its move.
    SwitchHosts,
    EndMove,
    /// End a failed evacuation, and reopen the move that it interrupted.
    RestoreMove,
    /// Whether the guest of a live migration is the target's.
    Arrived(bool),
    SharingPorts,
    HandedOver,
    /// The guest has been started with its first-boot data.
    Launched,
    /// Replace the local disks with new ones on this image.
    Root(BaseImage),
    /// The root disk has been written from an image with these properties.
    ImageProperties(Metadata),
    /// The root disk has returned to a snapshot or backup with these properties.
    RolledBack(Metadata),
    /// This volume replaces the local root disk.
    RootVolume(Box<VolumeMapping>),
    Rescue(Option<BaseImage>),
    ShelvedImage(Option<ImageId>),
    SwapFlavors,
    EndResize,
    VolumeCreated(DeviceId, VolumeId),
    VolumeReserved(DeviceId, AttachmentId),
    VolumeConnected(DeviceId, VolumeConnection),
    /// The volume has this reservation instead of its connection.
    VolumeHeld(DeviceId, AttachmentId),
    VolumeDisconnected(DeviceId),
    PortBound(DeviceId, BoundPort),
    Unplugged(DeviceId, bool),
    Removed(DeviceId),
}

impl Change {
    /// Makes the change. `failure` is that of the action, if it is being rolled back.
    pub fn apply(self, server: &mut Server, failure: Option<&Failure>) {
        let details = &mut server.details.0;
        match self {
            Change::State(state) => enter(server, state, failure),
            Change::Power(power) => {
                server.power_state = power;
                details.out_of_space_since = None;
            }
            Change::Placed { host, zone } => {
                server.set_host(Some(host), Some(zone));
                server.require_handover(Handover::Reconnect);
            }
            Change::Unplaced => {
                let zone = details.placement.zone.clone();
                server.set_host(None, zone);
            }
            Change::SwitchHosts => server.switch_hosts(),
            Change::EndMove => server.end_move(),
            Change::RestoreMove => server.restore_move(),
            Change::Arrived(has_arrived) => set(details.moving.as_mut(), |it| it.has_arrived = has_arrived),
            Change::SharingPorts => server.require_handover(Handover::Ports),
            Change::HandedOver => details.handover = None,
            Change::Launched => {
                details.encrypted_admin_password = None;
                server.launched_at.get_or_insert_with(Timestamp::now);
            }
            Change::Root(image) => {
                details.root = Some(image);
                details.generation += 1;
                details.keeps_nvram = false;
                details.keeps_ephemeral = false;
            }
            Change::ImageProperties(properties) => {
                server.config_drive |= needs_config_drive(&properties);
                (details.image_properties, details.hardware_version) = (properties, hardware::CURRENT);
            }
            Change::RolledBack(properties) => restore_properties(server, properties),
            Change::RootVolume(root) => use_root_volume(server, *root),
            Change::VolumeHeld(id, reservation) => set(details.volume(&id), |it| hold(it, reservation)),
            Change::Rescue(image) => details.rescue = image,
            Change::ShelvedImage(image) => details.shelved_image = image,
            Change::SwapFlavors => {
                if let Some(resize) = &mut details.resize {
                    std::mem::swap(&mut details.flavor, &mut resize.other);
                }
            }
            Change::EndResize => details.resize = None,
            Change::VolumeCreated(id, volume) => set(details.volume(&id), |it| it.volume = Some(volume)),
            Change::VolumeReserved(id, made) => set(details.volume(&id), |it| it.attachment = Some(made)),
            Change::VolumeConnected(id, how) => {
                set(details.volume(&id), |it| (it.connection, it.extended) = (Some(how), false));
            }
            Change::VolumeDisconnected(id) => {
                set(details.volume(&id), |it| (it.attachment, it.connection) = (None, None));
            }
            Change::PortBound(id, port) => {
                server.config_drive |= port.nic.is_leased && server.launched_at.is_none();
                set(details.nic(&id), |it| it.port = Some(port));
            }
            Change::Unplugged(id, unplugged) => {
                set(details.volume(&id), |it| it.unplugged = unplugged);
                set(details.nic(&id), |it| it.unplugged = unplugged);
            }
            Change::Removed(id) => {
                details.volumes.retain(|mapping| mapping.id != id);
                details.nics.retain(|nic| nic.id != id);
            }
        }
    }
}

fn set<T>(device: Option<&mut T>, change: impl FnOnce(&mut T)) {
    device.map(change);
}

fn hold(mapping: &mut VolumeMapping, reservation: AttachmentId) {
    mapping.attachment = Some(reservation);
    mapping.connection = None;
    mapping.extended = true;
}

fn use_root_volume(server: &mut Server, root: VolumeMapping) {
    server.image_id = None;
    server.details.root = None;
    server.details.volumes.insert(0, VolumeMapping { extended: true, ..root });
}

/// The guest keeps its hardware version, unless a rebuild has changed the hardware since the snapshot.
fn restore_properties(server: &mut Server, properties: Metadata) {
    let details = &mut server.details.0;
    details.keeps_ephemeral = true;
    let before = hardware::requested(&details.image_properties, &details.flavor);
    if before == hardware::requested(&properties, &details.flavor) {
        details.keeps_nvram = true;
    } else {
        details.hardware_version = hardware::CURRENT;
    }
    if let Some(image) =
        properties.get("base_image_ref").filter(|id| details.root.is_some() && !id.is_empty())
    {
        server.image_id = Some(image.as_str().into());
    }
    server.config_drive |= needs_config_drive(&properties);
    details.image_properties = properties;
}

fn enter(server: &mut Server, state: VmState, failure: Option<&Failure>) {
    let now = Timestamp::now();
    server.vm_state = state;
    let failure = failure.filter(|_| state == VmState::Error);
    if failure.is_none() {
        server.details.restart = None;
    }
    let explain = if server.details.restart.is_some() { Restart::explain } else { Failure::clone };
    server.details.fault = failure.map(|failure| Fault { failure: explain(failure), at: now });
    if state == VmState::Deleted {
        (server.host, server.terminated_at) = (None, Some(now));
        let details = &mut server.details;
        (details.user_data, details.encrypted_admin_password, details.posted_password) = (None, None, None);
    }
}
