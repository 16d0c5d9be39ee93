//! Backups: a volume's bytes on their way into the object store, and back.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::{self, Writer, Written};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Write, execute, rows};
use kodiak_service::nbd::Device;
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::parts::{READ_AHEAD, between, widened, write};
use super::write_out::write_out;
use super::{Backend, Step, settle, tell, whole};
use crate::drivers::{Disk, Kept};
use crate::model::{Backup, BackupStatus, Reason, SnapshotStatus, VolumeStatus};

/// Bytes that are read at once of what is not cut into chunks.
const PIECE: u64 = 1 << 20;
/// Wherever there may be bytes.
pub const ALL: Range<u64> = 0..u64::MAX;

/// Where a backup's bytes are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The store elsewhere; none: the cloud's own.
    pub store: Option<String>,
    /// What they are sealed with there, sealed itself.
    pub seal: Option<String>,
}

/// Makes a backup of a volume or of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MakeBackup {
    /// Its row is there already.
    pub backup: String,
    /// What it is made of.
    pub of: Disk,
    /// Whether somebody uses the volume meanwhile: then it is made of a copy, which goes afterwards.
    pub used: bool,
    /// Of the volume, GiB.
    pub size: i64,
    /// Whether its bytes are encrypted where they lie.
    #[serde(default)]
    pub encrypted: bool,
    /// Where they go.
    #[serde(default)]
    pub place: Place,
    /// What another backup with the same bytes, in the same place, has as its mark too; none: that cannot be said.
    #[serde(default)]
    pub mark: Option<String>,
    /// The bytes of such a one. Nothing was copied then.
    #[serde(default)]
    pub same: Option<String>,
    /// Whether it is made of a copy that is kept for the next one.
    #[serde(default)]
    pub keeps: bool,
    /// The bytes of the volume's last backup there: most of them will be the same.
    #[serde(default)]
    pub last: Option<String>,
    /// Its bytes in the store.
    pub written: Option<Written>,
    /// The request that asked for it.
    pub request: String,
}

/// What is done one after the other.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum BackupStep {
    /// Looks whether there is a backup with the same bytes. If not, it copies what is used; and where copies are kept, always.
    Freeze,
    /// Writes the bytes into the store, or has them there twice.
    Store,
    /// Takes the copy away, or keeps it for the next backup.
    Thaw,
}

impl Backend {
    async fn write_to(&self, place: &Place) -> Result<Writer> {
        self.chunks.write_to(place.store.as_deref(), self.seal(place.seal.as_deref())?).await
    }

    /// Lets go of copies that were kept for the next backup, and whose backup or volume is gone; of all once a tenth of the room is
    /// left, since they save nothing but time.
    pub async fn forget_copies(&self, db: &Database) -> Result<()> {
        let Some(kept) = self.driver.kept() else { return Ok(()) };
        // Looked at first: a copy comes later than the backup that it belongs to.
        let (copies, room) = (kept.all().await?, self.driver.room().await?);
        if copies.is_empty() {
            return Ok(());
        }
        let sql = "SELECT manifest FROM volume_backups WHERE manifest IS NOT NULL
                   AND volume_id IN (SELECT id FROM volumes WHERE host = $1)";
        let found = rows(&mut *db.read().await?, sql, values![self.pool()]).await?;
        let backups: HashSet<String> =
            found.iter().map(|row| row.get("manifest")).collect::<std::result::Result<_, _>>()?;
        for (volume, words) in copies {
            let backup = words.split(' ').next().unwrap_or_default();
            if room.free < room.total / 10 || !backups.contains(backup) {
                kept.forget(&volume).await?;
            }
        }
        Ok(())
    }
}

impl MakeBackup {
    /// Of a volume or a snapshot, and whether somebody uses that.
    pub fn new(backup: &Backup, (of, used): (Disk, bool), place: Place, request: &str) -> MakeBackup {
        MakeBackup {
            backup: backup.id.clone(),
            of,
            used,
            size: backup.size,
            encrypted: backup.sealed_key.is_some(),
            place,
            mark: None,
            same: None,
            keeps: false,
            last: None,
            written: None,
            request: request.to_owned(),
        }
    }

    /// The copy of what is used.
    fn copy(&self) -> Disk {
        Disk::Snapshot(format!("backup-{}", self.backup))
    }

    /// Its mark, if it is made of what is there now.
    async fn look(&self, backend: &Backend) -> Result<Option<String>> {
        let state = backend.driver.mark(&self.of).await?;
        Ok(state.map(|state| format!("{state} {}", self.wanted())))
    }

    /// What another backup must have in common with this one to share its chunks, beside the bytes.
    fn wanted(&self) -> String {
        json!([whole(self.size, self.encrypted), self.place]).to_string()
    }

    /// Copies of volumes that are kept from one backup to the next, and the volume, if this is of one.
    fn kept<'a>(&'a self, backend: &'a Backend) -> Option<(&'a dyn Kept, &'a str)> {
        match &self.of {
            Disk::Volume(volume) => Some((backend.driver.kept()?, volume)),
            Disk::Snapshot(_) => None,
        }
    }

    /// Whether it is made of a copy: of what is used, or where that costs nothing and says the next time what has changed.
    fn is_of_copy(&self) -> bool {
        self.used || self.keeps
    }

    /// Makes the copy, if there is one, while nobody writes to the volume.
    async fn freeze(&mut self, backend: &Backend) -> Result<()> {
        self.keeps = self.kept(backend).is_some();
        if !self.is_of_copy() {
            return Ok(());
        }
        match backend.copy(&self.of, &self.copy(), self.size).await {
            // There may be no room even for what costs nothing. The volume itself will do.
            Err(error) if !self.used => {
                tracing::warn!(%error, backup = self.backup, "snapshot failed; backing up without one");
                self.keeps = false;
                return backend.driver.delete(&self.copy()).await;
            }
            copied => copied?,
        }
        // What was written since the last look is in it or not.
        if self.look(backend).await? != self.mark {
            (self.mark, self.same) = (None, None);
        }
        Ok(())
    }

    /// The bytes of the backup that has the same ones, or those of the disk.
    async fn store(&mut self, backend: &Backend) -> Result<Written> {
        if let Some(same) = self.same.take() {
            match backend.chunks.copy(&same).await {
                // That backup has been deleted since.
                Err(Error::NotFound { .. }) => self.freeze(backend).await?,
                copied => return copied,
            }
        }
        if let Some(written) = self.store_changes(backend).await? {
            return Ok(written);
        }
        let disk = if self.is_of_copy() { self.copy() } else { self.of.clone() };
        let (from, to) =
            ((&disk, &*self.data(backend).await), (whole(self.size, self.encrypted), &self.place));
        match store(backend, from, to, self.last.as_deref()).await {
            // The last backup has been deleted since.
            Err(Error::NotFound { .. }) if self.last.is_some() => store(backend, from, to, None).await,
            stored => stored,
        }
    }

    /// Where there may be something else than zeros.
    async fn data(&self, backend: &Backend) -> Vec<Range<u64>> {
        let data = match self.kept(backend).filter(|_| self.keeps) {
            Some((kept, _)) => kept.data(&self.copy()).await,
            None => Ok(None),
        };
        let data = data.unwrap_or_else(|error| {
            tracing::warn!(%error, backup = self.backup, "failed to list allocated extents of volume");
            None
        });
        data.unwrap_or_else(|| vec![ALL])
    }

    /// Writes what has changed since the last backup, and shares the rest with that, if it is known what that is.
    async fn store_changes(&self, backend: &Backend) -> Result<Option<Written>> {
        let kept = self.kept(backend).filter(|_| self.keeps);
        let Some((kept, volume)) = kept else { return Ok(None) };
        let changes = kept.changes(volume, &self.copy()).await.unwrap_or_else(|error| {
            tracing::warn!(%error, volume, "failed to list changes since the last backup");
            None
        });
        let Some((words, changed)) = changes else { return Ok(None) };
        let Some((before, _)) = words.split_once(' ').filter(|(_, had)| *had == self.wanted()) else {
            return Ok(None);
        };
        let (size, piece) = (whole(self.size, self.encrypted), backend.chunks.size() as u64);
        let changed = widened(changed, (size, piece));
        let place = (self.place.store.as_deref(), backend.seal(self.place.seal.as_deref())?);
        let writer = backend.chunks.write_with((before, &between(&changed, size)), place).await?;
        let Some(writer) = writer else { return Ok(None) };
        let disk = backend.driver.open(&self.copy()).await?;
        write((writer, None), (disk, changed), (size, piece)).await.map(Some)
    }

    /// Takes the copy away, or keeps it for the next backup.
    async fn thaw(&self, backend: &Backend) -> Result<()> {
        let kept = self.kept(backend).filter(|_| self.keeps);
        if let (Some((kept, volume)), Some(written)) = (kept, &self.written) {
            let words = format!("{} {}", written.id, self.wanted());
            match kept.keep(&self.copy(), (volume, &words)).await {
                Ok(()) => return Ok(()),
                // The next backup takes longer.
                Err(error) => tracing::warn!(%error, volume, "failed to keep snapshot for the next backup"),
            }
        }
        if self.is_of_copy() { backend.driver.delete(&self.copy()).await } else { Ok(()) }
    }
}

impl Task for MakeBackup {
    const NAME: &'static str = "backup.make";
    const STEPS: &'static [BackupStep] = &[BackupStep::Freeze, BackupStep::Store, BackupStep::Thaw];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = BackupStep;
    type Service = Backend;

    async fn act(&mut self, step: BackupStep, backend: &Backend) -> Result<()> {
        match step {
            BackupStep::Freeze => {
                self.mark = self.look(backend).await?;
                self.same = match &self.mark {
                    Some(mark) => backend.chunks.find(mark).await?,
                    None => None,
                };
                // The copy that is kept has to be of a backup that lasts: of the newest.
                let is_wanted = self.same.is_none() || self.kept(backend).is_some();
                if is_wanted { self.freeze(backend).await } else { Ok(()) }
            }
            BackupStep::Store => {
                self.written = Some(self.store(backend).await?);
                Ok(())
            }
            BackupStep::Thaw => self.thaw(backend).await,
        }
    }

    /// What nobody keeps in the store goes there by itself.
    async fn undo(&mut self, step: BackupStep, backend: &Backend) -> Result<()> {
        match (step, self.kept(backend)) {
            // It may be there without this saying so.
            (BackupStep::Freeze, kept) if self.used || kept.is_some() => {
                backend.driver.delete(&self.copy()).await
            }
            // It may be that of this backup by now.
            (BackupStep::Thaw, Some((kept, volume))) => kept.forget(volume).await,
            _ => Ok(()),
        }
    }

    async fn record(&self, event: Event<'_, BackupStep>, db: &mut Write) -> Result<()> {
        let (status, reason, manifest) = match (event, &self.written) {
            // From now on it lasts, whatever becomes of the copy.
            (Event::Acted(BackupStep::Store), Some(written)) => {
                if let Some(mark) = &self.mark {
                    chunks::mark(db, &written.id, mark).await?;
                }
                return keep(db, &self.backup, written).await;
            }
            (Event::Undone(BackupStep::Store), Some(written)) => {
                return chunks::release(db, &written.id).await;
            }
            (Event::Acted(_) | Event::Undone(_), _) => return Ok(()),
            (Event::Done, Some(written)) => (BackupStatus::Available, None, Some(written.id.clone())),
            (Event::Done, None) => return Err(Error::internal("the backup finished without a manifest")),
            (Event::Failed(reason), _) => (BackupStatus::Error, Some(reason.to_owned()), None),
        };
        let sql = "UPDATE volume_backups SET status = $1, fail_reason = $2, manifest = $3, job = NULL, updated_at = $4
            WHERE id = $5";
        execute(db, sql, values![status, reason, manifest, Timestamp::now(), self.backup]).await?;
        match &self.of {
            Disk::Volume(volume) => {
                let before = if self.used { VolumeStatus::InUse } else { VolumeStatus::Available };
                settle(db, volume, (VolumeStatus::BackingUp, before)).await?;
            }
            Disk::Snapshot(snapshot) => {
                let sql = "UPDATE volume_snapshots SET status = $1 WHERE id = $2 AND status = $3";
                let values = values![SnapshotStatus::Available, snapshot, SnapshotStatus::BackingUp];
                execute(db, sql, values).await?;
            }
        }
        if status == BackupStatus::Error {
            tell::<Backup>(db, Reason::Backup, (&self.backup, &self.request, event.lacked_room())).await?;
        }
        Ok(())
    }
}

/// Gives a backup its bytes. One that was deleted meanwhile leaves them to nobody.
async fn keep(db: &mut Write, backup: &str, written: &Written) -> Result<()> {
    let sql = "UPDATE volume_backups SET manifest = $1 WHERE id = $2";
    if execute(db, sql, values![written.id, backup]).await? == 0 {
        return Ok(());
    }
    written.keep(db).await
}

/// Puts a disk into the store, unless its bytes are there: piece by piece and without its holes. It has nothing but zeros outside
/// of some ranges.
pub async fn store(
    backend: &Backend,
    (disk, data): (&Disk, &[Range<u64>]),
    (size, place): (u64, &Place),
    last: Option<&str>,
) -> Result<Written> {
    if *place == Place::default()
        && let Some(written) = backend.driver.keep_in_store(disk).await?
    {
        return Ok(written);
    }
    let (disk, mut writer) = (backend.driver.open(disk).await?, backend.write_to(place).await?);
    let expected = match last {
        Some(last) => writer.expect(last).await?,
        None => None,
    };
    write((writer, expected), (disk, data.to_vec()), (size, backend.chunks.size() as u64)).await
}

/// So many bytes of a disk, piece by piece.
pub fn pieces(disk: Arc<dyn Device>, size: u64) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
    let ranges = (0..size.div_ceil(PIECE)).map(move |piece| piece * PIECE..size.min((piece + 1) * PIECE));
    let read = move |range: Range<u64>| {
        let disk = disk.clone();
        async move {
            let length = usize::try_from(range.end - range.start).map_err(Error::internal)?;
            let read = disk.read(range.start.min(disk.size())..range.end.min(disk.size())).await?;
            Ok(match <[Bytes; 1]>::try_from(read) {
                Ok([whole]) if whole.len() == length => whole,
                Ok([some]) => padded(&[some], length),
                Err(pieces) => padded(&pieces, length),
            })
        }
    };
    stream::iter(ranges).map(read).buffered(READ_AHEAD)
}

/// Pieces as one, with zeros behind them.
fn padded(pieces: &[Bytes], length: usize) -> Bytes {
    let mut bytes = pieces.concat();
    // Without optimisation, `resize` writes one byte at a time.
    bytes.extend_from_slice(&vec![0; length.saturating_sub(bytes.len())]);
    bytes.truncate(length);
    bytes.into()
}

/// Makes a disk with bytes from the store, in place of what is there. They may be sealed.
pub async fn fill(
    backend: &Backend,
    disk: &Disk,
    (size, manifest, seal): (u64, &str, Option<&str>),
) -> Result<()> {
    let reader = backend.chunks.read(manifest).await?.with_key(backend.seal(seal)?);
    backend.driver.delete(disk).await?;
    backend.driver.create(disk, size).await?;
    let written = write_out(reader.read(0..reader.size()), (&*backend.driver.open(disk).await?, true)).await;
    if written.is_err() {
        // What has come so far takes no room from others.
        backend.driver.delete(disk).await?;
        backend.driver.create(disk, size).await?;
    }
    written
}

/// Makes a backup of the bytes of another one, as an imported record says. They are read, and stored no second time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyBackup {
    /// Its row is there already.
    pub backup: String,
    /// Whose bytes.
    pub manifest: String,
    /// Where they are.
    #[serde(default)]
    pub place: Place,
    /// What says there which they are, if this cloud may not know them.
    #[serde(default)]
    pub inventory: Option<String>,
    /// Its own.
    pub written: Option<Written>,
}

impl Task for CopyBackup {
    const NAME: &'static str = "backup.copy";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        let (key, mut writer) =
            (backend.seal(self.place.seal.as_deref())?, backend.write_to(&self.place).await?);
        let mut pieces = match &self.inventory {
            Some(name) => backend.chunks.read_written((self.place.store.as_deref(), name), key).await?,
            None => {
                let reader = backend.chunks.read(&self.manifest).await?.with_key(key);
                reader.read(0..reader.size())
            }
        };
        while let Some(piece) = pieces.try_next().await? {
            writer.push(piece).await?;
        }
        self.written = Some(writer.finish().await?);
        Ok(())
    }

    /// What nobody keeps in the store goes there by itself.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let (status, reason) = match (event, &self.written) {
            (Event::Acted(_) | Event::Undone(_), _) => return Ok(()),
            (Event::Done, Some(written)) => {
                keep(db, &self.backup, written).await?;
                (BackupStatus::Available, None)
            }
            (Event::Done, None) => return Err(Error::internal("the backup finished without a manifest")),
            (Event::Failed(reason), _) => (BackupStatus::Error, Some(reason.to_owned())),
        };
        let sql = "UPDATE volume_backups SET status = $1, fail_reason = $2, job = NULL WHERE id = $3";
        execute(db, sql, values![status, reason, self.backup]).await?;
        Ok(())
    }
}
