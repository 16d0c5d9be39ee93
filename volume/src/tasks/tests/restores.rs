//! The status of a backup while it is restored, and imports of backup records, under fault injection.

use futures_util::TryStreamExt;
use kodiak_service::queue::{Event, Task};

use super::old_data::stored_backup;
use super::*;

/// Adds a volume `id` that is being created from the backup.
async fn restore_to_new(scene: &Scene, id: &str, manifest: &str) -> MakeVolumes {
    scene.add(volume(id, VolumeStatus::Creating)).await;
    let mut db = scene.db.write().await.unwrap();
    begin_restore(&mut db, "b").await.unwrap();
    db.commit().await.unwrap();
    let from = Some(Origin::Backup(manifest.into()));
    let volumes = vec![NewVolume { id: id.into(), size: 1, from, key: None, backup: Some("b".into()) }];
    MakeVolumes { volumes, group: None, request: "r".into() }
}

async fn backup_status(scene: &Scene) -> BackupStatus {
    Backup::get(&mut scene.db.read().await.unwrap(), "b").await.unwrap().unwrap().status
}

/// The first six bytes of a manifest.
pub(super) async fn first_bytes(scene: &Scene, manifest: &str) -> Vec<u8> {
    let reader = scene.chunks.read(manifest).await.unwrap();
    reader.read(0..6).try_collect::<Vec<_>>().await.unwrap().concat()
}

async fn finish(scene: &Scene, task: &MakeVolumes, event: Event<'_, Step>) -> BackupStatus {
    let mut db = scene.db.write().await.unwrap();
    task.record(event, &mut db).await.unwrap();
    db.commit().await.unwrap();
    backup_status(scene).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_a_new_volume_releases_the_backup_whatever_dies() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let manifest = stored_backup(&scene, &scene.chunks).await;
        let begin = async || {
            let backend = scene.begin(READY).await;
            scene.add(backup(BackupStatus::Available)).await;
            (backend, restore_to_new(&scene, "new", &manifest).await)
        };
        let look = async |_: &Backend| {
            assert_eq!(backup_status(&scene).await, BackupStatus::Available);
            (scene.rows().await, scene.disks())
        };
        torment::<MakeVolumes, _>(&scene.db, begin, look).await;
        assert_eq!(scene.disks()[1], "volume-new backup 1");
    })
    .await;
}

#[tokio::test]
async fn a_backup_is_restoring_until_its_last_restore_ends() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        scene.add(backup(BackupStatus::Available)).await;
        let mut tasks = Vec::new();
        for id in ["one", "two", "three"] {
            tasks.push(restore_to_new(&scene, id, "m").await);
        }
        assert_eq!(finish(&scene, &tasks[2], Event::Done).await, BackupStatus::Restoring);
        assert_eq!(finish(&scene, &tasks[0], Event::Failed("lost")).await, BackupStatus::Restoring);
        assert_eq!(finish(&scene, &tasks[1], Event::Done).await, BackupStatus::Available);

        // An operator resets the status after a job that never ends.
        restore_to_new(&scene, "discarded", "m").await;
        let mut db = scene.db.write().await.unwrap();
        backup(BackupStatus::Available).update(&mut db).await.unwrap();
        db.commit().await.unwrap();
        let next = restore_to_new(&scene, "next", "m").await;
        assert_eq!(finish(&scene, &next, Event::Done).await, BackupStatus::Available);

        // The backup is deleted by force after the restore has opened it.
        let orphan = restore_to_new(&scene, "orphan", "m").await;
        let mut db = scene.db.write().await.unwrap();
        Backup::delete(&mut db, "b").await.unwrap();
        orphan.record(Event::Done, &mut db).await.unwrap();
        db.commit().await.unwrap();
        assert!(scene.rows().await.contains(&"volume orphan error 1".into()));
    })
    .await;
}

#[tokio::test]
async fn a_restore_that_an_older_node_finishes_does_not_leave_the_backup_restoring() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        scene.add(backup(BackupStatus::Available)).await;
        let mut task = restore_to_new(&scene, "new", "m").await;
        end_uncounted_restores(&scene.db).await.unwrap();
        task.volumes[0].backup = None;
        assert_eq!(finish(&scene, &task, Event::Done).await, BackupStatus::Restoring);
        end_uncounted_restores(&scene.db).await.unwrap();
        assert_eq!(backup_status(&scene).await, BackupStatus::Available);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_backup_is_complete_or_in_error() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let manifest = stored_backup(&scene, &scene.chunks).await;
        let begin = async || {
            let backend = scene.begin(READY).await;
            scene.add(backup(BackupStatus::Creating)).await;
            let (manifest, place) = (manifest.clone(), Place::default());
            (backend, CopyBackup { backup: "b".into(), manifest, place, inventory: None, written: None })
        };
        let look = async |_: &Backend| {
            let imported = Backup::get(&mut scene.db.read().await.unwrap(), "b").await.unwrap().unwrap();
            if let Some(copy) = &imported.manifest {
                assert_ne!(*copy, manifest, "it must outlive the exported backup");
                assert_eq!(first_bytes(&scene, copy).await, b"backup");
            }
            scene.rows().await
        };
        torment::<CopyBackup, _>(&scene.db, begin, look).await;
        assert_eq!(scene.rows().await[2], "backup available true");
    })
    .await;
}
