//! Each task with workers that die on the way, actions that run twice, and steps that fail.

mod changes;
mod marks;
mod old_data;
mod other_tasks;
mod restores;
mod uploads;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use kodiak_service::chunks::ChunkSettings;
use kodiak_service::db::{AssertSqlSafe, Database, Record, Select, execute, row};
use kodiak_service::queue::QueueSettings;
use kodiak_service::testing::{MemoryObjects, on_each_database, skip_without_qemu, torment};
use kodiak_service::values;
use serde_json::json;

use super::*;
use crate::drivers::FileDriver;
use crate::model::{AttachStatus, Attachment, Backup, BackupStatus, Group, Snapshot, SnapshotStatus, Volume};
use crate::store::MIGRATIONS;

const MIB: usize = 1 << 20;

/// A back end, and a database with these tables empty.
pub struct Scene {
    pub db: Database,
    chunks: Chunks,
    folder: tempfile::TempDir,
}

impl Scene {
    pub async fn new(db: Database) -> Scene {
        db.migrate("volume", MIGRATIONS).await.unwrap();
        let objects = Arc::new(MemoryObjects::default());
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects).await.unwrap();
        Scene { db, chunks, folder: tempfile::tempdir().unwrap() }
    }

    /// With nothing in it but a volume `v`, whose first bytes are its name, and a snapshot `s` of it.
    pub async fn begin(&self, (status, snapshot): (VolumeStatus, SnapshotStatus)) -> Backend {
        let folder = self.folder.path();
        let exports = Arc::new(Exports::open(&folder.join("nbd"), None).unwrap());
        for left in exports.running().unwrap() {
            exports.stop(&left).await.unwrap();
        }
        let disks = folder.join("disks");
        let _ = fs::remove_dir_all(&disks);
        let driver = Box::new(FileDriver::open(&disks).unwrap());
        fs::write(disks.join("volume-v.raw"), [&b"volume"[..], &vec![0; MIB]].concat()).unwrap();
        fs::write(disks.join("snapshot-s.raw"), [&b"snapshot"[..], &vec![0; MIB]].concat()).unwrap();
        let mut db = self.db.write().await.unwrap();
        let tables = [
            Volume::TABLE,
            Snapshot::TABLE,
            Attachment::TABLE,
            Backup::TABLE,
            Group::TABLE,
            "volume_messages",
        ];
        for table in tables {
            let sql = AssertSqlSafe(format!("DELETE FROM {table}"));
            execute(&mut db, sql, values![]).await.unwrap();
        }
        volume("v", status).insert(&mut db).await.unwrap();
        snapshot_of("s", snapshot).insert(&mut db).await.unwrap();
        db.commit().await.unwrap();
        let queue = Queue::open(QueueSettings::default(), self.db.clone()).await.unwrap();
        let (host, db, chunks) = ("h@file".into(), self.db.clone(), self.chunks.clone());
        Backend { host, driver, exports, db, chunks, images: None, queue, vault: None, log: Log::default() }
    }

    pub async fn add(&self, row: impl Record) {
        let mut db = self.db.write().await.unwrap();
        row.insert(&mut db).await.unwrap();
        db.commit().await.unwrap();
    }

    /// What the rows say: `volume v available 1`, and which messages there are.
    pub async fn rows(&self) -> Vec<String> {
        let mut db = self.db.read().await.unwrap();
        let volumes = Select::<Volume>::new().all(&mut db).await.unwrap();
        let snapshots = Select::<Snapshot>::new().all(&mut db).await.unwrap();
        let backups = Select::<Backup>::new().all(&mut db).await.unwrap();
        let messages = Select::<crate::model::Message>::new().all(&mut db).await.unwrap();
        let volumes = volumes.iter().map(|it| format!("volume {} {} {}", it.id, it.status, it.size));
        let snapshots = snapshots.iter().map(|it| format!("snapshot {} {}", it.id, it.status));
        let backups = backups.iter().map(|it| format!("backup {} {}", it.status, it.manifest.is_some()));
        let messages = messages.iter().map(|it| format!("message {}", it.event_id));
        volumes.chain(snapshots).chain(backups).chain(messages).collect()
    }

    /// The files, and how each begins.
    pub fn disks(&self) -> Vec<String> {
        let name = |path: &Path| path.file_stem().unwrap().to_string_lossy().into_owned();
        let begins = |path: &Path| {
            let mut bytes = [0; 16];
            let read = fs::File::open(path).unwrap().read_at(&mut bytes, 0).unwrap();
            String::from_utf8(bytes[..read].iter().copied().take_while(|byte| *byte != 0).collect()).unwrap()
        };
        let files = fs::read_dir(self.folder.path().join("disks")).unwrap();
        let mut files: Vec<String> = files
            .map(|file| file.unwrap().path())
            .map(|path| {
                format!("{} {} {}", name(&path), begins(&path), fs::metadata(&path).unwrap().len() >> 30)
            })
            .collect();
        files.sort();
        files
    }
}

fn volume(id: &str, status: VolumeStatus) -> Volume {
    Volume {
        id: id.into(),
        project_id: "p".into(),
        user_id: "u".into(),
        name: None,
        description: None,
        size: 1,
        status,
        availability_zone: "nova".into(),
        volume_type_id: "t".into(),
        host: Some("h@file#file".into()),
        snapshot_id: None,
        source_volid: None,
        group_id: None,
        bootable: false,
        readonly: None,
        multiattach: false,
        exported: false,
        target_password: None,
        metadata: Default::default(),
        image_metadata: Default::default(),
        sealed_key: None,
        migration_status: None,
        job: None,
        created_at: Timestamp::now(),
        updated_at: None,
    }
}

fn snapshot_of(id: &str, status: SnapshotStatus) -> Snapshot {
    Snapshot {
        id: id.into(),
        project_id: "p".into(),
        user_id: "u".into(),
        volume_id: "v".into(),
        name: None,
        description: None,
        size: 1,
        status,
        progress: None,
        host: "h@file#file".into(),
        group_snapshot_id: None,
        metadata: Default::default(),
        source: Default::default(),
        sealed_key: None,
        job: None,
        created_at: Timestamp::now(),
        updated_at: None,
    }
}

fn backup(status: BackupStatus) -> Backup {
    let now = Timestamp::now();
    Backup {
        id: "b".into(),
        project_id: "p".into(),
        user_id: "u".into(),
        volume_id: "v".into(),
        snapshot_id: None,
        incremental: false,
        name: None,
        description: None,
        size: 1,
        status,
        availability_zone: "nova".into(),
        host: "h@file#file".into(),
        container: "c".into(),
        manifest: None,
        sealed_key: None,
        seal: None,
        source: Default::default(),
        fail_reason: None,
        metadata: Default::default(),
        job: None,
        data_timestamp: now,
        created_at: now,
        updated_at: None,
    }
}

const READY: (VolumeStatus, SnapshotStatus) = (VolumeStatus::Available, SnapshotStatus::Available);

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_made_or_not_there_whatever_dies() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin(READY).await;
            let new = |id: &str, from| NewVolume { id: id.into(), size: 1, from, key: None, backup: None };
            let mut volumes = vec![new("empty", None)];
            volumes.push(new("copy", Some(Origin::Disk(Disk::Volume("v".into())))));
            volumes.push(new("back", Some(Origin::Disk(Disk::Snapshot("s".into())))));
            for new in &volumes {
                scene.add(volume(&new.id, VolumeStatus::Creating)).await;
            }
            (backend, MakeVolumes { volumes, group: None, request: "r".into() })
        };
        let look = async |_: &Backend| (scene.rows().await, scene.disks());
        torment::<MakeVolumes, _>(&scene.db, begin, look).await;
        let disks = scene.disks().join(", ");
        let made = "volume-back snapshot 1, volume-copy volume 1, volume-empty  1, volume-v volume 0";
        assert_eq!(disks, format!("snapshot-s snapshot 0, {made}"));
        assert!(scene.rows().await.contains(&"volume copy available 1".into()));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_go_with_their_snapshots_or_can_be_deleted_again() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Deleting, SnapshotStatus::Deleting)).await;
            let (volumes, snapshots) = (vec!["v".into()], vec!["s".into()]);
            (backend, DeleteVolumes { volumes, snapshots, group: None })
        };
        // What is deleted stays so: the rows are what has to be right.
        torment::<DeleteVolumes, _>(&scene.db, begin, async |_: &Backend| scene.rows().await).await;
        assert!(scene.rows().await.is_empty() && scene.disks().is_empty());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_grows_or_is_as_large_as_before() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Extending, SnapshotStatus::Available)).await;
            backend.driver.resize(&Disk::Volume("v".into()), GIB).await.unwrap();
            let task = ExtendVolume {
                volume: "v".into(),
                sizes: (1, 3),
                used: false,
                encrypted: false,
                request: "r".into(),
                measured: 0,
            };
            (backend, task)
        };
        let look = async |_: &Backend| (scene.rows().await, scene.disks());
        torment::<ExtendVolume, _>(&scene.db, begin, look).await;
        assert_eq!(scene.disks()[1], "volume-v volume 3");
        assert_eq!(scene.rows().await[0], "volume v available 3");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_becomes_what_its_snapshot_is() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Reverting, SnapshotStatus::Restoring)).await;
            (backend, RevertVolume { volume: "v".into(), snapshot: "s".into(), size: 1, key: None })
        };
        torment::<RevertVolume, _>(&scene.db, begin, async |_: &Backend| scene.rows().await).await;
        assert_eq!(scene.disks(), ["snapshot-s snapshot 0", "volume-v snapshot 1"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_made_or_not_there_whatever_dies() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin(READY).await;
            // Of a volume that is used.
            backend.export("v", None).await.unwrap();
            let new = |id: &str| NewSnapshot { id: id.into(), volume: "v".into(), size: 1 };
            scene.add(snapshot_of("new", SnapshotStatus::Creating)).await;
            let task =
                MakeSnapshots { snapshots: vec![new("new")], group_snapshot: None, request: "r".into() };
            (backend, task)
        };
        let look = async |_: &Backend| (scene.rows().await, scene.disks());
        torment::<MakeSnapshots, _>(&scene.db, begin, look).await;
        assert_eq!(scene.disks()[0], "snapshot-new volume 1");
        scene.begin(READY).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_go_or_can_be_deleted_again() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Available, SnapshotStatus::Deleting)).await;
            let snapshots = vec!["s".into()];
            (backend, DeleteSnapshots { snapshots, group_snapshot: None, request: "r".into() })
        };
        torment::<DeleteSnapshots, _>(&scene.db, begin, async |_: &Backend| scene.rows().await).await;
        assert_eq!(scene.disks(), ["volume-v volume 0"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_moves_or_stays_where_it_was() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let queue = Queue::open(QueueSettings::default(), scene.db.clone()).await.unwrap();
        let left = scene.folder.path().join("left");
        let driver = Box::new(FileDriver::open(&left).unwrap());
        fs::write(left.join("volume-moved.raw"), "moved").unwrap();
        let (host, pool) = ("h@other", "h@other#other");
        let source = Backend { host: host.into(), driver, queue: queue.clone(), ..scene.begin(READY).await };
        let (_stop, stopped) = watch::channel(false);
        let carrier = Worker::new(&queue, &carriers(pool), Arc::new(source), stopped);
        tokio::spawn(carrier.does::<CarryVolume>().run());
        let begin = async || {
            let backend = Backend { queue: queue.clone(), ..scene.begin(READY).await };
            let mut db = scene.db.write().await.unwrap();
            execute(&mut db, "DELETE FROM volume_leftovers", values![]).await.unwrap();
            db.commit().await.unwrap();
            scene.add(Volume { host: Some(pool.into()), ..volume("moved", VolumeStatus::Maintenance) }).await;
            let task = MoveVolume {
                volume: "moved".into(),
                size: 1,
                encrypted: false,
                status: VolumeStatus::Maintenance,
                pools: (pool.into(), "h@file#file".into()),
                zone: "nova".into(),
                kind: ("t".into(), false),
                request: "r".into(),
                carried: None,
            };
            (backend, task)
        };
        let look = async |_: &Backend| {
            let sql = "SELECT host, carried FROM volumes WHERE id = 'moved'";
            let row = row(&mut scene.db.read().await.unwrap(), sql, values![]).await.unwrap().unwrap();
            let (host, carried): (String, Option<String>) =
                (row.get("host").unwrap(), row.get("carried").unwrap());
            (scene.rows().await, scene.disks(), host, carried)
        };
        torment::<MoveVolume, _>(&scene.db, begin, look).await;
        assert_eq!(scene.disks()[1], "volume-moved moved 1");
        let sql = "SELECT volume FROM volume_leftovers WHERE host = $1";
        assert!(row(&mut scene.db.read().await.unwrap(), sql, values![pool]).await.unwrap().is_some());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn somebody_is_let_to_a_volume_and_parted_from_it() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let attachment = |status| Attachment {
            id: "a".into(),
            project_id: "p".into(),
            volume_id: "v".into(),
            instance_id: None,
            host: None,
            mountpoint: None,
            status,
            mode: None,
            connector: None,
            connection: None,
            attached_at: None,
            by_compute: false,
            created_at: Timestamp::now(),
        };
        let look = async |backend: &Backend| {
            let mut db = scene.db.read().await.unwrap();
            let attachment = Attachment::get(&mut db, "a").await.unwrap();
            drop(db);
            let status = attachment.map(|one| (one.status, one.connection.is_some()));
            (scene.rows().await, status, backend.exports.is_running("v"))
        };
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Reserved, SnapshotStatus::Available)).await;
            scene.add(attachment(AttachStatus::Reserved)).await;
            let connect = Connect {
                volume: "v".into(),
                pool: None,
                attachment: Some("a".into()),
                connector: json!({ "host": "h" }),
                mode: "rw".into(),
                qos: json!(null),
                shared: false,
                key: None,
                password: None,
                size: 1,
                connection: None,
            };
            (backend, connect)
        };
        torment::<Connect, _>(&scene.db, begin, look).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::InUse, SnapshotStatus::Available)).await;
            backend.export("v", None).await.unwrap();
            scene.add(attachment(AttachStatus::Attached)).await;
            (backend, Disconnect { volume: "v".into(), pool: None, attachment: Some("a".into()), last: true })
        };
        let look = async |_: &Backend| scene.rows().await;
        torment::<Disconnect, _>(&scene.db, begin, look).await;
        assert_eq!(scene.rows().await[0], "volume v available 1");
        scene.begin(READY).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_whole_or_not_there_and_leaves_no_copy() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::BackingUp, SnapshotStatus::Available)).await;
            scene.add(backup(BackupStatus::Creating)).await;
            let (of, request) = (Disk::Volume("v".into()), "r".into());
            (
                backend,
                MakeBackup {
                    backup: "b".into(),
                    of,
                    used: true,
                    size: 1,
                    encrypted: false,
                    place: Place::default(),
                    mark: None,
                    same: None,
                    last: None,
                    keeps: false,
                    written: None,
                    request,
                },
            )
        };
        let look = async |_: &Backend| (scene.rows().await, scene.disks());
        torment::<MakeBackup, _>(&scene.db, begin, look).await;
        assert_eq!(scene.rows().await[0], "volume v in-use 1");
        assert_eq!(scene.rows().await[2], "backup available true");
        let made = Backup::get(&mut scene.db.read().await.unwrap(), "b").await.unwrap().unwrap();
        let manifest = made.manifest.unwrap();
        assert_eq!(scene.chunks.read(&manifest).await.unwrap().size(), GIB);
        let begin = async || {
            let backend = scene.begin((VolumeStatus::RestoringBackup, SnapshotStatus::Available)).await;
            fs::write(scene.folder.path().join("disks/volume-v.raw"), "other").unwrap();
            scene.add(backup(BackupStatus::Restoring)).await;
            let (backup, manifest, volume) = ("b".into(), manifest.clone(), "v".into());
            let (key, seal, request) = (None, None, "r".into());
            (backend, RestoreBackup { backup, manifest, volume, size: 1, key, seal, request })
        };
        torment::<RestoreBackup, _>(&scene.db, begin, async |_: &Backend| scene.rows().await).await;
        assert_eq!(scene.disks()[1], "volume-v volume 1");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_written_anew_or_is_what_it_was() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Retyping, SnapshotStatus::Available)).await;
            let mut db = scene.db.write().await.unwrap();
            execute(&mut db, "DELETE FROM volume_leftovers", values![]).await.unwrap();
            db.commit().await.unwrap();
            let task = RekeyVolume {
                volume: "v".into(),
                size: 1,
                keys: (None, None),
                pool: backend.pool(),
                kind: ("other".into(), false),
                before: "x".into(),
                request: "r".into(),
            };
            (backend, task)
        };
        let look = async |_: &Backend| {
            let disks = scene.disks().into_iter().map(|disk| disk.rsplit_once(' ').unwrap().0.to_owned());
            (scene.rows().await, disks.collect::<Vec<_>>())
        };
        torment::<RekeyVolume, _>(&scene.db, begin, look).await;
        assert_eq!(
            scene.disks(),
            ["snapshot-before-x volume 1", "snapshot-s snapshot 0", "volume-v volume 1"]
        );
        assert_eq!(leftover("before-x"), Disk::Snapshot("before-x".into()));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_stopped_with_its_last_user_is_not_started_as_one_that_died() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let backend = scene.begin((VolumeStatus::InUse, SnapshotStatus::Available)).await;
        backend.export("v", None).await.unwrap();
        let mut disconnect = Disconnect { volume: "v".into(), pool: None, attachment: None, last: true };
        kodiak_service::queue::Task::act(&mut disconnect, Step::Work, &backend).await.unwrap();
        // As the upkeep does, which has read the row before.
        assert!(backend.export("v", None).await.is_err());
        assert!(!backend.exports.is_running("v"));
    })
    .await;
}
