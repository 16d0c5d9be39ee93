//! What a disk holds before a task writes to it: a back end's leftovers must go, and a tenant's data must not.

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_service::objects::Objects;
use kodiak_service::queue::Task;

use super::super::late_tests::glance;
use super::*;
use crate::drivers::{Clearing, Room};

const LEFTOVER: &[u8] = b"leftover";

/// Files whose new space has leftovers at some offsets, like an array that does not clear reused blocks.
/// It cannot shrink a disk. With the flag, it reports a failure after each allocation.
struct Recycling(FileDriver, bool);

fn recycling(scene: &Scene, fails: bool) -> Box<dyn Driver> {
    let folder = scene.folder.path();
    let files = FileDriver::open(&folder.join("disks")).unwrap();
    Box::new(Clearing::new(Recycling(files, fails), &folder.join("state")))
}

fn leftover_offsets(size: u64) -> impl Iterator<Item = u64> {
    (4096..size).step_by(256 * MIB)
}

impl Recycling {
    async fn size(&self, disk: &Disk) -> u64 {
        self.0.open(disk).await.map_or(0, |device| device.size())
    }

    async fn litter(&self, disk: &Disk, from: u64) -> Result<()> {
        let device = self.0.open(disk).await?;
        for at in leftover_offsets(device.size()).filter(|at| *at >= from) {
            device.write(at, Bytes::from_static(LEFTOVER)).await?;
        }
        if self.1 { Err(Error::internal("the array timed out")) } else { Ok(()) }
    }
}

#[async_trait]
impl Driver for Recycling {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        let before = self.size(disk).await;
        self.0.create(disk, size).await?;
        self.litter(disk, before).await
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        self.0.copy(from, to, size).await?;
        self.litter(to, self.size(from).await).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        let before = self.size(disk).await;
        self.0.resize(disk, size.max(before)).await?;
        self.litter(disk, before).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.0.delete(disk).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        self.0.open(disk).await
    }

    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        self.0.path(disk).await
    }

    async fn room(&self) -> Result<Room> {
        self.0.room().await
    }
}

/// The manifest of a backup that begins with `backup`.
pub(super) async fn stored_backup(scene: &Scene, chunks: &Chunks) -> String {
    let mut writer = chunks.write().await.unwrap();
    writer.push(Bytes::from_static(b"backup")).await.unwrap();
    let written = writer.finish().await.unwrap();
    let mut db = scene.db.write().await.unwrap();
    written.keep(&mut db).await.unwrap();
    db.commit().await.unwrap();
    written.id
}

fn extension(volume: &str, sizes: (i64, i64)) -> ExtendVolume {
    ExtendVolume {
        volume: volume.into(),
        sizes,
        used: false,
        encrypted: false,
        request: "r".into(),
        measured: 0,
    }
}

/// The GiB that a client sees, none of which has leftovers.
async fn clean_size(volume: &str, backend: &Backend) -> u64 {
    let device = backend.open(&Disk::Volume(volume.into()), None).await.unwrap();
    for at in leftover_offsets(device.size()) {
        assert_eq!(device.read(at..at + 8).await.unwrap().concat(), [0; 8], "{volume} at {at}");
    }
    device.size() / GIB
}

async fn extend(volume: &str, sizes: (i64, i64), backend: &Backend) {
    let mut task = extension(volume, sizes);
    for step in ExtendVolume::STEPS {
        task.act(*step, backend).await.unwrap();
    }
}

#[tokio::test]
async fn extending_keeps_data_in_space_that_the_back_end_rounded_up() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let backend = scene.begin(READY).await;
        let driver = recycling(&scene, false);
        let (backend, disk) = (Backend { driver, ..backend }, Disk::Volume("rounded".into()));
        backend.driver.create(&disk, 2 * GIB).await.unwrap();
        backend.driver.open(&disk).await.unwrap().write(GIB, Bytes::from_static(b"tenant")).await.unwrap();

        extend("rounded", (1, 3), &backend).await;
        let device = backend.driver.open(&disk).await.unwrap();
        assert_eq!(device.read(GIB..GIB + 6).await.unwrap().concat(), b"tenant");
        assert_eq!(device.read(2 * GIB + 4096..2 * GIB + 4104).await.unwrap().concat(), [0; 8]);
    })
    .await;
}

#[tokio::test]
async fn no_task_leaves_a_back_ends_old_data_in_a_volume() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let backend = scene.begin(READY).await;
        let driver = recycling(&scene, false);
        let backend = Backend { driver, images: Some(glance("image").await), ..backend };
        let image = Picture { id: "i".into(), format: "raw".into(), bytes: 5, encrypted: false };
        let sources = [
            ("blank", None),
            ("copy", Some(Origin::Disk(Disk::Snapshot("s".into())))),
            ("image", Some(Origin::Image(image))),
            ("restored", Some(Origin::Backup(stored_backup(&scene, &backend.chunks).await))),
        ];
        let volumes = sources
            .map(|(id, from)| NewVolume { id: id.into(), size: 1, from, key: None, backup: None })
            .to_vec();
        let mut make = MakeVolumes { volumes, group: None, request: "r".into() };
        make.act(Step::Work, &backend).await.unwrap();
        extend("image", (1, 2), &backend).await;

        for NewVolume { id, .. } in &make.volumes {
            assert!(clean_size(id, &backend).await > 0);
        }
        let kept =
            ["volume-blank  1", "volume-copy snapshot 1", "volume-image image 2", "volume-restored backup 1"];
        assert_eq!(scene.disks()[1..5], kept);
    })
    .await;
}

#[tokio::test]
async fn restoring_an_unavailable_backup_leaves_the_volume_as_it_is() {
    on_each_database(async |db| {
        let (scene, objects) = (Scene::new(db.clone()).await, Arc::new(MemoryObjects::default()));
        let chunks = Chunks::open(ChunkSettings::default(), db, objects.clone()).await.unwrap();
        let manifest = stored_backup(&scene, &chunks).await;
        let backend = Backend { chunks, ..scene.begin(READY).await };
        objects.delete(&objects.names()[0]).await.unwrap();
        let (backup, volume, request) = ("b".into(), "v".into(), "r".into());
        let mut restore = RestoreBackup { backup, manifest, volume, size: 1, key: None, seal: None, request };
        assert!(matches!(restore.act(Step::Work, &backend).await, Err(Error::Unavailable(_))));
        assert_eq!(scene.disks()[1], "volume-v volume 0");
    })
    .await;
}

#[tokio::test]
async fn space_that_a_failed_task_did_not_clear_stays_hidden() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let backend = scene.begin(READY).await;
        let (disk, work) = (|id: &str| Disk::Volume(id.into()), ExtendVolume::STEPS[1]);
        extend("v", (0, 1), &backend).await;
        let backend = Backend { driver: recycling(&scene, true), ..backend };
        assert!(extension("v", (1, 2)).act(work, &backend).await.is_err());
        extension("v", (1, 2)).undo(work, &backend).await.unwrap();
        assert!(backend.copy(&disk("v"), &disk("failed-clone"), 3).await.is_err());
        let manifest = stored_backup(&scene, &backend.chunks).await;
        assert!(backups::fill(&backend, &disk("failed-restore"), (GIB, &manifest, None)).await.is_err());

        // After a restart.
        let backend = Backend { driver: recycling(&scene, false), ..backend };
        assert!(backend.driver.open(&disk("v")).await.unwrap().read(GIB..GIB + 8192).await.is_err());
        let snapshot = Disk::Snapshot("s".into());
        backend.copy(&disk("v"), &snapshot, 1).await.unwrap();
        backend.copy(&snapshot, &disk("larger"), 2).await.unwrap();
        let mut revert = RevertVolume { volume: "reverted".into(), snapshot: "s".into(), size: 1, key: None };
        revert.act(Step::Work, &backend).await.unwrap();
        for (id, size) in
            [("v", 1), ("failed-clone", 1), ("failed-restore", 0), ("larger", 2), ("reverted", 1)]
        {
            assert_eq!(clean_size(id, &backend).await, size, "{id}");
            extend(id, (1, 3), &backend).await;
            assert_eq!(clean_size(id, &backend).await, 3, "{id}");
        }
        assert!(scene.disks().contains(&"volume-v volume 3".into()));

        // An older release has resized the disk, and stopped before it cleared it.
        let files = FileDriver::open(&scene.folder.path().join("disks")).unwrap();
        Recycling(files, false).resize(&disk("v"), 4 * GIB).await.unwrap();
        ExtendVolume { measured: 3 * GIB, ..extension("v", (3, 4)) }.act(work, &backend).await.unwrap();
        assert_eq!(clean_size("v", &backend).await, 4);
    })
    .await;
}

#[test]
fn tasks_that_write_a_whole_disk_have_a_day() {
    for deadline in
        [MakeVolumes::DEADLINE, ExtendVolume::DEADLINE, RevertVolume::DEADLINE, MakeSnapshots::DEADLINE]
    {
        assert_eq!(deadline.as_secs(), 24 * 3600);
    }
}
