//! The metadata and extra specs that schedule a volume's backups.

use kodiak_service::Result;
use kodiak_service::body::Attributes;
pub use kodiak_service::schedule::{Made, Schedule};

/// The name in a volume's metadata whose value is its schedule.
pub const SCHEDULE: &str = "backup_schedule";
/// … and in a type's extra specs, for its volumes that have none. Names with a scope ask nothing of back ends.
pub const SCHEDULE_OF_TYPE: &str = "backup:schedule";
/// The names of where such backups go: a store elsewhere.
pub const CONTAINER: &str = "backup_container";
/// … in a type's extra specs.
pub const CONTAINER_OF_TYPE: &str = "backup:container";
/// The name in the metadata of a backup that was made by one. Without it a backup is kept until somebody deletes it.
pub const SCHEDULED: &str = "scheduled";
/// The key that servers use too. Releases up to 0.3.0 ignored it on volumes, so [`SCHEDULE`] takes precedence.
pub const COMMON_SCHEDULE: &str = "kodiak:backup_schedule";
/// The metadata key that makes a backup a part of a server's backup, with which it expires.
pub const SERVER_BACKUP: &str = "server_backup";

/// Refuses metadata, or extra specs, with a schedule that says nothing.
pub fn check_schedule(things: &Attributes) -> Result<()> {
    let mut schedules = [SCHEDULE, COMMON_SCHEDULE, SCHEDULE_OF_TYPE]
        .into_iter()
        .filter_map(|name| things.get(name)?.as_str());
    schedules.try_for_each(|schedule| schedule.parse::<Schedule>().map(drop))
}

/// The schedule in a volume's metadata.
pub fn schedule_of(metadata: &Attributes) -> Option<&str> {
    metadata.get(SCHEDULE).or(metadata.get(COMMON_SCHEDULE))?.as_str()
}

/// Whether a volume's metadata has a schedule that creates and deletes backups.
pub fn has_schedule(metadata: &Attributes) -> bool {
    schedule_of(metadata).is_some_and(|schedule| schedule != "none")
}

/// Whether a backup's metadata puts it under its volume's schedule.
pub fn is_scheduled(metadata: &Attributes) -> bool {
    metadata.get(SCHEDULED).is_some_and(|mark| mark == "true")
}
