//! Scheduled backups of a whole server. Each is an image of the root disk, whose `block_device_mapping` names a backup
//! of each volume.

use kodiak_service::clock::Timestamp;
use kodiak_service::schedule::Schedule;
use kodiak_service::{Error, Result};

use super::Metadata;
use super::guest::{Command, ImageId};
use super::move_plan::best_effort;
use super::plan::Step::{Conductor, Guest, OnFailure};
use super::plan::{NewImage, Step, Work, while_frozen};
use super::server::Server;

/// The key of the schedule in a server's metadata. Other tools use the plain name for values of their own.
pub const SCHEDULE: &str = "kodiak:backup_schedule";
/// The key in a volume's metadata that says where its backups go.
pub const CONTAINER: &str = "backup_container";
/// The `image_type` of a backup, and the metadata key under which its volume backups have the image's id.
pub const SERVER_BACKUP: &str = "server_backup";
/// An image property: `creating`, then [`COMPLETE`], and [`EXPIRED`] while the backup is being deleted.
pub const STATE: &str = "backup_state";
pub const COMPLETE: &str = "complete";
pub const EXPIRED: &str = "expired";

pub fn schedule(server: &Server) -> Option<Schedule> {
    server.details.metadata.get(SCHEDULE)?.parse().ok()
}

/// Refuses a schedule that cannot be followed. Older versions stored any value, so an unchanged one passes.
pub fn check_schedule(old: &Metadata, new: &Metadata) -> Result<()> {
    let has_changed = [SCHEDULE, CONTAINER].into_iter().any(|key| old.get(key) != new.get(key));
    let Some(schedule) = new.get(SCHEDULE).filter(|_| has_changed) else { return Ok(()) };
    if new.contains_key(CONTAINER) {
        return Err(Error::invalid(format!(
            "A server cannot have a {CONTAINER}. Set it on each of its volumes."
        )));
    }
    schedule.parse::<Schedule>().map(drop)
}

/// `has_agent` says whether the guest can be frozen, so that all its disks are from one moment.
pub fn plan(server: &Server, now: Timestamp, has_agent: bool) -> Vec<Step> {
    let (id, name) = (ImageId::random(), server.name.chars().take(200).collect::<String>());
    let properties = [("image_type".into(), SERVER_BACKUP.into()), (STATE.into(), "creating".into())].into();
    let image = NewImage { id: id.clone(), name: format!("{name} {}", &now.to_string()[..16]), properties };
    let tidy = |work: fn(ImageId) -> Work| best_effort(Conductor(work(id.clone())));
    let (has_volumes, has_root) = (!server.details.volumes.is_empty(), server.details.root.is_some());
    let mut discard = vec![tidy(Work::DeleteImage)];
    let mut copy = Vec::new();
    if has_volumes {
        discard.extend([tidy(Work::DeleteVolumeBackups), tidy(Work::DeleteSnapshots)]);
        let start = Conductor(Work::StartVolumeBackups(id.clone()));
        copy = if has_agent { while_frozen(server, start, &discard) } else { vec![start] };
    }
    if has_root {
        // This command ends the freeze once it has fixed the state of the root disk. `Thaw` then checks that it did.
        let thaw = copy.iter().position(|step| *step.job() == Guest(Command::Thaw));
        copy.insert(thaw.unwrap_or(copy.len()), Guest(Command::Snapshot { image: id.clone() }));
    }
    // After a schedule was shortened, expiring first frees the quota that this backup needs.
    let mut steps = vec![
        best_effort(Conductor(Work::ExpireBackups)),
        OnFailure(discard),
        Conductor(Work::CreateImage(image)),
    ];
    steps.extend(copy);
    let release = Vec::from_iter(has_volumes.then(|| tidy(Work::DeleteSnapshots)));
    steps.extend([Conductor(Work::CompleteBackup(id.clone())), OnFailure(release.clone())]);
    [steps, release, vec![best_effort(Conductor(Work::ExpireBackups))]].concat()
}
