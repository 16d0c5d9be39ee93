//! What it is all about, free of HTTP and of the database's language.

mod attachments;
mod backups;
mod groups;
mod image_properties;
mod logs;
mod messages;
mod original;
mod protection;
mod schedules;
mod services;
mod snapshots;
mod types;
mod volumes;

use kodiak_service::db::Record;

pub use attachments::{AttachStatus, Attachment, Transfer, wants_private_socket};
pub use backups::{Backup, BackupStatus};
pub use groups::{Group, GroupSnapshot, GroupStatus, GroupType};
pub use image_properties::{inherited_min_ram, inherited_properties};
pub use logs::LogLevel;
pub use messages::{Message, Reason};
pub use original::{Original, RESTORED_PREFIX};
pub use protection::{StoreRank, Survives};
pub use schedules::{
    COMMON_SCHEDULE, CONTAINER, CONTAINER_OF_TYPE, Made, SCHEDULE, SCHEDULE_OF_TYPE, SCHEDULED,
    SERVER_BACKUP, Schedule, check_schedule, has_schedule, is_scheduled, schedule_of,
};
pub use services::{Capabilities, Service, ServiceKind};
pub use snapshots::{Snapshot, SnapshotStatus};
pub use types::{QosSpecs, VolumeType, is_yes};
pub use volumes::{Volume, VolumeStatus, topic};

/// Bytes of a gibibyte, in which sizes are counted.
pub const GIB: u64 = 1 << 30;

/// What belongs to a project. Others do not learn that it exists.
pub trait Owned: Record + Clone {
    /// What messages call it.
    const KIND: &'static str;

    /// Whose it is.
    fn project(&self) -> &str;
}

macro_rules! owned {
    ($($kind:ty: $name:literal,)*) => {
        $(impl Owned for $kind {
            const KIND: &'static str = $name;

            fn project(&self) -> &str {
                &self.project_id
            }
        })*
    };
}

owned! {
    Volume: "volume",
    Snapshot: "snapshot",
    Attachment: "attachment",
    Transfer: "transfer",
    Message: "message",
    Backup: "backup",
    Group: "group",
    GroupSnapshot: "group snapshot",
}

macro_rules! shown {
    ($($words:ty),*) => {
        $(impl std::fmt::Display for $words {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.word())
            }
        })*
    };
}

shown! { BackupStatus, VolumeStatus, SnapshotStatus, AttachStatus, GroupStatus, ServiceKind }

/// By which a key is known that nobody sees. Copies of an encrypted volume have the same key as that.
pub fn key_id(sealed: Option<&str>) -> Option<String> {
    let hash = blake3::hash(sealed?.as_bytes());
    let (id, _) = hash.as_bytes().split_first_chunk()?;
    Some(uuid::Builder::from_random_bytes(*id).into_uuid().to_string())
}

/// A new id.
pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}
