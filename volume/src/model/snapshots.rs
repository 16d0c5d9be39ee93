//! Snapshots.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::{record, words};

words! {
    /// What a snapshot is doing.
    pub enum SnapshotStatus {
        /// Its bytes are being kept.
        Creating = "creating",
        /// It can be used.
        Available = "available",
        /// A backup of it is being made.
        BackingUp = "backing-up",
        /// Its volume is being made like it.
        Restoring = "restoring",
        /// It is being taken away.
        Deleting = "deleting",
        /// It could not be made.
        Error = "error",
        /// It could not be taken away.
        ErrorDeleting = "error_deleting",
        /// It is gone.
        Deleted = "deleted",
        /// It is being taken out of Cinder's hands.
        Unmanaging = "unmanaging",
    }
}

record! {
    /// A volume as it was.
    #[derive(Clone, Debug)]
    pub struct Snapshot in "volume_snapshots" {
        /// The id.
        pub id: String,
        /// Whose it is.
        pub project_id: String,
        /// Who made it.
        pub user_id: String,
        /// The volume.
        pub volume_id: String,
        /// Its name.
        pub name: Option<String>,
        /// What it is for.
        pub description: Option<String>,
        /// In GiB, as the volume was then.
        pub size: i64,
        /// What it is doing.
        pub status: SnapshotStatus,
        /// How far it is, as who makes it has said.
        pub progress: Option<String>,
        /// Where its bytes are.
        pub host: String,
        /// The snapshot of a group that it is a part of.
        pub group_snapshot_id: Option<String>,
        /// What its owner keeps with it.
        pub metadata: Attributes,
        /// What opens its bytes, sealed; none: they lie there as they are.
        pub sealed_key: Option<String>,
        /// The volume's attributes at that time, as an [`Original`](super::Original). Empty in older snapshots.
        pub source: Attributes,
        /// The job that will end its state of transition.
        pub job: Option<String>,
        /// Since when it is there.
        pub created_at: Timestamp,
        /// When it last changed.
        pub updated_at: Option<Timestamp>,
    }
}
