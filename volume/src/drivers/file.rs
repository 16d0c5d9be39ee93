//! Volumes as files: raw, with holes where nothing was written. Runs anywhere.
//!
//! A snapshot is a file of its own, so deleting anything touches nothing else. On XFS and btrfs it is there at once and
//! shares its blocks with the volume; elsewhere what was written is copied.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::clock::Timestamp;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};

use super::copy::{Wanted, copy};
use super::kept::{KeptFiles, beside, remove};
use super::{Disk, Driver, FileDevice, Kept, Room, marks};
use crate::model::GIB;

/// What is not finished yet. Left behind by a process that was killed, it is removed at the next start.
const PART: &str = "part";
/// How names of disks end.
const RAW: &str = "raw";

/// A folder with a file for each disk.
pub struct FileDriver {
    folder: Arc<Path>,
    kept: Option<KeptFiles>,
}

/// That of a disk.
pub(super) fn file_of(folder: &Path, disk: &Disk) -> PathBuf {
    folder.join(format!("{disk}.{RAW}"))
}

impl FileDriver {
    /// Opens the folder, which no other process may use. It is made if it is not there.
    pub fn open(folder: &Path) -> io::Result<FileDriver> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == PART) {
                fs::remove_file(path)?;
            }
        }
        let folder = folder.canonicalize()?.into();
        Ok(FileDriver { kept: KeptFiles::open(&folder)?, folder })
    }

    fn file(&self, disk: &Disk) -> PathBuf {
        file_of(&self.folder, disk)
    }

    /// A file that somebody else has put there.
    fn found(&self, name: &str) -> Result<PathBuf> {
        let plain = !name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\0']);
        let file = self.folder.join(format!("{}.{RAW}", name.strip_suffix(".raw").unwrap_or(name)));
        if plain { Ok(file) } else { Err(Error::invalid(format!("Invalid disk name {name:?}."))) }
    }

    /// Does something that waits for disks on a thread for that. Whoever stops waiting ends it.
    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path, &Wanted) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let folder = self.folder.clone();
        let (wanted, waiting) = Wanted::new();
        let done = tokio::task::spawn_blocking(move || work(&folder, &wanted)).await;
        drop(waiting);
        done.map_err(Error::internal)?.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::Conflict("The volume data is missing.".into()),
            _ => Error::of_disk(error),
        })
    }
}

/// Makes a file under another name, and gives it its own once all of it is on stable storage.
fn replace(
    (folder, file): (&Path, &Path),
    wanted: &Wanted,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let part = folder.join(format!("{}.{PART}", uuid::Uuid::new_v4()));
    let filled = (|| {
        let new = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&part)?;
        fill(&new)?;
        new.sync_all()?;
        wanted.show(|| fs::rename(&part, file))
    })();
    if filled.is_err() {
        // What remains goes at the next start.
        let _ = fs::remove_file(&part);
    }
    filled?;
    File::open(folder)?.sync_all()
}

#[async_trait]
impl Driver for FileDriver {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        let file = self.file(disk);
        let create = move |folder: &Path, wanted: &Wanted| {
            if file.try_exists()? {
                return File::open(folder)?.sync_all();
            }
            replace((folder, &file), wanted, |new| new.set_len(size))
        };
        self.work(create).await
    }

    fn copies_aside(&self) -> bool {
        true
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        let (from, to) = (self.file(from), self.file(to));
        let copy = move |folder: &Path, wanted: &Wanted| {
            let from = File::open(from)?;
            replace((folder, &to), wanted, |new| {
                copy(&from, new, wanted)?;
                if new.metadata()?.len() < size { new.set_len(size) } else { Ok(()) }
            })
        };
        self.work(copy).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        let file = self.file(disk);
        let resize = move |_: &Path, _: &Wanted| {
            let file = OpenOptions::new().write(true).open(file)?;
            file.set_len(size)?;
            file.sync_all()
        };
        self.work(resize).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        let file = self.file(disk);
        let delete = move |folder: &Path, _: &Wanted| {
            remove(&file)?;
            remove(&beside(&file))?;
            File::open(folder)?.sync_all()
        };
        self.work(delete).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        Ok(Arc::new(FileDevice::open(&self.file(disk)).await?))
    }

    async fn mark(&self, disk: &Disk) -> Result<Option<String>> {
        let file = self.file(disk);
        self.work(move |_, _| marks::mark(&File::open(file)?, Timestamp::now())).await
    }

    fn kept(&self) -> Option<&dyn Kept> {
        self.kept.as_ref().map(|kept| kept as &dyn Kept)
    }

    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        Ok(Some(self.file(disk)))
    }

    async fn disks(&self) -> Result<Vec<(String, u64)>> {
        let list = |folder: &Path, _: &Wanted| {
            let mut found = Vec::new();
            for entry in fs::read_dir(folder)? {
                let entry = entry?;
                let (path, about) = (entry.path(), entry.metadata()?);
                let is_disk = about.is_file() && path.extension().is_some_and(|extension| extension == RAW);
                let name = path.file_stem().and_then(|name| name.to_str()).filter(|_| is_disk);
                found.extend(name.map(|name| (name.to_owned(), about.len())));
            }
            Ok(found)
        };
        self.work(list).await
    }

    async fn adopt(&self, name: &str, disk: &Disk) -> Result<u64> {
        let (from, to) = (self.found(name)?, self.file(disk));
        let adopt = move |folder: &Path, _: &Wanted| {
            if !to.try_exists()? {
                // A link would lead out of the folder.
                if !fs::symlink_metadata(&from)?.is_file() {
                    return Err(io::ErrorKind::NotFound.into());
                }
                fs::rename(&from, &to)?;
                File::open(folder)?.sync_all()?;
            }
            let file = OpenOptions::new().write(true).open(&to)?;
            file.set_len(file.metadata()?.len().max(1).next_multiple_of(GIB))?;
            file.sync_all()?;
            Ok(file.metadata()?.len())
        };
        self.work(adopt).await
    }

    async fn part_with(&self, disk: &Disk, name: &str) -> Result<()> {
        // With such a name there was nothing to adopt.
        let Ok(to) = self.found(name) else { return Ok(()) };
        let from = self.file(disk);
        let part = move |folder: &Path, _: &Wanted| {
            if from.try_exists()? && !to.try_exists()? {
                fs::rename(from, to)?;
            }
            File::open(folder)?.sync_all()
        };
        self.work(part).await
    }

    async fn room(&self) -> Result<Room> {
        self.work(|folder, _| {
            let room = rustix::fs::statvfs(folder)?;
            Ok(Room { total: room.f_blocks * room.f_frsize, free: room.f_bavail * room.f_frsize })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn disk(name: &str) -> Disk {
        Disk::Volume(name.into())
    }

    #[tokio::test]
    async fn copies_are_whole_and_keep_their_holes() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("x.part"), "left behind").unwrap();
        let driver = FileDriver::open(folder.path()).unwrap();
        driver.create(&disk("a"), 1 << 30).await.unwrap();
        let file = OpenOptions::new().write(true).open(driver.file(&disk("a"))).unwrap();
        file.write_all_at(b"first", 5).unwrap();
        file.write_all_at(b"last", (1 << 30) - 4).unwrap();
        // Again: what is there stays as it is.
        driver.create(&disk("a"), 1 << 30).await.unwrap();
        driver.copy(&disk("a"), &disk("b"), 2 << 30).await.unwrap();
        file.write_all_at(b"later", 5).unwrap();
        driver.delete(&disk("a")).await.unwrap();
        driver.delete(&disk("a")).await.unwrap();
        let copy = File::open(driver.file(&disk("b"))).unwrap();
        let read = |at, length| {
            let mut bytes = vec![0; length];
            copy.read_exact_at(&mut bytes, at).unwrap();
            String::from_utf8(bytes).unwrap()
        };
        assert_eq!((read(5, 5), read((1 << 30) - 4, 5)), ("first".into(), "last\0".into()));
        let about = copy.metadata().unwrap();
        assert_eq!(about.len(), 2 << 30);
        assert!(about.blocks() * 512 < MIB, "{} blocks", about.blocks());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        assert!(driver.copy(&disk("a"), &disk("c"), MIB).await.is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn a_disk_that_cannot_be_examined_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let driver = FileDriver::open(folder.path()).unwrap();
        // `stat` fails on a link to itself, and with another error than "not found".
        let file = driver.file(&disk("a"));
        std::os::unix::fs::symlink(&file, &file).unwrap();
        fs::write(folder.path().join("found.raw"), "found").unwrap();
        assert!(driver.create(&disk("a"), MIB).await.is_err());
        assert!(driver.adopt("found", &disk("a")).await.is_err());
        assert!(file.is_symlink());
    }

    /// `tests/volume/gluster` runs this where writes wait in a cache, which makes it a race.
    #[tokio::test]
    async fn an_unflushed_write_is_not_taken_for_a_hole() {
        let folder = tempfile::tempdir().unwrap();
        let driver = FileDriver::open(folder.path()).unwrap();
        driver.create(&disk("a"), 16 * MIB).await.unwrap();
        let device = driver.open(&disk("a")).await.unwrap();
        for round in 1..=250 {
            let at = u64::from(round) << 16;
            device.write(at, vec![round; 5].into()).await.unwrap();
            if round % 25 == 0 {
                driver.copy(&disk("a"), &disk("b"), 16 * MIB).await.unwrap();
                let copy = driver.open(&disk("b")).await.unwrap();
                assert_eq!(copy.read(at..at + 5).await.unwrap().concat(), [round; 5]);
            }
            assert!(device.next_data(at - 4096).await.unwrap() <= at, "round {round}");
        }
    }

    #[tokio::test]
    async fn it_is_a_driver() {
        let folder = tempfile::tempdir().unwrap();
        super::super::contract::holds(&FileDriver::open(folder.path()).unwrap(), true).await;
    }

    #[tokio::test]
    #[ignore = "needs a folder on XFS, $KODIAK_TEST_XFS: make guest"]
    async fn snapshots_share_what_is_not_written_anew() {
        let folder = std::env::var("KODIAK_TEST_XFS").unwrap();
        let driver = FileDriver::open(Path::new(&folder)).unwrap();
        let used = async || {
            let room = driver.room().await.unwrap();
            room.total - room.free
        };
        let write = async |byte: u8, length: u64| {
            let device = driver.open(&disk("a")).await.unwrap();
            device.write(0, vec![byte; usize::try_from(length).unwrap()].into()).await.unwrap();
            device.flush().await.unwrap();
        };
        driver.create(&disk("a"), 64 * MIB).await.unwrap();
        write(7, 64 * MIB).await;
        let before = used().await;
        let snapshot = Disk::Snapshot("s".into());
        driver.copy(&disk("a"), &snapshot, 64 * MIB).await.unwrap();
        assert!(used().await < before + MIB, "a copy of its own: {before} bytes became {}", used().await);
        write(8, 8 * MIB).await;
        let own = used().await - before;
        assert!((8 * MIB..10 * MIB).contains(&own), "{own} bytes for 8 MiB that differ");
        assert_eq!(driver.open(&snapshot).await.unwrap().read(0..1).await.unwrap().concat(), [7]);
    }

    #[test]
    fn what_nobody_waits_for_is_not_shown() {
        let folder = tempfile::tempdir().unwrap();
        let (wanted, waiting) = Wanted::new();
        drop(waiting);
        let file = folder.path().join("a");
        assert!(replace((folder.path(), &file), &wanted, |new| new.set_len(1)).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
