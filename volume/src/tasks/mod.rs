//! What takes longer than a request: done by the workers of the back end that has the bytes, and finished or undone
//! whatever dies. Each task makes or takes away any number of things, so that a group is one task too.

mod backups;
mod connections;
mod events;
mod fence;
mod found;
mod images;
#[cfg(test)]
mod late_tests;
mod logs;
mod move_attached;
mod moves;
mod parts;
mod rekey;
mod renew_export;
mod restores;
mod scratch;
mod settle;
mod snapshots;
#[cfg(test)]
mod tests;
mod volumes;
mod write_out;

use std::path::PathBuf;
use std::sync::Arc;

use kodiak_service::chunks::{self, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Record, Write, execute};
use kodiak_service::log::Log;
use kodiak_service::nbd::{Client, Device};
use kodiak_service::queue::{Queue, Worker};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result, values};
use tokio::net::UnixStream;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::clients::Glance;
use crate::drivers::{Disk, Driver, Exports, Lent, Opened, luks};
use crate::model::{GIB, GroupSnapshot, GroupStatus, Owned, Reason, VolumeStatus};
use moves::{CarryVolume, carriers};
use rekey::leftover;

pub use backups::{CopyBackup, MakeBackup, Place};
pub use connections::{Connect, Disconnect};
pub use events::{AnnounceExtension, AnnounceReimage, EVENTS};
pub use fence::Fence;
pub use found::{AdoptDisk, AdoptSnapshot, FindDisks};
pub use images::{Picture, ReimageVolume, UploadImage, converted};
pub use logs::SetLog;
pub use move_attached::MoveAttached;
pub use moves::MoveVolume;
pub use rekey::RekeyVolume;
use renew_export::RenewExport;
pub use restores::{RestoreBackup, begin_restore, end_uncounted_restores};
pub use settle::{detached_with_logs, open_detached, settle_disks};
pub use snapshots::{DeleteSnapshots, MakeSnapshots, NewSnapshot};
pub use volumes::{DeleteVolumes, ExtendVolume, MakeVolumes, NewVolume, Origin, RevertVolume};

/// A back end, and what the tasks of its topic work with.
pub struct Backend {
    /// `HOST@BACKEND`.
    pub host: String,
    /// Keeps the bytes.
    pub driver: Box<dyn Driver>,
    /// Serves them.
    pub exports: Arc<Exports>,
    /// Has the attachments, which decide who may connect.
    pub db: Database,
    /// Keeps backups.
    pub chunks: Chunks,
    /// Has images, if there is one.
    pub images: Option<Arc<Glance>>,
    /// By which other back ends are asked for volumes.
    pub queue: Queue,
    /// Opens the keys of encrypted volumes.
    pub vault: Option<Arc<Vault>>,
    /// What this process logs.
    pub log: Log,
}

/// What the keys of volumes are sealed for.
pub const KEY: &str = "volume key";
/// … and those of projects, with which chunks of backups are sealed.
pub const SEAL: &str = "backup key";

impl Backend {
    /// The name in the configuration.
    pub fn name(&self) -> &str {
        self.host.split_once('@').map_or("", |(_, name)| name)
    }

    /// Its one pool, which is called as it is.
    pub fn pool(&self) -> String {
        format!("{}#{}", self.host, self.name())
    }

    /// Does the tasks of its topics until `stop` changes.
    pub async fn work(self: Arc<Backend>, stop: watch::Receiver<bool>) {
        let (topic, queue) = (crate::model::topic(&self.host), self.queue.clone());
        let carrier = Worker::new(&queue, &carriers(&self.host), self.clone(), stop.clone());
        let carrier = carrier.does::<CarryVolume>().at_once(AT_ONCE).run();
        let settler = Worker::new(&queue, &settle::settle_topic(&self.host), self.clone(), stop.clone());
        let settler = settler.does::<settle::SettleDisks>().at_once(AT_ONCE).run();
        let worker = Worker::new(&queue, &topic, self, stop);
        let worker = worker.does::<MakeVolumes>().does::<DeleteVolumes>().does::<ExtendVolume>();
        let worker = worker.does::<RevertVolume>().does::<MakeSnapshots>().does::<DeleteSnapshots>();
        let worker = worker.does::<MakeBackup>().does::<RestoreBackup>().does::<CopyBackup>();
        let worker = worker.does::<UploadImage>().does::<Connect>().does::<Disconnect>().does::<MoveVolume>();
        let worker =
            worker.does::<AdoptDisk>().does::<FindDisks>().does::<RekeyVolume>().does::<MoveAttached>();
        let worker = worker.does::<AdoptSnapshot>().does::<ReimageVolume>().does::<SetLog>().does::<Fence>();
        tokio::join!(worker.does::<RenewExport>().at_once(AT_ONCE).run(), carrier, settler);
    }

    /// Copies a disk while nobody writes to it.
    async fn copy(&self, from: &Disk, to: &Disk, size: i64) -> Result<()> {
        if self.driver.shared_location().is_some() {
            // Folds the backlog while the clients still run.
            self.driver.open(from).await?.settle().await?;
        }
        let _still = match from {
            Disk::Volume(id) => Some(self.exports.pause(id).await?),
            Disk::Snapshot(_) => None,
        };
        self.driver.copy(from, to, bytes(size)).await
    }

    /// Serves a volume, which is encrypted if it has a key; where.
    pub async fn export(&self, volume: &str, key: Option<&str>) -> Result<PathBuf> {
        self.ensure_not_migrating(volume).await?;
        let disk = Disk::Volume(volume.to_owned());
        match (self.driver.path(&disk).await?, self.key(key)?) {
            (Some(path), None) => self.exports.start(volume, &Opened::file(&path)).await,
            (Some(path), Some(key)) => self.exports.start(volume, &luks::file(&path, &key).await?).await,
            (None, _) => {
                let open = async {
                    // Opening it would fence the node that serves it now.
                    if !self.moved_away(&[volume]).await?.is_empty() {
                        return Err(Error::Conflict(format!(
                            "Volume {volume} has moved to another node. Try again."
                        )));
                    }
                    self.open(&disk, key).await
                };
                self.exports.serve(volume, open).await
            }
        }
    }

    /// Serves a used volume anew that has become longer than its server says, once nobody is connected to that: NBD has no words by
    /// which those who are could be told.
    pub async fn lengthen(&self, volume: &str, (size, key): (i64, Option<&str>)) -> Result<()> {
        if self.exports.is_used(volume) {
            return Ok(());
        }
        self.restart_if_shorter(volume, (size, key)).await
    }

    /// Restarts an export that has less than `size` GiB. Its clients are disconnected.
    async fn restart_if_shorter(&self, volume: &str, (size, key): (i64, Option<&str>)) -> Result<()> {
        let socket = UnixStream::connect(self.exports.socket(volume)).await.map_err(Error::internal)?;
        if Client::open(socket.into_split(), volume).await?.size() >= bytes(size) {
            return Ok(());
        }
        self.exports.stop(volume).await?;
        self.export(volume, key).await.map(drop)
    }

    fn key(&self, sealed: Option<&str>) -> Result<Option<luks::Key>> {
        let Some(sealed) = sealed else { return Ok(None) };
        let key = self.unseal(KEY, sealed)?;
        let text = std::str::from_utf8(&key).map_err(Error::internal)?;
        Ok(Some(text.to_owned().into()))
    }

    /// What seals the chunks of a backup.
    fn seal(&self, sealed: Option<&str>) -> Result<Option<chunks::Key>> {
        let Some(sealed) = sealed else { return Ok(None) };
        let mut key = Zeroizing::new([0; 32]);
        hex::decode_to_slice(self.unseal(SEAL, sealed)?, &mut *key).map_err(Error::internal)?;
        Ok(Some(chunks::Key::new(&key)))
    }

    fn unseal(&self, purpose: &str, sealed: &str) -> Result<Zeroizing<Vec<u8>>> {
        let vault = self
            .vault
            .as_ref()
            .ok_or_else(|| Error::internal(format!("cannot decrypt the {purpose} without [identity]")))?;
        vault.unseal(purpose, sealed)
    }

    /// Makes a disk that is encrypted if there is a key. Only one without holds zeros. Nobody uses it yet.
    async fn create(&self, disk: &Disk, (size, key): (u64, Option<&str>)) -> Result<()> {
        let Some(key) = self.key(key)? else { return self.driver.create(disk, size).await };
        self.driver.create(disk, size + luks::HEADER).await?;
        luks::lock(&*self.driver.open(disk).await?, (self.exports.folder(), &key)).await
    }

    /// The bytes that are seen of a disk.
    async fn open(&self, disk: &Disk, key: Option<&str>) -> Result<Arc<dyn Device>> {
        match self.key(key)? {
            Some(key) => luks::open(&*self.driver, disk, (&self.exports, &key)).await,
            None => self.driver.open(disk).await,
        }
    }

    /// What another program of this machine opens to get at them.
    async fn lend(&self, disk: &Disk, key: Option<&str>) -> Result<Lent> {
        match self.driver.path(disk).await? {
            Some(path) if key.is_none() => Ok(Lent::File(path)),
            _ => self.exports.lend(self.open(disk, key).await?),
        }
    }
}

/// The one step of each task: what it changes outside of the database can be done again as a whole.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Changes disks, or who is served.
    Work,
}

/// Tasks of a back end at once: what they wait for is one disk.
const AT_ONCE: usize = 8;
/// The deadline of a task that may write a whole disk.
const LONGEST: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

/// Of a size in GiB.
fn bytes(size: i64) -> u64 {
    u64::try_from(size).unwrap_or(0).saturating_mul(GIB)
}

/// Of a size in GiB, as a disk has them where it lies.
fn whole(size: i64, encrypted: bool) -> u64 {
    bytes(size) + if encrypted { luks::HEADER } else { 0 }
}

/// Ends a volume's state of transition, unless somebody has taken it out of that already; whether it did.
async fn settle(db: &mut Write, volume: &str, (from, to): (VolumeStatus, VolumeStatus)) -> Result<bool> {
    let sql = "UPDATE volumes SET status = $1, job = NULL, updated_at = $2 WHERE id = $3 AND status = $4";
    Ok(execute(db, sql, values![to, Timestamp::now(), volume, from]).await? > 0)
}

/// The status of a group, or of a snapshot of one.
async fn settle_group<G: Record>(db: &mut Write, group: Option<&str>, status: GroupStatus) -> Result<()> {
    let Some(group) = group else { return Ok(()) };
    let sql = format!("UPDATE {} SET status = $1 WHERE id = $2", G::TABLE);
    execute(db, kodiak_service::db::AssertSqlSafe(sql), values![status, group]).await?;
    Ok(())
}

/// Tells the owner of a thing that something failed which they were promised; and if that was why, that there is no room.
async fn tell<T: Owned>(
    db: &mut Write,
    reason: Reason,
    (thing, request, full): (&str, &str, bool),
) -> Result<()> {
    let Some(found) = T::get(db, thing).await? else { return Ok(()) };
    let mut message = reason.message(found.project(), thing, request);
    if full {
        message.user_message += " No space left in storage.";
    }
    message.insert(db).await
}

/// Forgets the snapshot of a group when it has no parts any more.
async fn forget_group_snapshot(db: &mut Write, id: Option<&str>) -> Result<()> {
    if let Some(id) = id {
        GroupSnapshot::delete(db, id).await?;
    }
    Ok(())
}
