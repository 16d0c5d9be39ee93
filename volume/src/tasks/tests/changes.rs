//! Backups of files on XFS, and of thin volumes of LVM, where a copy that is kept of the last one says what has changed.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_service::queue::{Event, Task};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::super::backups::{BackupStep, pieces};
use super::*;
use crate::drivers::{Kept, Late, LvmDriver, Room};

/// Bytes at the front of the volume that are written and read.
const USED: u64 = 100 * MIB as u64;

/// Disks, and how many bytes of them have been read.
struct Counted {
    disks: Box<dyn Driver>,
    read: Arc<AtomicU64>,
}

struct CountedDevice {
    device: Arc<dyn Device>,
    read: Arc<AtomicU64>,
}

#[async_trait]
impl Device for CountedDevice {
    fn size(&self) -> u64 {
        self.device.size()
    }

    async fn read(&self, range: std::ops::Range<u64>) -> Result<Vec<Bytes>> {
        self.read.fetch_add(range.end - range.start, Ordering::Relaxed);
        self.device.read(range).await
    }

    async fn next_data(&self, at: u64) -> Result<u64> {
        self.device.next_data(at).await
    }
}

#[async_trait]
impl Driver for Counted {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        self.disks.create(disk, size).await
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        self.disks.copy(from, to, size).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        self.disks.resize(disk, size).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.disks.delete(disk).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        let (device, read) = (self.disks.open(disk).await?, self.read.clone());
        Ok(Arc::new(CountedDevice { device, read }))
    }

    fn kept(&self) -> Option<&dyn Kept> {
        self.disks.kept()
    }

    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        self.disks.path(disk).await
    }

    async fn room(&self) -> Result<Room> {
        self.disks.room().await
    }
}

async fn on_xfs(db: Database) -> Scene {
    let folder = tempfile::tempdir_in(std::env::var("KODIAK_TEST_XFS").unwrap()).unwrap();
    Scene { folder, ..Scene::new(db).await }
}

fn task(id: &str, size: i64, used: bool) -> MakeBackup {
    MakeBackup {
        backup: id.into(),
        of: Disk::Volume("v".into()),
        used,
        size,
        encrypted: false,
        place: Place::default(),
        mark: None,
        same: None,
        last: None,
        keeps: false,
        written: None,
        request: "r".into(),
    }
}

/// Makes a backup; its manifest.
async fn back_up(scene: &Scene, backend: &Backend, mut task: MakeBackup) -> String {
    scene.add(Backup { id: task.backup.clone(), ..backup(BackupStatus::Creating) }).await;
    task.act(BackupStep::Freeze, backend).await.unwrap();
    task.act(BackupStep::Store, backend).await.unwrap();
    let mut db = scene.db.write().await.unwrap();
    task.record(Event::Acted(BackupStep::Store), &mut db).await.unwrap();
    db.commit().await.unwrap();
    task.act(BackupStep::Thaw, backend).await.unwrap();
    task.written.unwrap().id
}

/// Of which volumes there is a copy, and its words.
async fn kept(backend: &Backend) -> Vec<(String, String)> {
    backend.driver.kept().unwrap().all().await.unwrap()
}

/// That a backup is the volume, byte for byte.
async fn verify(backend: &Backend, manifest: &str, size: i64) {
    let reader = backend.chunks.read(manifest).await.unwrap();
    assert_eq!(reader.size(), bytes(size));
    let disk = backend.driver.open(&Disk::Volume("v".into())).await.unwrap();
    // Both come in pieces of 1 MiB.
    let (mut saved, mut written) = (reader.read(0..reader.size()), pin!(pieces(disk, bytes(size))));
    for at in 0..bytes(size) / MIB as u64 {
        let (saved, written) = (saved.try_next().await.unwrap(), written.try_next().await.unwrap());
        assert!(saved.is_some() && saved == written, "other bytes than the volume's at {at} MiB");
    }
}

/// Writes to the volume, and makes holes; at most how many bytes of chunks that touches.
fn change(file: &fs::File, random: &mut StdRng) -> u64 {
    let mut touched = 0;
    for _ in 0..random.random_range(0..6) {
        let at = random.random_range(0..USED);
        let length = [1, 4096, 5000, 70_000, MIB as u64][random.random_range(0..5)].min(USED - at);
        if random.random_bool(0.3) {
            use rustix::fs::{FallocateFlags, fallocate};
            fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, length).unwrap();
        } else {
            let mut bytes = vec![0; usize::try_from(length).unwrap()];
            random.fill_bytes(&mut bytes);
            file.write_all_at(&bytes, at).unwrap();
        }
        touched += ((at + length).div_ceil(MIB as u64) - at / MIB as u64) * MIB as u64;
    }
    touched
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a folder on XFS, $KODIAK_TEST_XFS: make guest"]
async fn backups_read_only_what_has_changed() {
    let seed = std::env::var("KODIAK_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    on_each_database(async |db| {
        let mut random = StdRng::seed_from_u64(seed);
        let scene = on_xfs(db).await;
        let read = Arc::new(AtomicU64::new(0));
        let mut backend = scene.begin(READY).await;
        let disks = scene.folder.path().join("disks");
        let files = Box::new(FileDriver::open(&disks).unwrap());
        backend.driver = Box::new(Counted { disks: files, read: read.clone() });
        let open = || fs::File::options().write(true).open(disks.join("volume-v.raw")).unwrap();
        let mut content = vec![0; usize::try_from(USED).unwrap()];
        random.fill_bytes(&mut content);
        open().set_len(GIB).unwrap();
        open().write_all_at(&content, 0).unwrap();
        let first = back_up(&scene, &backend, task("first", 1, false)).await;
        assert_eq!(read.swap(0, Ordering::Relaxed), USED);
        verify(&backend, &first, 1).await;
        read.store(0, Ordering::Relaxed);

        // One percent, at the border of two chunks.
        open().write_all_at(&content[..MIB], 10 * MIB as u64 + 4096).unwrap();
        let second = back_up(&scene, &backend, task("second", 1, true)).await;
        assert_eq!(read.swap(0, Ordering::Relaxed), 2 * MIB as u64);
        verify(&backend, &second, 1).await;

        let mut size = 1;
        for turn in 0..12 {
            read.store(0, Ordering::Relaxed);
            let mut most = change(&open(), &mut random);
            if turn == 5 {
                // As after `extend`: everything is read.
                (size, most) = (2, USED);
                open().set_len(bytes(size)).unwrap();
            }
            if turn == 8 {
                // The backup that the copy belongs to is gone.
                let sql = "UPDATE manifests SET until = 0";
                let mut db = scene.db.write().await.unwrap();
                execute(&mut db, sql, values![]).await.unwrap();
                db.commit().await.unwrap();
                most = USED;
            }
            let made = back_up(&scene, &backend, task(&turn.to_string(), size, random.random())).await;
            let read = read.load(Ordering::Relaxed);
            assert!(read <= most, "seed {seed}, turn {turn}: {read} bytes read, {most} touched");
            verify(&backend, &made, size).await;
        }
        let copies = fs::read_dir(&disks).unwrap().filter(|file| {
            let name = file.as_ref().unwrap().file_name().into_string().unwrap();
            name != "volume-v.raw" && name != "snapshot-s.raw"
        });
        assert_eq!(copies.count(), 1, "one copy is kept");

        // It stays while the last backup does, and goes with that.
        let kept = async || kept(&backend).await.len();
        backend.forget_copies(&scene.db).await.unwrap();
        assert_eq!(kept().await, 1);
        let mut db = scene.db.write().await.unwrap();
        Backup::delete(&mut db, "11").await.unwrap();
        db.commit().await.unwrap();
        backend.forget_copies(&scene.db).await.unwrap();
        assert_eq!(kept().await, 0);
        // Or with the volume.
        back_up(&scene, &backend, task("last", size, false)).await;
        assert_eq!(kept().await, 1);
        backend.driver.delete(&Disk::Volume("v".into())).await.unwrap();
        assert_eq!(kept().await, 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a folder on XFS, $KODIAK_TEST_XFS: make guest"]
async fn whatever_dies_what_is_kept_is_what_its_backup_has() {
    on_each_database(async |db| {
        let scene = on_xfs(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::BackingUp, SnapshotStatus::Available)).await;
            let file = scene.folder.path().join("disks/volume-v.raw");
            let file = fs::File::options().write(true).open(file).unwrap();
            file.write_all_at(&[1; 3 * MIB], 0).unwrap();
            back_up(&scene, &backend, task("before", 1, false)).await;
            file.write_all_at(b"changed", 0).unwrap();
            scene.add(backup(BackupStatus::Creating)).await;
            (backend, task("b", 1, true))
        };
        let look = async |backend: &Backend| {
            for (volume, words) in kept(backend).await {
                // One that was undone is never asked for.
                let Ok(reader) = backend.chunks.read(words.split(' ').next().unwrap()).await else {
                    continue;
                };
                let file = scene.folder.path().join(format!("disks/volume-{volume}.kept"));
                let mut kept = vec![0; 4 * MIB];
                fs::File::open(file).unwrap().read_exact_at(&mut kept, 0).unwrap();
                let backup: Vec<Bytes> = reader.read(0..kept.len() as u64).try_collect().await.unwrap();
                assert!(backup.concat() == kept);
            }
            let disks = scene.disks().into_iter().filter(|disk| !disk.starts_with("volume"));
            (scene.rows().await, disks.collect::<Vec<_>>())
        };
        torment::<MakeBackup, _>(&scene.db, begin, look).await;
        let made = Backup::get(&mut scene.db.read().await.unwrap(), "b").await.unwrap().unwrap();
        let reader = scene.chunks.read(&made.manifest.unwrap()).await.unwrap();
        let begins: Vec<Bytes> = reader.read(0..9).try_collect().await.unwrap();
        assert_eq!(begins.concat(), b"changed\x01\x01");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LVM and device-mapper: make guest"]
async fn backups_of_thin_volumes_read_only_what_has_changed() {
    on_each_database(async |db| {
        let (scene, read) = (Scene::new(db).await, Arc::new(AtomicU64::new(0)));
        let mut backend = scene.begin(READY).await;
        // As the service has it.
        let disks = Box::new(Late::new(Box::new(|| {
            Box::pin(async {
                let driver = LvmDriver::of_guest(Some("cinder-volumes-pool")).await?;
                Ok(Box::new(driver) as Box<dyn Driver>)
            })
        })));
        backend.driver = Box::new(Counted { disks, read: read.clone() });
        let volume = Disk::Volume("v".into());
        backend.driver.delete(&volume).await.unwrap();
        backend.driver.create(&volume, GIB).await.unwrap();
        let write = async |at: usize, bytes: Vec<u8>| {
            // That of `Counted` cannot be written to.
            let path = backend.driver.path(&volume).await.unwrap().unwrap();
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&bytes, at as u64).unwrap();
            file.sync_all().unwrap();
        };
        write(0, vec![1; 12 * MIB]).await;
        back_up(&scene, &backend, task("first", 1, false)).await;
        assert_eq!(read.swap(0, Ordering::Relaxed), 12 * MIB as u64, "the pool knows where there is nothing");

        // At the border of two chunks, in what was written and where there was nothing.
        write(10 * MIB + 4096, vec![2; MIB]).await;
        write(500 * MIB, vec![3; 5000]).await;
        let second = back_up(&scene, &backend, task("second", 1, true)).await;
        assert_eq!(read.swap(0, Ordering::Relaxed), 3 * MIB as u64);
        verify(&backend, &second, 1).await;
        read.store(0, Ordering::Relaxed);
        let third = back_up(&scene, &backend, task("third", 1, false)).await;
        assert_eq!(read.load(Ordering::Relaxed), 0);

        // What is kept is that of the last one, and goes with it.
        backend.forget_copies(&scene.db).await.unwrap();
        let of = kept(&backend).await;
        assert!(of.len() == 1 && of[0].0 == "v" && of[0].1.starts_with(&third), "{of:?}");
        let mut db = scene.db.write().await.unwrap();
        Backup::delete(&mut db, "third").await.unwrap();
        db.commit().await.unwrap();
        backend.forget_copies(&scene.db).await.unwrap();
        assert_eq!(kept(&backend).await, []);

        // A thick one, as somebody may have brought it there, is read itself: there is no copy of it.
        backend.driver.delete(&volume).await.unwrap();
        LvmDriver::of_guest(None).await.unwrap().create(&volume, 8 * MIB as u64).await.unwrap();
        write(MIB, vec![4; 5]).await;
        read.store(0, Ordering::Relaxed);
        let thick = back_up(&scene, &backend, task("thick", 1, false)).await;
        assert_eq!((read.load(Ordering::Relaxed), kept(&backend).await), (8 * MIB as u64, vec![]));
        let reader = backend.chunks.read(&thick).await.unwrap();
        let begins: Vec<Bytes> = reader.read(MIB as u64..MIB as u64 + 6).try_collect().await.unwrap();
        assert_eq!(begins.concat(), [4, 4, 4, 4, 4, 0]);
        backend.driver.delete(&volume).await.unwrap();
    })
    .await;
}
