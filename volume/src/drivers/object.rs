//! Volumes in the object store: they outlive the machine, and snapshots, backups and copies cost nothing.
//!
//! The bytes are chunks there, and a disk is a manifest that names them. Copies name the same ones, and whoever writes to
//! a disk gives it new ones. What a client has flushed is in the store, with as many replicas as its policy says; what it has
//! only written is in a log of this machine's for a few seconds, in case this process dies before the client does. Where the
//! store has a single replica, what was flushed may be in the log too, for a minute: `control-plane/blocks/src/chunks/editor.rs`.

mod spares;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use kodiak_service::chunks::{self, Chunks, Editor, Written};
use kodiak_service::db::{Connection, Database, execute, row};
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result, values};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{Disk, Driver, Room};

/// Bytes of a chunk: it is stored anew when a part of it has changed, and a disk of a GiB has four thousand.
const CHUNK: u64 = 256 << 10;
const SETTLED_AT_ONCE: usize = 8;
/// For all disks together. It leaves time to respond before `settle_disks` gives up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(200);

/// Disks whose bytes are in the object store.
pub struct ObjectDriver {
    /// Of the disks in the database: several back ends may be of this kind.
    name: String,
    db: Database,
    chunks: Chunks,
    /// The storage policy of new disks.
    policy: OnceLock<u16>,
    /// Bytes that may be kept there.
    capacity: u64,
    /// Folder of the logs.
    logs: PathBuf,
    /// Those that are in use: a disk is opened once.
    open: Mutex<HashMap<Disk, Weak<Editor>>>,
    /// The manifests of snapshots that need no spare.
    small_manifests: Mutex<HashSet<String>>,
}

impl ObjectDriver {
    /// A back end of this name, in the store that has the backups. `logs`: a folder that nobody else may enter.
    pub fn new(name: &str, capacity: u64, logs: &Path, (db, chunks): (Database, Chunks)) -> ObjectDriver {
        let (name, logs) = (name.to_owned(), logs.to_owned());
        ObjectDriver {
            name,
            db,
            chunks,
            policy: OnceLock::new(),
            capacity,
            logs,
            open: Mutex::default(),
            small_manifests: Mutex::default(),
        }
    }

    fn key(&self, disk: &Disk) -> String {
        format!("{}/{disk}", self.name)
    }

    async fn manifest(&self, db: &mut Connection, disk: &Disk) -> Result<Option<String>> {
        let sql = "SELECT manifest FROM volume_objects WHERE disk = $1";
        row(db, sql, values![self.key(disk)]).await?.map(|row| Ok(row.get("manifest")?)).transpose()
    }

    async fn editor(&self, disk: &Disk) -> Result<Arc<Editor>> {
        let mut open = self.open.lock().await;
        open.retain(|_, editor| editor.strong_count() > 0);
        if let Some(editor) = open.get(disk).and_then(Weak::upgrade) {
            return Ok(editor);
        }
        let manifest = self.manifest(&mut *self.db.read().await?, disk).await?;
        let gone = || Error::Conflict("The volume data is missing.".into());
        let editor = self.chunks.edit_with_log(&manifest.ok_or_else(gone)?, &self.logs).await?;
        let editor = Arc::new(editor);
        open.insert(disk.clone(), Arc::downgrade(&editor));
        Ok(editor)
    }

    async fn release(&self, db: &mut Connection, disk: &Disk, successor: Option<&str>) -> Result<()> {
        if let Some(old) = self.manifest(db, disk).await? {
            if let Some(successor) = successor {
                self.chunks.record_successor(db, &old, successor).await?;
            }
            spares::release(db, &old).await?;
            chunks::release(db, &old).await?;
            execute(db, "DELETE FROM volume_objects WHERE disk = $1", values![self.key(disk)]).await?;
            // Afterwards nobody would know its name.
            self.chunks.discard_log(&old, &self.logs).await?;
        }
        Ok(())
    }

    /// Gives a disk other bytes, and lets go of those that it had: in one transaction.
    async fn replace(&self, disk: &Disk, written: Option<&Written>) -> Result<()> {
        let mut open = self.open.lock().await;
        let mut db = self.db.write().await?;
        self.release(&mut db, disk, written.map(|it| it.id.as_str())).await?;
        if let Some(written) = written {
            let sql = "INSERT INTO volume_objects (disk, manifest) VALUES ($1, $2)";
            execute(&mut db, sql, values![self.key(disk), written.id]).await?;
            written.keep(&mut db).await?;
        }
        db.commit().await?;
        open.remove(disk);
        Ok(())
    }
}

#[async_trait]
impl Driver for ObjectDriver {
    fn shared_location(&self) -> Option<String> {
        Some(format!("object:{}", self.name))
    }

    fn set_policy(&self, policy: u16) {
        self.policy.get_or_init(|| policy);
    }

    fn policy(&self) -> Option<u16> {
        self.policy.get().copied()
    }

    async fn settle_open(&self) -> Vec<String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let open = self.open.lock().await.clone();
        let settling = stream::iter(open).map(|(disk, editor)| async move {
            let editor = editor.upgrade().filter(|_| Instant::now() < deadline)?;
            // In a task, so that the timeout does not interrupt a commit.
            match timeout_at(deadline, tokio::spawn(async move { editor.settle().await })).await {
                Ok(Ok(Ok(()))) => Some(self.key(&disk)),
                result => {
                    tracing::warn!(?result, %disk, "failed to fold a volume for a checkpoint");
                    None
                }
            }
        });
        let settled: Vec<_> = settling.buffer_unordered(SETTLED_AT_ONCE).collect().await;
        settled.into_iter().flatten().collect()
    }

    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        if self.manifest(&mut *self.db.read().await?, disk).await?.is_some() {
            return Ok(());
        }
        self.replace(disk, Some(&self.chunks.in_policy(self.policy()).blank(size, CHUNK).await?)).await
    }

    fn copies_aside(&self) -> bool {
        true
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        if matches!(from, Disk::Snapshot(_)) && self.take_spare(from, to, size).await? {
            return Ok(());
        }
        let copied = self.editor(from).await?.snapshot().await?;
        self.replace(to, Some(&Written { size: size.max(copied.size), ..copied })).await
    }

    async fn prepare_copies(&self, snapshots: &[Disk]) -> Result<()> {
        self.create_spares(snapshots).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        let mut open = self.open.lock().await;
        let mut db = self.db.write().await?;
        let manifest = self.manifest(&mut db, disk).await?;
        let manifest = manifest.ok_or_else(|| Error::Conflict("The volume data is missing.".into()))?;
        chunks::resize(&mut db, &manifest, size).await?;
        db.commit().await?;
        // Who uses it goes on with the length that it had; the next one sees the new one.
        if open.get(disk).is_some_and(|editor| editor.strong_count() == 0) {
            open.remove(disk);
        }
        Ok(())
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.replace(disk, None).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        Ok(self.editor(disk).await?)
    }

    async fn path(&self, _: &Disk) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    async fn keep_in_store(&self, disk: &Disk) -> Result<Option<Written>> {
        let editor = self.editor(disk).await?;
        // A backup that shared these chunks would stay on the volume's devices.
        if editor.has_own_policy() {
            return Ok(None);
        }
        editor.copy().await.map(Some)
    }

    async fn derive(&self, disk: &Disk, parent: &str, size: u64) -> Result<bool> {
        let mut db = self.db.write().await?;
        let Some(child) = Chunks::derive(&mut db, parent, (size, CHUNK)).await? else { return Ok(false) };
        db.commit().await?;
        self.replace(disk, Some(&child)).await.map(|()| true)
    }

    async fn share(&self, disk: &Disk, mark: &str, length: u64) -> Result<()> {
        let Written { id, size } = self.editor(disk).await?.copy().await?;
        let (parent, mut db) = (Written { id, size: length }, self.db.write().await?);
        parent.keep(&mut db).await?;
        chunks::mark(&mut db, &parent.id, mark).await?;
        // From now on only its children keep it.
        chunks::release(&mut db, &parent.id).await?;
        let Some(child) = Chunks::derive(&mut db, &parent.id, (size, CHUNK)).await? else { return Ok(()) };
        db.commit().await?;
        self.replace(disk, Some(&child)).await
    }

    async fn room(&self) -> Result<Room> {
        let free = self.capacity.saturating_sub(self.chunks.in_policy(self.policy()).stored().await?);
        Ok(Room { total: self.capacity, free })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kodiak_service::chunks::ChunkSettings;
    use kodiak_service::testing::{MemoryObjects, on_each_database};

    use super::*;
    use crate::store::MIGRATIONS;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn copies_share_their_bytes_and_are_independent() {
        on_each_database(async |db| {
            db.migrate("volume", MIGRATIONS).await.unwrap();
            let objects = Arc::new(MemoryObjects::default());
            let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects.clone()).await.unwrap();
            let logs = tempfile::tempdir().unwrap();
            let driver = ObjectDriver::new("o", 100 * MIB, logs.path(), (db, chunks.clone()));
            let disk = |name: &str| Disk::Volume(name.into());
            driver.create(&disk("a"), 3 * MIB).await.unwrap();
            let begins = async |name: &str| {
                let read = driver.open(&disk(name)).await.unwrap().read(MIB..MIB + 4).await.unwrap().concat();
                String::from_utf8(read).unwrap()
            };
            let opened = driver.open(&disk("a")).await.unwrap();
            opened.write(MIB, Bytes::from_static(b"once")).await.unwrap();
            // Again: what is there stays as it is, and so does who uses it.
            driver.create(&disk("a"), 3 * MIB).await.unwrap();
            assert_eq!(begins("a").await, "once");
            driver.copy(&disk("a"), &disk("b"), 5 * MIB).await.unwrap();
            assert_eq!(objects.names().len(), 1);
            let kept = driver.keep_in_store(&disk("a")).await.unwrap().unwrap();
            assert_eq!((kept.size, objects.names().len()), (3 * MIB, 1));
            opened.write(MIB, Bytes::from_static(b"more")).await.unwrap();
            opened.flush().await.unwrap();
            assert_eq!((begins("a").await, begins("b").await), ("more".into(), "once".into()));
            assert_eq!(driver.open(&disk("b")).await.unwrap().size(), 5 * MIB);
            drop(opened);
            driver.resize(&disk("a"), 4 * MIB).await.unwrap();
            assert_eq!(driver.open(&disk("a")).await.unwrap().size(), 4 * MIB);
            assert!(driver.room().await.unwrap().free < 100 * MIB);
            for name in ["a", "b"] {
                driver.delete(&disk(name)).await.unwrap();
            }
            super::super::contract::holds(&driver, false).await;
        })
        .await;
    }
}
