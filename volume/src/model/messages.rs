//! What users are told of work that failed after its request was answered.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::record;

use super::new_id;

/// How long a message is kept.
const KEPT: Duration = Duration::from_secs(30 * 24 * 3600);

record! {
    /// A message.
    #[derive(Clone, Debug)]
    pub struct Message in "volume_messages" {
        /// The id.
        pub id: String,
        /// Whom it is for.
        pub project_id: String,
        /// For programs.
        pub event_id: String,
        /// For people.
        pub user_message: String,
        /// What it is about, as `VOLUME`.
        pub resource_type: String,
        /// Its id.
        pub resource_id: String,
        /// The request that it comes of.
        pub request_id: String,
        /// Since when it is there.
        pub created_at: Timestamp,
        /// Until when.
        pub expires_at: Timestamp,
    }
}

/// What failed. The numbers in the ids of messages are Cinder's: an action and a detail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// No back end has room for a volume, or is as its type says.
    NoPlace,
    /// A volume could not be made.
    Create,
    /// A volume could not be extended.
    Extend,
    /// A volume could not go to another back end.
    Move,
    /// A disk could not become a volume.
    Adopt,
    /// A volume could not be given the bytes of an image.
    Reimage,
    /// An image could not be made of a volume.
    Upload,
    /// A snapshot could not be made.
    Snapshot,
    /// A snapshot could not be deleted.
    SnapshotDelete,
    /// A backup could not be made.
    Backup,
    /// A backup could not be written to a volume.
    Restore,
    /// A volume could not return to a snapshot.
    Revert,
    /// What is said of a backup in its container is not as it should be.
    Record,
    /// A volume's schedule creates no backups.
    Schedule,
}

impl Reason {
    /// What it is about, the numbers of the action and of the detail, and words.
    fn parts(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Reason::NoPlace => (
                "VOLUME",
                "001_003",
                "schedule allocate volume:Could not find any available weighted backend.",
            ),
            Reason::Create => (
                "VOLUME",
                "008_012",
                "create volume from backend storage:Driver failed to create the volume.",
            ),
            Reason::Extend => ("VOLUME", "007_010", "extend volume:Volume Driver failed to extend volume."),
            Reason::Move => ("VOLUME", "016_001", "migrate volume:An unknown error occurred."),
            Reason::Adopt => ("VOLUME", "017_001", "manage volume:An unknown error occurred."),
            Reason::Reimage => ("VOLUME", "016_001", "reimage volume:An unknown error occurred."),
            Reason::Revert => ("VOLUME", "016_001", "revert volume:Failed to copy the snapshot."),
            Reason::Upload => {
                ("VOLUME", "003_004", "copy volume to image:Failed to upload volume to image at backend.")
            }
            Reason::Snapshot => ("VOLUME_SNAPSHOT", "009_013", "create snapshot:Snapshot failed to create."),
            Reason::Backup => {
                ("VOLUME_BACKUP", "013_020", "create backup:Backup driver failed to create backup.")
            }
            Reason::Restore => {
                ("VOLUME_BACKUP", "015_026", "restore backup:Backup driver failed to restore backup.")
            }
            Reason::Record => (
                "VOLUME_BACKUP",
                "013_001",
                "keep record of backup:Failed to write or delete the backup record in its container.",
            ),
            Reason::Schedule => ("VOLUME", "013_001", "scheduled backup:An unknown error occurred."),
            Reason::SnapshotDelete => {
                ("VOLUME_SNAPSHOT", "010_016", "delete snapshot:Snapshot failed to delete.")
            }
        }
    }

    /// The `event_id` of its messages.
    pub fn event_id(self) -> String {
        let (kind, numbers, _) = self.parts();
        format!("VOLUME_{kind}_{numbers}")
    }

    /// The message for a project about one of its things.
    pub fn message(self, project: &str, thing: &str, request: &str) -> Message {
        let (kind, _, words) = self.parts();
        let now = Timestamp::now();
        Message {
            id: new_id(),
            project_id: project.into(),
            event_id: self.event_id(),
            user_message: words.into(),
            resource_type: kind.into(),
            resource_id: thing.into(),
            request_id: request.into(),
            created_at: now,
            expires_at: now.after(KEPT),
        }
    }
}
