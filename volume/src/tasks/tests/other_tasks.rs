//! Managing disks, staging a migration, fencing, log levels and events under fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use axum::routing::post;
use axum::{Json, Router};
use kodiak_auth::Secret;
use kodiak_service::peer::Peer;
use kodiak_service::queue::Task;
use parking_lot::Mutex;
use serde_json::Value;

use super::restores::first_bytes;
use super::uploads::serve;
use super::*;
use crate::model::LogLevel;

/// The disks without their sizes: a disk that was adopted stays rounded up.
fn contents(scene: &Scene) -> Vec<String> {
    scene.disks().iter().map(|disk| disk.rsplit_once(' ').unwrap().0.to_owned()).collect()
}

async fn with_foreign_disk(scene: &Scene) -> Backend {
    let backend = scene.begin(READY).await;
    fs::write(scene.folder.path().join("disks/foreign.raw"), "foreign").unwrap();
    backend
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_becomes_a_volume_or_keeps_its_name() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = with_foreign_disk(&scene).await;
            scene.add(Volume { size: 0, ..volume("new", VolumeStatus::Managing) }).await;
            (
                backend,
                AdoptDisk { volume: "new".into(), source: "foreign".into(), request: "r".into(), size: 0 },
            )
        };
        let look = async |_: &Backend| (scene.rows().await, contents(&scene));
        torment::<AdoptDisk, _>(&scene.db, begin, look).await;
        assert_eq!(contents(&scene), ["snapshot-s snapshot", "volume-new foreign", "volume-v volume"]);
        assert!(scene.rows().await.contains(&"volume new available 1".into()));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_becomes_a_snapshot_or_keeps_its_name() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = with_foreign_disk(&scene).await;
            scene.add(snapshot_of("new", SnapshotStatus::Creating)).await;
            let (snapshot, source) = ("new".into(), "foreign".into());
            (backend, AdoptSnapshot { snapshot, source, request: "r".into(), size: 0 })
        };
        let look = async |_: &Backend| (scene.rows().await, contents(&scene));
        torment::<AdoptSnapshot, _>(&scene.db, begin, look).await;
        assert_eq!(contents(&scene), ["snapshot-new foreign", "snapshot-s snapshot", "volume-v volume"]);
        assert!(scene.rows().await.contains(&"snapshot new available".into()));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_disks_changes_nothing_and_lists_each_once() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || (with_foreign_disk(&scene).await, FindDisks::default());
        let look = async |backend: &Backend| {
            let mut task = FindDisks::default();
            for _ in 0..2 {
                task.act(Step::Work, backend).await.unwrap();
            }
            assert_eq!(task.found.len(), 3);
            assert_eq!(scene.disks(), ["foreign foreign 0", "snapshot-s snapshot 0", "volume-v volume 0"]);
        };
        torment::<FindDisks, _>(&scene.db, begin, look).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_staged_for_migration_completely_or_not_at_all() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Maintenance, SnapshotStatus::Available)).await;
            (backend, CarryVolume { volume: "v".into(), size: 1, encrypted: false, written: None })
        };
        let staged = async || {
            let sql = "SELECT carried FROM volumes WHERE id = 'v'";
            let row = row(&mut scene.db.read().await.unwrap(), sql, values![]).await.unwrap().unwrap();
            let manifest: String = row.get::<Option<String>>("carried").unwrap()?;
            Some(first_bytes(&scene, &manifest).await)
        };
        let look = async |_: &Backend| (scene.rows().await, scene.disks(), staged().await);
        torment::<CarryVolume, _>(&scene.db, begin, look).await;
        assert_eq!(staged().await.unwrap(), b"volume");
    })
    .await;
}

fn attachment(id: &str, status: AttachStatus) -> Attachment {
    Attachment {
        id: id.into(),
        project_id: "p".into(),
        volume_id: "v".into(),
        instance_id: Some("server".into()),
        host: None,
        mountpoint: None,
        status,
        mode: None,
        connector: Some(json!({ "private_socket": true }).to_string()),
        connection: None,
        attached_at: None,
        by_compute: true,
        created_at: Timestamp::now(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_attachment_is_deleted_only_once_its_socket_is_gone() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        for has_other_user in [false, true] {
            let begin = async || {
                let backend = scene.begin((VolumeStatus::InUse, SnapshotStatus::Available)).await;
                backend.export("v", None).await.unwrap();
                backend.exports.private_sockets().await.add("a", "v").unwrap();
                scene.add(attachment("a", AttachStatus::Detaching)).await;
                if has_other_user {
                    scene.add(attachment("other", AttachStatus::Attached)).await;
                }
                let (volume, pool, attachment) = ("v".into(), backend.pool(), "a".into());
                (backend, Fence { volume, pool, attachment, interrupts_others: true, last: false })
            };
            let look = async |backend: &Backend| {
                let row = Attachment::get(&mut scene.db.read().await.unwrap(), "a").await.unwrap();
                if row.is_none() {
                    assert!(backend.exports.private_sockets().await.list().unwrap().is_empty());
                    assert_eq!(backend.exports.is_running("v"), has_other_user);
                }
                (scene.rows().await, row.map(|row| row.status))
            };
            torment::<Fence, _>(&scene.db, begin, look).await;
            let status = if has_other_user { "in-use" } else { "available" };
            assert_eq!(scene.rows().await[0], format!("volume v {status} 1"));
        }
        scene.begin(READY).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_level_is_set_whatever_dies() {
    on_each_database(async |db| {
        let (scene, last) = (Scene::new(db).await, Mutex::new(Log::default()));
        let (prefix, level) = ("kodiak_volume", LogLevel::Debug);
        let begin = async || {
            let backend = scene.begin(READY).await;
            *last.lock() = backend.log.clone();
            (backend, SetLog { prefix: prefix.into(), level: Some(level), levels: BTreeMap::new() })
        };
        // A level is not taken back, so failed runs differ in it.
        torment::<SetLog, _>(&scene.db, begin, async |_: &Backend| scene.rows().await).await;
        assert_eq!(last.lock().levels(prefix)[prefix], tracing::level_filters::LevelFilter::DEBUG);
    })
    .await;
}

/// Asserts that each run of `task` that gets as far as acting delivers `expected`, and nothing else.
async fn delivers<T: Task<Service = OnceLock<Peer>>>(db: &Database, task: Value, expected: Value) {
    let received = Arc::new(Mutex::new(BTreeSet::new()));
    let sink = received.clone();
    let record = async move |Json(body): Json<Value>| {
        sink.lock().insert(body["events"].to_string());
    };
    let url = serve(Router::new().route("/v2.1/os-server-external-events", post(record))).await;
    let peer = Peer::at("compute", &url, Secret::new("own")).unwrap();
    let begin = async || {
        received.lock().clear();
        (OnceLock::from(peer.clone()), serde_json::from_value::<T>(task.clone()).unwrap())
    };
    let (expected, silent_runs) = (BTreeSet::from([json!([expected]).to_string()]), Mutex::new(0));
    let look = async |_: &OnceLock<Peer>| match &*received.lock() {
        events if events.is_empty() => *silent_runs.lock() += 1,
        events => assert_eq!(*events, expected),
    };
    torment::<T, _>(db, begin, look).await;
    assert_eq!(*silent_runs.lock(), 1, "only the run that is refused sends nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_reach_the_compute_service_whatever_dies() {
    on_each_database(async |db| {
        let event = json!({ "name": "volume-extended", "server_uuid": "s", "tag": "v" });
        delivers::<AnnounceExtension>(&db, json!({ "volume": "v", "server": "s" }), event).await;
        let event = json!({ "name": "volume-reimaged", "server_uuid": "s", "tag": "v", "status": "failed" });
        let task = json!({ "volume": "v", "server": "s", "succeeded": false });
        delivers::<AnnounceReimage>(&db, task, event).await;
    })
    .await;
}
