//! The evidence that a restore or revert has done a volume no damage.
//!
//! A failure always sets an error status, because a client would take `available` for success. With this mark, the
//! volume's owner may clear that status. The request sets the mark, and the job removes it before its first write.
//!
//! The mark is a copy of `updated_at`, so any other change to the volume voids it, even one by an older release.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Select, execute, row};
use kodiak_service::{Result, values};

use crate::model::{Service, Volume, VolumeStatus};

pub async fn is_marked(db: &mut Connection, volume: &str) -> Result<bool> {
    let sql = "SELECT id FROM volumes WHERE id = $1 AND undamaged_at = updated_at";
    Ok(row(db, sql, values![volume]).await?.is_some())
}

pub async fn mark(db: &mut Connection, volume: &str) -> Result<()> {
    let sql = "UPDATE volumes SET updated_at = $2, undamaged_at = $2 WHERE id = $1";
    execute(db, sql, values![volume, Timestamp::now()]).await?;
    Ok(())
}

/// Removes the mark, and returns whether the volume had it.
pub async fn unmark(database: &Database, volume: &str) -> Result<bool> {
    let mut db = database.write().await?;
    let was_marked = is_marked(&mut db, volume).await?;
    execute(&mut db, "UPDATE volumes SET undamaged_at = NULL WHERE id = $1", values![volume]).await?;
    db.commit().await?;
    Ok(was_marked)
}

fn has_failed(volume: &Volume) -> bool {
    matches!(volume.status, VolumeStatus::Error | VolumeStatus::ErrorRestoring)
}

/// Whether the volume is in an error status that its owner may clear.
pub async fn has_harmless_error(db: &mut Connection, volume: &Volume) -> Result<bool> {
    Ok(has_failed(volume) && is_marked(db, &volume.id).await?)
}

/// Whether a volume that is about to be overwritten gets the mark.
pub async fn qualifies(db: &mut Connection, volume: &Volume) -> Result<bool> {
    let services = Select::<Service>::new().all(db).await?;
    // A backend of release 0.3.0 would write without removing it.
    let is_upgraded = services
        .iter()
        .any(|it| Some(it.pool()) == volume.host && it.capabilities.contains_key(Service::SURVIVES));
    Ok(is_upgraded && (!has_failed(volume) || is_marked(db, &volume.id).await?))
}
