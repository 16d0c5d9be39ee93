//! Keeps a spare copy of each large snapshot's chunk map, so that a revert takes the same time for any size.
//!
//! A revert gives the spare to the volume, and the next pass creates another. Without a spare, it copies the map itself.
//! A spare is a row of `volume_objects` that is named after the snapshot's manifest, whose data never changes.

use std::collections::{HashMap, HashSet};

use kodiak_service::chunks;
use kodiak_service::db::{Connection, execute, row, rows};
use kodiak_service::{Result, values};

use super::{Disk, ObjectDriver};

/// A map with fewer entries, 256 MiB of data, is copied within milliseconds.
const LEAST_ENTRIES: i64 = if cfg!(test) { 4 } else { 1024 };

fn key(manifest: &str) -> String {
    format!("spare:{manifest}")
}

/// Deletes the spare of a manifest, if it has one.
pub(super) async fn release(db: &mut Connection, manifest: &str) -> Result<()> {
    let sql = "DELETE FROM volume_objects WHERE disk = $1 RETURNING manifest";
    for spare in rows(db, sql, values![key(manifest)]).await? {
        chunks::release(db, &spare.get::<String>("manifest")?).await?;
    }
    Ok(())
}

impl ObjectDriver {
    /// Replaces `to` with the spare of `from` in one transaction. Returns false if there is none.
    pub(super) async fn take_spare(&self, from: &Disk, to: &Disk, size: u64) -> Result<bool> {
        let mut open = self.open.lock().await;
        let mut db = self.db.write().await?;
        let Some(source) = self.manifest(&mut db, from).await? else { return Ok(false) };
        let sql = "SELECT id, size FROM volume_objects JOIN manifests ON id = manifest WHERE disk = $1";
        let Some(spare) = row(&mut db, sql, values![key(&source)]).await? else { return Ok(false) };

        let size = size.max(spare.get::<i64>("size")?.cast_unsigned());
        let id: String = spare.get("id")?;
        chunks::resize(&mut db, &id, size).await?;
        self.release(&mut db, to, Some(&id)).await?;
        let sql = "UPDATE volume_objects SET disk = $1 WHERE disk = $2";
        execute(&mut db, sql, values![self.key(to), key(&source)]).await?;
        db.commit().await?;
        open.remove(to);
        Ok(true)
    }

    /// Creates the missing spares of these snapshots. One that fails holds up no other.
    pub(super) async fn create_spares(&self, snapshots: &[Disk]) -> Result<()> {
        let sql = "SELECT disk, manifest FROM volume_objects";
        let mut manifests = HashMap::<String, String>::new();
        let found = rows(&mut *self.db.read().await?, sql, values![]).await?;
        for entry in found {
            manifests.insert(entry.get("disk")?, entry.get("manifest")?);
        }

        // An older release deletes a snapshot without its spare.
        let in_use: HashSet<&str> = manifests.values().map(String::as_str).collect();
        for name in manifests.keys() {
            if let Some(source) = name.strip_prefix("spare:").filter(|it| !in_use.contains(it)) {
                let mut db = self.db.write().await?;
                release(&mut db, source).await?;
                db.commit().await?;
            }
        }

        let mut small = self.small_manifests.lock().await;
        small.retain(|manifest| in_use.contains(manifest.as_str()));
        let mut result = Ok(());
        for snapshot in snapshots {
            let Some(manifest) = manifests.get(&self.key(snapshot)) else { continue };
            if small.contains(manifest) || manifests.contains_key(&key(manifest)) {
                continue;
            }
            if self.is_large(manifest).await? {
                result = result.and(self.create_spare(snapshot, manifest).await);
            } else {
                small.insert(manifest.clone());
            }
        }
        result
    }

    async fn is_large(&self, manifest: &str) -> Result<bool> {
        let sql = "SELECT position FROM manifest_chunks WHERE manifest = $1 LIMIT 1 OFFSET $2";
        Ok(row(&mut *self.db.read().await?, sql, values![manifest, LEAST_ENTRIES - 1]).await?.is_some())
    }

    /// A copy that is not kept expires.
    async fn create_spare(&self, snapshot: &Disk, manifest: &str) -> Result<()> {
        let copy = self.chunks.copy(manifest).await?;
        let mut db = self.db.write().await?;
        let sql = "INSERT INTO volume_objects (disk, manifest) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        if self.manifest(&mut db, snapshot).await?.as_deref() == Some(manifest)
            && execute(&mut db, sql, values![key(manifest), copy.id]).await? > 0
        {
            copy.keep(&mut db).await?;
        }
        Ok(db.commit().await?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kodiak_service::chunks::{ChunkSettings, Chunks};
    use kodiak_service::testing::{MemoryObjects, on_each_database};

    use super::*;
    use crate::drivers::Driver;
    use crate::store::MIGRATIONS;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn a_revert_takes_the_spare_and_no_spare_outlives_its_snapshot() {
        on_each_database(async |db| {
            db.migrate("volume", MIGRATIONS).await.unwrap();
            let objects = Arc::new(MemoryObjects::default());
            let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects).await.unwrap();
            let logs = tempfile::tempdir().unwrap();
            let driver = ObjectDriver::new("o", 100 * MIB, logs.path(), (db.clone(), chunks));
            let volume = Disk::Volume("v".into());
            let snapshots = [Disk::Snapshot("a".into()), Disk::Snapshot("b".into())];
            let spares = async || {
                let sql = "SELECT disk FROM volume_objects WHERE disk LIKE 'spare:%'";
                rows(&mut db.read().await.unwrap(), sql, values![]).await.unwrap().len()
            };
            let fill = async |byte: u8| {
                let disk = driver.open(&volume).await.unwrap();
                disk.write(0, vec![byte; disk.size() as usize].into()).await.unwrap();
                disk.flush().await.unwrap();
            };
            driver.create(&volume, MIB).await.unwrap();
            for (snapshot, byte) in snapshots.iter().zip(1..) {
                fill(byte).await;
                driver.copy(&volume, snapshot, MIB).await.unwrap();
            }
            driver.create_spares(&snapshots).await.unwrap();
            assert_eq!(spares().await, 2);

            for way in ["with the spare", "without it"] {
                driver.copy(&snapshots[0], &volume, 2 * MIB).await.unwrap();
                let edge = driver.open(&volume).await.unwrap().read(MIB - 1..MIB + 1).await.unwrap();
                assert_eq!(edge.concat(), [1, 0], "{way}");
                assert_eq!(spares().await, 1, "{way}");
                fill(9).await;
            }

            driver.delete(&snapshots[1]).await.unwrap();
            assert_eq!(spares().await, 0);
            driver.create_spares(&snapshots).await.unwrap();
            assert_eq!(spares().await, 1);

            let mut older_release = db.write().await.unwrap();
            let sql = "DELETE FROM volume_objects WHERE disk = 'o/snapshot-a'";
            execute(&mut older_release, sql, values![]).await.unwrap();
            older_release.commit().await.unwrap();
            driver.create_spares(&[]).await.unwrap();
            assert_eq!(spares().await, 0);
        })
        .await;
    }
}
