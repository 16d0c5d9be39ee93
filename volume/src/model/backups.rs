//! Backups. Each is a whole volume: what several have in common is stored once.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, record, words};

words! {
    /// What a backup is doing.
    pub enum BackupStatus {
        /// It is being written.
        Creating = "creating",
        /// It can be restored.
        Available = "available",
        /// It is being written to a volume.
        Restoring = "restoring",
        /// It is being taken away.
        Deleting = "deleting",
        /// It could not be made.
        Error = "error",
        /// It could not be taken away.
        ErrorDeleting = "error_deleting",
    }
}

record! {
    /// A backup.
    #[derive(Clone, Debug)]
    pub struct Backup in "volume_backups" {
        /// The id.
        pub id: String,
        /// The project that requested it; empty if the token was scoped to the system.
        pub project_id: String,
        /// Who made it.
        pub user_id: String,
        /// The volume that it was made of, which may be gone.
        pub volume_id: String,
        /// The snapshot that it was made of.
        pub snapshot_id: Option<String>,
        /// Whether it was asked for as what has changed since the one before. It is no less whole for that.
        pub incremental: bool,
        /// Its name.
        pub name: Option<String>,
        /// What it is for.
        pub description: Option<String>,
        /// In GiB.
        pub size: i64,
        /// What it is doing.
        pub status: BackupStatus,
        /// Where it was made.
        pub availability_zone: String,
        /// The back end that made it.
        pub host: String,
        /// What its maker wanted the container to be called.
        pub container: String,
        /// Its bytes in the object store.
        pub manifest: Option<String>,
        /// What opens its bytes, sealed; none: they lie there as they are.
        pub sealed_key: Option<String>,
        /// What its chunks are sealed with beside that: a key of its project, sealed itself.
        pub seal: Option<String>,
        /// What the volume was like: [`Original`](super::Original).
        pub source: Attributes,
        /// Why it could not be made.
        pub fail_reason: Option<String>,
        /// What its owner keeps with it.
        pub metadata: Attributes,
        /// The job that will end its state of transition.
        pub job: Option<String>,
        /// When its volume was as it is.
        pub data_timestamp: Timestamp,
        /// Since when it is there.
        pub created_at: Timestamp,
        /// When it last changed.
        pub updated_at: Option<Timestamp>,
    }
}

impl Backup {
    /// Its manifest, if it can be restored now. Several restores may read it at once.
    pub fn restorable_manifest(&self) -> Result<String> {
        let is_complete = matches!(self.status, BackupStatus::Available | BackupStatus::Restoring);
        let refusal = || format!("Invalid backup: Backup status must be available. It is {}.", self.status);
        self.manifest.clone().filter(|_| is_complete).ok_or_else(|| Error::invalid(refusal()))
    }
}
