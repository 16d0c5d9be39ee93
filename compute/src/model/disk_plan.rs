//! The steps of the actions that replace or copy the data of a server's disks.

use serde::{Deserialize, Serialize};

use super::devices::VolumeMapping;
use super::guest::{BaseImage, Command, ImageId};
use super::move_plan::best_effort;
use super::plan::Step::{Apply, Conductor, Guest, OnFailure};
use super::plan::{self, Change, ERROR, NewImage, POWER_OFF, Step, Work};
use super::server::Server;
use super::state::VmState;
use super::{DeviceId, Metadata};

/// What a rollback writes to a volume.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Saved {
    Snapshot(String),
    Backup(String),
    /// A snapshot from before the root disk was moved into the store.
    Image(ImageId),
}

/// The disks that a rollback overwrites.
pub struct Rollback {
    pub local_root: Option<BaseImage>,
    pub volumes: Vec<(DeviceId, Saved)>,
    /// The image properties at the time, which choose the hardware that the root disk boots on.
    pub properties: Metadata,
}

/// The volumes stay reserved for the server throughout. After a failure the disks may be from different times, so the
/// guest stays off in the error state, from which the rollback can be repeated.
pub fn roll_back(server: &Server, rollback: Rollback) -> Vec<Step> {
    let Rollback { local_root, volumes, properties } = rollback;
    let details = &server.details;
    let pin = local_root.as_ref().map(|image| Conductor(Work::PinImage(image.id.clone())));
    // A clean shutdown matters only for the disks that keep their data.
    let keeps_data = volumes.len() < details.volumes.len() || details.flavor.ephemeral_gib > 0;
    let stop = if keeps_data { plan::shut_down(server) } else { POWER_OFF };

    let mut steps = Vec::from_iter(pin.clone());
    steps.extend([OnFailure(vec![POWER_OFF, ERROR]), stop, Conductor(Work::HandOver)]);
    for (device, saved) in &volumes {
        steps.push(Conductor(Work::HoldVolume(device.clone())));
        steps.push(Conductor(Work::RestoreVolume { device: device.clone(), saved: saved.clone() }));
    }
    // The first pin may have expired while the volumes were written.
    steps.extend(pin);
    steps.extend(local_root.map(|image| Apply(Change::Root(image))));
    steps.extend([Change::RolledBack(properties), Change::Rescue(None)].map(Apply));

    for mapping in &details.volumes {
        if mapping.extended || volumes.iter().any(|(device, _)| *device == mapping.id) {
            steps.extend(reconnect(mapping));
        }
    }
    [steps, plan::start_unless(server.vm_state == VmState::Stopped)].concat()
}

pub(super) fn reconnect(mapping: &VolumeMapping) -> Vec<Step> {
    vec![Conductor(Work::ConnectVolume(mapping.id.clone())), plan::complete(mapping)]
}

/// Copies the local root disk of a stopped server through a temporary image to the new volume of `root`.
///
/// The server keeps its local disk until the volume is complete. The host deletes that disk when it prepares the guest.
pub fn move_local_root(image: NewImage, root: &VolumeMapping) -> Vec<Step> {
    let id = image.id.clone();
    let delete_image = Conductor(Work::DeleteImage(id.clone()));
    let discard = best_effort(Conductor(Work::DiscardRootVolume(root.id.clone())));
    let copy = vec![
        OnFailure(vec![discard, delete_image.clone()]),
        Conductor(Work::CreateImage(image)),
        Guest(Command::Snapshot { image: id }),
        Conductor(Work::CreateRootVolume(Box::new(root.clone()))),
    ];
    [copy, plan::connect(root), vec![plan::complete(root)], plan::start_unless(true), vec![delete_image]]
        .concat()
}

/// A backup of each volume of a server that has no local root disk.
pub fn back_up_volumes(server: &Server, image: NewImage, has_agent: bool) -> Vec<Step> {
    let id = image.id.clone();
    let tidy = |work: fn(ImageId) -> Work| best_effort(Conductor(work(id.clone())));
    let release = tidy(Work::DeleteSnapshots);
    let discard = vec![tidy(Work::DeleteImage), tidy(Work::DeleteVolumeBackups), release.clone()];
    let start = Conductor(Work::StartVolumeBackups(id.clone()));

    let mut steps = vec![OnFailure(discard.clone()), Conductor(Work::CreateImage(image))];
    steps.extend(if has_agent { plan::while_frozen(server, start, &discard) } else { vec![start] });
    steps.extend([Conductor(Work::CompleteBackup(id)), OnFailure(vec![release.clone()]), release]);
    steps
}

/// Shuts the guest down for a resize. An export has a fixed size, so a root volume that has grown is connected again.
pub(super) fn shut_down_for_resize(server: &Server) -> Vec<Step> {
    let mut steps = vec![plan::shut_down(server)];
    steps.extend(growing_root(server).into_iter().flat_map(reconnect));
    steps
}

/// The root volume, if it stands for the flavor's disk and the resize that is starting asks for a larger one.
pub fn growing_root(server: &Server) -> Option<&VolumeMapping> {
    let details = &server.details;
    let grows = details.flavor.root_gib > 0 && details.other_flavor().root_gib > details.flavor.root_gib;
    details.root_volume().filter(|root| grows && root.new.is_some() && root.delete_on_termination)
}
