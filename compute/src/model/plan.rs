//! The steps of each action, as data. They are stored with the action and run by `manager::workflow`.

use serde::{Deserialize, Serialize};

pub use super::change::Change;
use super::devices::{NicMapping, ROOT_DEVICE, VolumeMapping};
use super::disk_plan::{self, Saved};
use super::guest::{BaseImage, Command, ImageId};
use super::migration::MigrationStatus;
use super::move_plan::Condition;
use super::server::Server;
use super::state::{Status, Verb, VmState};
use super::{DeviceId, Metadata, move_plan};

/// How long a guest has to shut down, unless its image sets `os_shutdown_timeout`.
const SHUTDOWN_SECONDS: u64 = 60;
const LONGEST_SHUTDOWN_SECONDS: u64 = 1800;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// A job for the scheduler.
    Schedule,
    /// A job for the conductor.
    Conductor(Work),
    /// A job for the server's host.
    Guest(Command),
    /// A job for the other host of a server that is moving.
    OtherHost(Command),
    /// A change to the server's row, made in the transaction that ends the step before it.
    Apply(Change),
    /// Sets the steps that run if a later one fails.
    OnFailure(Vec<Step>),
    /// A job whose failure starts no rollback: the steps of `otherwise` run, and then the action goes on.
    Try { step: Box<Step>, otherwise: Vec<Step> },
    /// Steps that run only if the condition holds when they are reached.
    When(Condition, Vec<Step>),
    /// Starts the rollback, with the reason why the first `Try` failed.
    Fail,
    /// Sets the status of the server's migration in progress, if it has one.
    Record(MigrationStatus),
}

/// What the conductor does with other services. Each can be repeated.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Work {
    /// Keep the image's data for as long as a server uses it.
    PinImage(ImageId),
    CreateImage(NewImage),
    /// Snapshot each volume and make the image refer to the snapshots.
    SnapshotVolumes(ImageId),
    DeleteSnapshots(ImageId),
    /// Make a snapshot of the root disk its new base, so that the disk can leave the host.
    AdoptSnapshot(ImageId),
    DeleteShelvedImage,
    DeleteImage(ImageId),
    /// Delete the server's backups of this type except for the newest.
    RotateBackups {
        backup_type: String,
        keep: usize,
    },
    /// Snapshot each volume, start a backup of each snapshot, and make the image refer to the backups.
    StartVolumeBackups(ImageId),
    /// Wait for those backups, and mark the image as complete.
    CompleteBackup(ImageId),
    DeleteVolumeBackups(ImageId),
    /// Delete the scheduled backups that the server's schedule no longer keeps.
    ExpireBackups,
    CreateVolume(DeviceId),
    ReserveVolume(DeviceId),
    ConnectVolume(DeviceId),
    CompleteAttachment(DeviceId),
    ReimageVolume {
        device: DeviceId,
        image: ImageId,
    },
    /// Reserve an attached volume again, so that it stays the server's when its connection ends.
    HoldVolume(DeviceId),
    /// Disconnect a held volume, and overwrite it.
    RestoreVolume {
        device: DeviceId,
        saved: Saved,
    },
    /// Create and fill a volume, and then make it the root disk instead of the local one.
    CreateRootVolume(Box<VolumeMapping>),
    DiscardRootVolume(DeviceId),
    /// Move a volume of a stopped server into the object store.
    StoreVolume(DeviceId),
    DisconnectVolume(DeviceId),
    DeleteVolume(DeviceId),
    BindPort(DeviceId),
    /// Read the ports again, and forget those that have been deleted.
    RefreshPorts,
    ReleasePort(DeviceId),
    /// Fail if a volume could not be connected on another host.
    /// In a resize, also grow the root volume. A step of its own would be unreadable to an older control node.
    CheckVolumes,
    /// Let the target of a live migration plug the ports too.
    SharePorts,
    /// Bind the ports and volumes to the server's host, as its `handover` requires.
    HandOver,
}

/// An image that a snapshot goes into.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NewImage {
    pub id: ImageId,
    pub name: String,
    pub properties: Metadata,
}

impl Step {
    /// Whether the step has nothing to do for the server as it is now.
    pub fn is_moot(&self, server: &Server) -> bool {
        match self {
            Step::Guest(Command::Destroy | Command::SyncDevices | Command::GrowVolume { .. }) => {
                server.host.is_none()
            }
            Step::Conductor(Work::RefreshPorts) => server.details.nics.iter().all(|nic| nic.port.is_none()),
            Step::Conductor(Work::CheckVolumes) => server.details.volumes.is_empty(),
            Step::Conductor(Work::DeleteShelvedImage) => server.details.shelved_image.is_none(),
            Step::Conductor(Work::SharePorts | Work::HandOver) => server.details.handover.is_none(),
            Step::OtherHost(_) => server.details.moving.is_none(),
            Step::Try { step, .. } => step.is_moot(server),
            _ => false,
        }
    }

    /// The step itself, or the one that it tries.
    pub fn job(&self) -> &Step {
        match self {
            Step::Try { step, .. } => step,
            step => step,
        }
    }

    pub fn is_on_host(&self) -> bool {
        matches!(self.job(), Step::Guest(_) | Step::OtherHost(_))
    }
}

use Step::{Apply, Conductor, Guest, OnFailure, Record};

pub(super) const ERROR: Step = Apply(Change::State(VmState::Error));
pub(super) const POWER_OFF: Step = Guest(Command::Stop { timeout_seconds: 0 });

/// A guest that is paused or suspended cannot react to a shutdown request.
pub(super) fn shut_down(server: &Server) -> Step {
    if matches!(server.vm_state, VmState::Paused | VmState::Suspended) {
        return POWER_OFF;
    }
    let chosen =
        server.details.image_properties.get("os_shutdown_timeout").and_then(|text| text.parse().ok());
    Guest(Command::Stop { timeout_seconds: chosen.unwrap_or(SHUTDOWN_SECONDS).min(LONGEST_SHUTDOWN_SECONDS) })
}

pub fn start() -> Vec<Step> {
    vec![
        Conductor(Work::HandOver),
        Conductor(Work::RefreshPorts),
        Guest(Command::Start),
        Apply(Change::Launched),
    ]
}

/// Starts a guest that is off. A root volume has no attachment after a failed rebuild.
pub fn power_on(server: &Server) -> Vec<Step> {
    let mut steps = vec![Conductor(Work::HandOver)];
    for mapping in &server.details.volumes {
        if mapping.device == ROOT_DEVICE && mapping.attachment.is_none() {
            steps.extend(connect(mapping));
        } else if mapping.extended {
            steps.push(Conductor(Work::ConnectVolume(mapping.id.clone())));
        } else {
            continue;
        }
        steps.push(complete(mapping));
    }
    [steps, start()].concat()
}

pub fn start_stopped(server: &Server) -> Vec<Step> {
    [vec![OnFailure(vec![POWER_OFF])], power_on(server)].concat()
}

pub fn start_unless(stay_stopped: bool) -> Vec<Step> {
    if stay_stopped { vec![Conductor(Work::HandOver), Guest(Command::Prepare)] } else { start() }
}

pub fn stop(server: &Server) -> Vec<Step> {
    vec![shut_down(server)]
}

pub fn reboot(server: &Server, hard: bool) -> Vec<Step> {
    let stop = if hard { POWER_OFF } else { shut_down(server) };
    [vec![OnFailure(vec![ERROR]), stop, Apply(Change::Rescue(None))], power_on(server)].concat()
}

/// Starts a guest that was lost, and returns its server to `state`.
pub fn recover(state: VmState) -> Vec<Step> {
    let pause = (state == VmState::Paused).then_some(Guest(Command::Pause));
    let boot = start_unless(state == VmState::Stopped);
    [vec![OnFailure(vec![ERROR])], boot, Vec::from_iter(pause), vec![Apply(Change::State(state))]].concat()
}

/// Repeats the `failed` step of a build or an unshelve on another host, which may have the remains of an earlier placement.
pub fn reschedule(failed: Step) -> Vec<Step> {
    vec![Apply(Change::Unplaced), Step::Schedule, Guest(Command::Destroy), Conductor(Work::HandOver), failed]
}

pub(super) fn connect(mapping: &VolumeMapping) -> Vec<Step> {
    [Work::ReserveVolume, Work::ConnectVolume].map(|work| Conductor(work(mapping.id.clone()))).into()
}

pub(super) fn complete(mapping: &VolumeMapping) -> Step {
    Conductor(Work::CompleteAttachment(mapping.id.clone()))
}

/// Removes the guest, then gives back everything that it used.
fn tear_down(server: &Server, delete_volume: impl Fn(&VolumeMapping) -> bool) -> Vec<Step> {
    let mut steps = vec![Guest(Command::Destroy), Apply(Change::Unplaced)];
    steps.extend(server.details.nics.iter().map(|nic| Conductor(Work::ReleasePort(nic.id.clone()))));
    for mapping in &server.details.volumes {
        steps.push(Conductor(Work::DisconnectVolume(mapping.id.clone())));
        steps.extend(delete_volume(mapping).then(|| Conductor(Work::DeleteVolume(mapping.id.clone()))));
        steps.push(Apply(Change::Removed(mapping.id.clone())));
    }
    steps
}

pub fn create(server: &Server) -> Vec<Step> {
    let details = &server.details;
    // A user's own volume survives a failed build, whatever its delete_on_termination says.
    let rollback = [tear_down(server, |mapping| mapping.new.is_some()), vec![ERROR]].concat();
    let mut steps = vec![OnFailure(rollback), Step::Schedule];
    steps.extend(details.root.iter().map(|image| Conductor(Work::PinImage(image.id.clone()))));
    let new_volumes = details.volumes.iter().filter(|mapping| mapping.new.is_some());
    steps.extend(new_volumes.map(|mapping| Conductor(Work::CreateVolume(mapping.id.clone()))));
    steps.extend(details.nics_in_binding_order().map(|nic| Conductor(Work::BindPort(nic.id.clone()))));
    steps.extend(details.volumes.iter().flat_map(connect));
    steps.push(Guest(Command::Start));
    steps.extend(details.volumes.iter().map(complete));
    steps.push(Apply(Change::Launched));
    steps
}

/// A volume that is still being attached, or already being detached, is not the server's to delete.
pub fn delete(server: &Server) -> Vec<Step> {
    let is_owned = |it: &VolumeMapping| (it.new.is_some() || it.attachment.is_some()) && !it.unplugged;
    let tear_down = tear_down(server, |mapping| mapping.delete_on_termination && is_owned(mapping));
    let is_resized = server.state().status() == Status::VerifyResize;
    let migration = Record(if is_resized { MigrationStatus::Confirmed } else { MigrationStatus::Cancelled });
    let first = [vec![OnFailure(vec![ERROR]), migration], move_plan::leave_other_host()].concat();
    [first, tear_down, vec![Conductor(Work::DeleteShelvedImage)]].concat()
}

/// Shuts the guest down to boot another image. The image is checked first, and pinned again after the long wait.
fn shut_down_for(server: &Server, image: &BaseImage, rollback: Vec<Step>) -> Vec<Step> {
    let pin = Conductor(Work::PinImage(image.id.clone()));
    vec![pin.clone(), OnFailure(rollback), shut_down(server), pin]
}

/// The image of a rebuild. The server gets its properties with its data, so a failure leaves the old disk bootable.
pub struct NewRoot {
    pub image: BaseImage,
    pub properties: Metadata,
}

/// Without an image, only the guest's first-boot data is renewed.
pub fn rebuild(server: &Server, new: Option<NewRoot>) -> Vec<Step> {
    let mut steps = vec![OnFailure(vec![ERROR])];
    match (new, server.details.root_volume()) {
        (None, _) => steps.push(shut_down(server)),
        (Some(NewRoot { image, properties }), None) => {
            steps.extend(shut_down_for(server, &image, vec![ERROR]));
            steps.extend([Change::Root(image), Change::ImageProperties(properties)].map(Apply));
        }
        (Some(NewRoot { image, properties }), Some(root)) => {
            let reimage = Work::ReimageVolume { device: root.id.clone(), image: image.id };
            let disconnect = Conductor(Work::DisconnectVolume(root.id.clone()));
            steps.extend([shut_down(server), Guest(Command::Destroy), disconnect]);
            steps.extend([Conductor(reimage), Apply(Change::ImageProperties(properties))]);
            steps.extend(connect(root));
            steps.push(complete(root));
        }
    }
    let held = server.details.volumes.iter().filter(|mapping| mapping.is_held());
    steps.extend(held.flat_map(disk_plan::reconnect));
    steps.push(Apply(Change::Rescue(None)));
    [steps, start_unless(server.vm_state == VmState::Stopped)].concat()
}

pub fn resize(server: &Server) -> Vec<Step> {
    let stopped = server.vm_state == VmState::Stopped;
    let cancel = [confirm_resize(), start_unless(stopped)].concat();
    let mut steps = vec![OnFailure(cancel)];
    steps.extend(disk_plan::growing_root(server).map(|_| Conductor(Work::CheckVolumes)));
    steps.extend(disk_plan::shut_down_for_resize(server));
    steps.extend([Guest(Command::DropKeptDisks), Guest(Command::KeepDisks)]);
    steps.extend([Apply(Change::SwapFlavors), OnFailure(revert(stopped))]);
    [steps, start_unless(stopped), vec![Record(MigrationStatus::Finished)]].concat()
}

/// A target that has lost the copied disks may have restarted the guest on new ones, which must not be confirmed.
pub fn confirm_resize() -> Vec<Step> {
    end_resize(Command::CheckDisks { fetched: true })
}

/// Adds to the steps of `verb` the end of a resize that an error interrupted, on either of its hosts.
///
/// The disks are checked first, because a start replaces lost disks with new ones. Only a rebuild asks for that.
pub fn keep_current_disks(server: &Server, verb: Verb, steps: Vec<Step>) -> Vec<Step> {
    let check = Guest(Command::CheckDisks { fetched: server.has_switched() });
    let first = match verb != Verb::Rebuild && server.second_host().is_some() {
        true => vec![OnFailure(vec![ERROR]), check],
        false => Vec::new(),
    };
    [first, steps, end_resize(Command::CheckDisks { fetched: false })].concat()
}

/// The check fails if the server's host is down or lacks the disks, so the copy on the other host then stays.
fn end_resize(check: Command) -> Vec<Step> {
    let keep = vec![Step::When(Condition::HasOtherHost, vec![Guest(check)]), Guest(Command::DropKeptDisks)];
    [keep, move_plan::leave_other_host(), vec![Apply(Change::EndResize)]].concat()
}

fn revert(stay_stopped: bool) -> Vec<Step> {
    let restore = [Guest(Command::RestoreDisks), Apply(Change::SwapFlavors), Apply(Change::EndResize)];
    [vec![POWER_OFF], restore.into(), start_unless(stay_stopped)].concat()
}

pub fn revert_resize(server: &Server) -> Vec<Step> {
    let steps = match server.details.moving {
        Some(_) => move_plan::revert(server),
        None => {
            [vec![OnFailure(vec![ERROR]), shut_down(server)], revert(server.state().resized_while_stopped)]
                .concat()
        }
    };
    [steps, vec![Record(MigrationStatus::Reverted)]].concat()
}

/// The first job creates the image, so that the API can wait for it alone. `has_agent` says whether the guest can be
/// frozen for the snapshots of its volumes. A host does that by itself for a local disk.
pub fn snapshot(server: &Server, image: NewImage, has_agent: bool) -> Vec<Step> {
    let id = image.id.clone();
    let mut discard = vec![Conductor(Work::DeleteImage(id.clone()))];
    let fill = match server.details.root {
        Some(_) => vec![Guest(Command::Snapshot { image: id })],
        None => {
            discard.push(Conductor(Work::DeleteSnapshots(id.clone())));
            let take = Conductor(Work::SnapshotVolumes(id));
            if has_agent { while_frozen(server, take, &discard) } else { vec![take] }
        }
    };
    [vec![OnFailure(discard), Conductor(Work::CreateImage(image))], fill, vec![OnFailure(Vec::new())]]
        .concat()
}

pub(super) fn while_frozen(server: &Server, step: Step, rollback: &[Step]) -> Vec<Step> {
    let command = |command| match server.details.features().requires_quiesce {
        true => Guest(command),
        false => move_plan::best_effort(Guest(command)),
    };
    let rollback = [&[move_plan::best_effort(Guest(Command::Thaw))], rollback].concat();
    vec![OnFailure(rollback), command(Command::Freeze), step, command(Command::Thaw)]
}

pub fn shelve(server: &Server, image: NewImage) -> Vec<Step> {
    let offload = vec![OnFailure(vec![ERROR]), Guest(Command::Destroy), Apply(Change::Unplaced)];
    if server.details.root.is_none() {
        return [stop(server), offload].concat();
    }
    let id = image.id.clone();
    let discard = Conductor(Work::DeleteImage(id.clone()));
    let store = vec![
        OnFailure(vec![discard.clone()]),
        Conductor(Work::CreateImage(image)),
        shut_down(server),
        OnFailure(vec![Apply(Change::State(VmState::Stopped)), discard]),
        Guest(Command::Snapshot { image: id.clone() }),
        Conductor(Work::AdoptSnapshot(id)),
    ];
    [store, offload].concat()
}

pub fn unshelve(server: &Server) -> Vec<Step> {
    let rollback = OnFailure(vec![Guest(Command::Destroy), Apply(Change::Unplaced)]);
    // From here on the guest may have written to its disk, which a rollback would lose.
    let running = vec![OnFailure(Vec::new()), Apply(Change::State(VmState::Active))];
    // The host may have the remains of an earlier placement.
    let place = vec![rollback, Step::Schedule, Guest(Command::Destroy)];
    [place, power_on(server), running, vec![Conductor(Work::DeleteShelvedImage)]].concat()
}

pub fn rescue(server: &Server, image: BaseImage) -> Vec<Step> {
    let shut_down = shut_down_for(server, &image, vec![POWER_OFF, Apply(Change::Rescue(None)), ERROR]);
    [shut_down, vec![Apply(Change::Rescue(Some(image)))], power_on(server)].concat()
}

pub fn unrescue(server: &Server) -> Vec<Step> {
    reboot(server, false)
}

/// The host waits for each NIC's port, so deleted ports are forgotten first.
fn sync_devices() -> Vec<Step> {
    vec![Conductor(Work::RefreshPorts), Guest(Command::SyncDevices)]
}

fn unplug(id: &DeviceId) -> Vec<Step> {
    [vec![Apply(Change::Unplugged(id.clone(), true))], sync_devices()].concat()
}

/// Until the guest has let go of the device, a failure leaves it attached.
fn detach(id: &DeviceId, release: Work) -> Vec<Step> {
    let keep = OnFailure(vec![Apply(Change::Unplugged(id.clone(), false))]);
    let release = vec![OnFailure(Vec::new()), Conductor(release), Apply(Change::Removed(id.clone()))];
    [vec![keep], unplug(id), release].concat()
}

pub fn attach_volume(mapping: &VolumeMapping) -> Vec<Step> {
    let id = &mapping.id;
    let release = vec![Conductor(Work::DisconnectVolume(id.clone())), Apply(Change::Removed(id.clone()))];
    let undo_plug = vec![OnFailure([unplug(id), release.clone()].concat())];
    [vec![OnFailure(release)], connect(mapping), undo_plug, sync_devices(), vec![complete(mapping)]].concat()
}

pub fn detach_volume(mapping: &VolumeMapping) -> Vec<Step> {
    detach(&mapping.id, Work::DisconnectVolume(mapping.id.clone()))
}

pub fn attach_port(nic: &NicMapping) -> Vec<Step> {
    let release = vec![Conductor(Work::ReleasePort(nic.id.clone()))];
    let undo_plug = OnFailure([unplug(&nic.id), release.clone()].concat());
    [vec![OnFailure(release), Conductor(Work::BindPort(nic.id.clone())), undo_plug], sync_devices()].concat()
}

pub fn detach_port(nic: &NicMapping) -> Vec<Step> {
    detach(&nic.id, Work::ReleasePort(nic.id.clone()))
}
