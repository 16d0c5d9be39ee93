//! Resources of the volume service that compute has to delete later. See `conductor::leftovers`.

use kodiak_service::db::{Connection, Database, Record, Select};
use kodiak_service::{Result, record};

use crate::model::guest::{ImageId, ServerId, VolumeId};

record! {
    /// A volume snapshot that belongs to the snapshot of a server.
    pub struct SnapshotPart in "compute_snapshot_parts" {
        pub id: String,
        pub image_id: ImageId,
        pub volume_id: VolumeId,
        pub server_id: ServerId,
        pub project_id: String,
        pub user_id: String,
    }
}

record! {
    /// A deleted server's volume whose own deletion waits for its snapshots.
    pub struct DeferredVolume in "compute_deferred_volumes" {
        pub id: VolumeId,
        pub project_id: String,
        pub user_id: String,
        /// The volume's `updated_at` when the server was deleted.
        pub last_change: Option<String>,
    }
}

pub async fn all<R: Record>(db: &mut Connection) -> Result<Vec<R>> {
    Ok(Select::new().all(db).await?)
}

pub async fn has_parts(db: &mut Connection, volume: &VolumeId) -> Result<bool> {
    Ok(Select::<SnapshotPart>::new().equal("volume_id", &**volume).first(db).await?.is_some())
}

/// Adds or replaces the row with this id.
pub async fn remember<R: Record>(database: &Database, id: &str, row: &R) -> Result<()> {
    let mut db = database.write().await?;
    R::delete(&mut db, id).await?;
    row.insert(&mut db).await?;
    Ok(db.commit().await?)
}

pub async fn forget<R: Record>(database: &Database, id: &str) -> Result<()> {
    let mut db = database.write().await?;
    R::delete(&mut db, id).await?;
    Ok(db.commit().await?)
}
