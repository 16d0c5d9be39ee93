//! The status of a backup during restores that overlap, are interrupted or lose their volume or backup.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use http::{Method, Request};
use http_body_util::BodyExt;
use kodiak_service::db::Database;
use kodiak_service::testing::{MemoryObjects, on_each_database};
use kodiak_volume::BackendSettings;
use serde_json::{Value, json};
use tempfile::TempDir;
use tower::ServiceExt;

use crate::cloud::{ADMIN, ALICE, Cloud};

/// What outlives a process.
struct Site {
    db: Database,
    folder: Arc<TempDir>,
    objects: Arc<MemoryObjects>,
}

/// An API whose workers have stopped, with a backup of a volume that has changed since.
struct Paused {
    router: Router,
    volume: String,
    backup: String,
}

impl Site {
    fn new(db: Database) -> Site {
        Site { db, folder: Arc::new(tempfile::tempdir().unwrap()), objects: Arc::default() }
    }

    async fn start(&self) -> Cloud {
        let file = BackendSettings::File { folder: self.folder.path().join("disks") };
        let storage = (self.folder.clone(), self.objects.clone());
        Cloud::with(self.db.clone(), storage, None, [("file".into(), file)].into()).await
    }

    async fn paused(&self) -> Paused {
        let cloud = self.start().await;
        let volume = cloud.volume(ALICE).await;
        cloud.write(&volume, "saved");
        let backup = cloud.make(ALICE, "backups", json!({ "volume_id": volume })).await;
        cloud.write(&volume, "changed");
        let router = cloud.router.clone();
        cloud.end().await;
        Paused { router, volume, backup: format!("backups/{backup}") }
    }
}

impl Paused {
    async fn send(&self, token: &str, method: Method, path: &str, body: Value) -> Value {
        let request = Request::builder().method(method).uri(format!("/v3/{path}")).header("host", "cloud");
        let request = request.header("openstack-api-version", "volume latest").header("x-auth-token", token);
        let response = self.router.clone().oneshot(request.body(Body::from(body.to_string())).unwrap()).await;
        let bytes = response.unwrap().into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    async fn restore(&self, target: Value) -> String {
        let path = format!("{}/restore", self.backup);
        let response = self.send(ALICE, Method::POST, &path, json!({ "restore": target })).await;
        response["restore"]["volume_id"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned()
    }

    async fn force_delete(&self, path: &str) {
        let action = json!({ "os-force_delete": {} });
        assert_eq!(self.send(ADMIN, Method::POST, &format!("{path}/action"), action).await, Value::Null);
    }

    async fn backup_status(&self) -> Value {
        self.send(ALICE, Method::GET, &self.backup, Value::Null).await["backup"]["status"].take()
    }
}

async fn status(cloud: &Cloud, volume: &str) -> Value {
    cloud.get(&format!("/v3/volumes/{volume}"), ALICE).await.body["volume"]["status"].take()
}

#[tokio::test]
async fn a_backup_is_available_again_only_when_all_its_volumes_are() {
    on_each_database(async |db| {
        let site = Site::new(db);
        let api = site.paused().await;
        let mut volumes = vec![api.restore(json!({})).await];
        assert_eq!(api.backup_status().await, "restoring");
        volumes.push(api.restore(json!({ "volume_id": api.volume })).await);
        let create = json!({ "volume": { "backup_id": api.backup.strip_prefix("backups/") } });
        let created = api.send(ALICE, Method::POST, "volumes", create).await;
        volumes.push(created["volume"]["id"].as_str().unwrap().to_owned());
        let deleted = format!("volumes/{}", api.restore(json!({})).await);
        api.force_delete(&deleted).await;
        assert_eq!(
            api.send(ALICE, Method::DELETE, &api.backup, Value::Null).await["badRequest"]["code"],
            400
        );
        assert_eq!(api.backup_status().await, "restoring");

        let cloud = site.start().await;
        cloud.wait(ALICE, &api.backup, "available").await;
        for volume in &volumes {
            assert_eq!(status(&cloud, volume).await, "available");
            assert_eq!(cloud.text(volume), "saved");
        }
        cloud.wait(ALICE, &deleted, "gone").await;
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_restore_that_is_refused_or_cannot_be_placed_leaves_the_backup_available() {
    on_each_database(async |db| {
        let api = Site::new(db).paused().await;
        let id = api.backup.strip_prefix("backups/");
        let too_far = json!({ "different_host": [api.volume] });
        let unplaced = json!({ "volume": { "backup_id": id }, "OS-SCH-HNT:scheduler_hints": too_far });
        assert!(api.send(ALICE, Method::POST, "volumes", unplaced).await["volume"]["id"].is_string());
        assert_eq!(api.backup_status().await, "available");
        api.send(ADMIN, Method::PUT, "os-quota-sets/a11ce", json!({ "quota_set": { "volumes": 2 } })).await;
        let path = format!("{}/restore", api.backup);
        assert!(api.send(ALICE, Method::POST, &path, json!({ "restore": {} })).await["restore"].is_null());
        assert_eq!(api.backup_status().await, "available");
    })
    .await;
}

#[tokio::test]
async fn restores_fail_if_their_backup_is_deleted_by_force() {
    on_each_database(async |db| {
        let site = Site::new(db);
        let api = site.paused().await;
        let volumes = [api.restore(json!({})).await, api.restore(json!({ "volume_id": api.volume })).await];
        api.force_delete(&api.backup).await;
        let cloud = site.start().await;
        for (volume, status) in volumes.iter().zip(["error", "error_restoring"]) {
            cloud.wait(ALICE, &format!("volumes/{volume}"), status).await;
        }
        assert_eq!(cloud.text(&api.volume), "changed", "its restore was cancelled before it began");

        let reset = async |token, volume: &str, status: &str| {
            let action = json!({ "os-reset_status": { "status": status } });
            cloud.post(&format!("/v3/volumes/{volume}/action"), token, action).await.status
        };
        assert_eq!(reset(ALICE, &volumes[0], "available").await, 403, "the new volume has no data");
        assert_eq!(reset(ALICE, &api.volume, "in-use").await, 403);
        assert_eq!(reset(ALICE, &api.volume, "available").await, 202);
        assert_eq!(status(&cloud, &api.volume).await, "available");
        assert_eq!(reset(ADMIN, &api.volume, "error").await, 202);
        assert_eq!(reset(ALICE, &api.volume, "available").await, 403, "an administrator set this status");
        cloud.end().await;
    })
    .await;
}
