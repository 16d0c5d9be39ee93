//! What a volume keeps on each way through images, snapshots, clones, backups, groups, back ends and projects.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use http::{Method, StatusCode};
use kodiak_service::db::Database;
use kodiak_service::testing::{on_each_database, skip_without_qemu, until};
use kodiak_volume::BackendSettings;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, BOB, Cloud};
use crate::encryption::secret_type;
use crate::images::serve_glance;

const UEFI: &str = "00000000-0000-4000-8000-000000000001";
const BIOS: &str = "00000000-0000-4000-8000-000000000002";
const UPLOADED: &str = "00000000-0000-4000-8000-000000000003";

/// Images by id, with their data. `tests/clients/test_volumes_attributes.py` uses the real image service.
type Images = Arc<Mutex<BTreeMap<String, (Value, Bytes)>>>;

fn image_service() -> Router {
    let image = |id: &str, firmware: &str, min_ram: u32| {
        let shown = json!({
            "id": id, "status": "active", "size": 4, "disk_format": "raw", "container_format": "bare", "min_disk": 1,
            "min_ram": min_ram, "hw_firmware_type": firmware,
        });
        (id.to_owned(), (shown, Bytes::from(firmware.to_owned())))
    };
    let create = async |State(images): State<Images>, Json(mut new): Json<Value>| {
        (new["id"], new["status"]) = (UPLOADED.into(), "queued".into());
        images.lock().insert(UPLOADED.into(), (new.clone(), Bytes::new()));
        (StatusCode::CREATED, Json(new))
    };
    let show =
        async |State(images): State<Images>, Path(id): Path<String>| Json(images.lock()[&id].0.clone());
    let read = async |State(images): State<Images>, Path(id): Path<String>| images.lock()[&id].1.clone();
    let write = async |State(images): State<Images>, Path(id): Path<String>, data: Bytes| {
        let mut shown = images.lock()[&id].0.clone();
        (shown["status"], shown["size"]) = ("active".into(), data.len().into());
        images.lock().insert(id, (shown, data));
    };
    Router::new()
        .route("/v2/images", post(create))
        .route("/v2/images/{id}", get(show))
        .route("/v2/images/{id}/file", get(read).put(write))
        .with_state(Arc::new(Mutex::new([image(UEFI, "uefi", 512), image(BIOS, "bios", 0)].into())))
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Clone,
    Snapshot,
    SnapshotBeforeReimage,
    SnapshotBeforeRetype,
    Revert,
    Image,
    Reimage,
    Restore,
    RestoreWithName,
    RestoreOverReimaged,
    CreateFromBackup,
    BackupOfOldSnapshot,
    ImportedRecord,
    Retype,
    Migration,
    Transfer,
    GroupCopy,
    OldGroupSnapshot,
}

/// Takes the volume `id` one way.
struct Trip<'a> {
    cloud: &'a Cloud,
    id: String,
}

impl Trip<'_> {
    async fn act(&self, token: &str, action: Value) {
        let response = self.cloud.post(&format!("/v3/volumes/{}/action", self.id), token, action).await;
        assert!(response.status.is_success(), "{response:?}");
        self.cloud.wait(ALICE, &format!("volumes/{}", self.id), "available").await;
    }

    async fn reimage(&self) {
        self.act(ALICE, json!({ "os-reimage": { "image_id": BIOS } })).await;
    }

    async fn save(&self, plural: &str) -> String {
        self.cloud.make(ALICE, plural, json!({ "volume_id": self.id })).await
    }

    async fn create(&self, source: Value) -> String {
        self.cloud.make(ALICE, "volumes", source).await
    }

    async fn restore(&self, token: &str, backup: &str, target: Value) -> String {
        let path = format!("backups/{backup}");
        let response =
            self.cloud.post(&format!("/v3/{path}/restore"), token, json!({ "restore": target })).await;
        self.cloud.wait(token, &path, "available").await;
        response.body["restore"]["volume_id"].as_str().unwrap().to_owned()
    }

    async fn export_and_import(&self) -> String {
        let snapshot = self.save("snapshots").await;
        self.save("backups").await;
        let request = json!({
            "volume_id": self.id, "snapshot_id": snapshot, "incremental": true, "container": "mine", "name": "b",
            "description": "nightly", "metadata": { "m": "1" },
        });
        let backup = self.cloud.make(ALICE, "backups", request).await;
        let path = format!("/v3/backups/{backup}");
        let before = self.cloud.get(&path, ADMIN).await.body["backup"].take();
        let record = self.cloud.get(&format!("{path}/export_record"), ADMIN).await.body;
        assert_eq!(self.cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 202);
        assert_eq!(self.cloud.post("/v3/backups/import_record", ADMIN, record).await.status, 201);
        self.cloud.wait(ADMIN, &format!("backups/{backup}"), "available").await;
        let after = self.cloud.get(&path, ADMIN).await.body["backup"].take();
        let kept =
            "name description metadata size volume_id snapshot_id is_incremental container data_timestamp";
        kept.split(' ').for_each(|key| assert_eq!(after[key], before[key], "{key}"));
        self.restore(ADMIN, &backup, json!({})).await
    }

    async fn transfer(&self) {
        let offer = json!({ "transfer": { "volume_id": self.id } });
        let offer = self.cloud.post("/v3/volume-transfers", ALICE, offer).await.body["transfer"].take();
        let path = format!("/v3/volume-transfers/{}/accept", offer["id"].as_str().unwrap());
        let accept = json!({ "accept": { "auth_key": offer["auth_key"] } });
        assert_eq!(self.cloud.post(&path, BOB, accept).await.status, 202);
    }

    async fn through_group(&self, by_snapshot: bool) -> String {
        let cloud = self.cloud;
        let group = cloud.make(ALICE, "groups", json!({ "group_type": "k", "volume_types": ["gold"] })).await;
        let add = json!({ "group": { "add_volumes": self.id } });
        assert_eq!(cloud.ask(Method::PUT, &format!("/v3/groups/{group}"), ALICE, add).await.status, 202);
        let mut source = json!({ "source_group_id": group });
        if by_snapshot {
            let snapshot = cloud.make(ALICE, "group_snapshots", json!({ "group_id": group })).await;
            source = json!({ "group_snapshot_id": snapshot });
            self.reimage().await;
        }
        let copy = cloud.post("/v3/groups/action", ALICE, json!({ "create-from-src": source })).await.body;
        let copy = copy["group"]["id"].as_str().unwrap();
        cloud.wait(ALICE, &format!("groups/{copy}"), "available").await;
        let members = cloud.get(&format!("/v3/volumes?group_id={copy}"), ALICE).await.body;
        members["volumes"][0]["id"].as_str().unwrap().to_owned()
    }

    /// Returns the volume at the end of the way.
    async fn through_backup(&self, way: Way) -> String {
        match way {
            Way::Restore => self.restore(ALICE, &self.save("backups").await, json!({})).await,
            Way::RestoreWithName => {
                self.restore(ALICE, &self.save("backups").await, json!({ "name": "mine" })).await
            }
            Way::CreateFromBackup => {
                self.create(json!({ "backup_id": self.save("backups").await, "metadata": { "own": "1" } }))
                    .await
            }
            Way::RestoreOverReimaged => {
                let backup = self.save("backups").await;
                self.reimage().await;
                let metadata = json!({ "later": "1", "backup_container": "offsite" });
                let change = json!({ "volume": { "name": "mine", "metadata": metadata } });
                let path = format!("/v3/volumes/{}", self.id);
                assert_eq!(self.cloud.ask(Method::PUT, &path, ALICE, change).await.status, 200);
                self.restore(ALICE, &backup, json!({ "volume_id": self.id })).await
            }
            Way::BackupOfOldSnapshot => {
                let request = json!({ "volume_id": self.id, "snapshot_id": self.save("snapshots").await });
                self.reimage().await;
                self.restore(ALICE, &self.cloud.make(ALICE, "backups", request).await, json!({})).await
            }
            _ => self.export_and_import().await,
        }
    }

    /// Returns the volume at the end of the way.
    async fn take(&self, way: Way) -> String {
        let retype =
            |kind: &str| json!({ "os-retype": { "new_type": kind, "migration_policy": "on-demand" } });
        match way {
            Way::Clone => return self.create(json!({ "source_volid": self.id })).await,
            Way::Snapshot | Way::SnapshotBeforeReimage | Way::SnapshotBeforeRetype => {
                let snapshot = self.save("snapshots").await;
                match way {
                    Way::SnapshotBeforeReimage => self.reimage().await,
                    Way::SnapshotBeforeRetype => self.act(ALICE, retype("__DEFAULT__")).await,
                    _ => {}
                }
                return self.create(json!({ "snapshot_id": snapshot })).await;
            }
            Way::Revert => {
                let snapshot = self.save("snapshots").await;
                self.reimage().await;
                self.act(ALICE, json!({ "revert": { "snapshot_id": snapshot } })).await;
            }
            Way::Image => {
                let upload = json!({ "image_name": "uploaded", "disk_format": "qcow2" });
                self.act(ALICE, json!({ "os-volume_upload_image": upload })).await;
                return self.create(json!({ "size": 1, "imageRef": UPLOADED, "volume_type": "gold" })).await;
            }
            Way::Reimage => {
                self.act(ALICE, json!({ "os-set_bootable": { "bootable": false } })).await;
                self.reimage().await;
            }
            Way::Retype => self.act(ALICE, retype("far")).await,
            Way::Migration => {
                self.act(ALICE, retype("__DEFAULT__")).await;
                self.act(ADMIN, json!({ "os-migrate_volume": { "host": "local@far#far" } })).await;
                let path = format!("/v3/volumes/{}", self.id);
                let host = async || {
                    self.cloud.get(&path, ADMIN).await.body["volume"]["os-vol-host-attr:host"].take()
                };
                until(host, |host| *host == "local@far#far").await;
            }
            Way::Transfer => self.transfer().await,
            Way::GroupCopy => return self.through_group(false).await,
            Way::OldGroupSnapshot => return self.through_group(true).await,
            _ => return Box::pin(self.through_backup(way)).await,
        }
        self.id.clone()
    }
}

/// The attributes that the table compares.
async fn attributes(cloud: &Cloud, volume: &str) -> Value {
    let shown = cloud.get(&format!("/v3/volumes/{volume}"), ADMIN).await.body["volume"].take();
    let image = &shown["volume_image_metadata"];
    json!({
        "status": shown["status"], "name": shown["name"], "description": shown["description"],
        "metadata": shown["metadata"], "type": shown["volume_type"], "encrypted": shown["encrypted"],
        "bootable": shown["bootable"], "image": image["image_id"], "firmware": image["hw_firmware_type"],
        "build": image["build"], "min_ram": image["min_ram"], "min_disk": image["min_disk"],
    })
}

/// Each way, and how the volume at its end differs from the one at its start.
fn table() -> Vec<(Way, Value)> {
    let new_volume = json!({ "name": null, "description": null, "metadata": {} });
    vec![
        (Way::Clone, new_volume.clone()),
        (Way::Snapshot, new_volume.clone()),
        (Way::SnapshotBeforeReimage, new_volume.clone()),
        (Way::SnapshotBeforeRetype, new_volume),
        (Way::Revert, json!({})),
        (Way::Image, json!({ "name": null, "description": null, "metadata": {}, "image": UPLOADED })),
        (Way::Reimage, json!({ "image": BIOS, "firmware": "bios", "build": null, "min_ram": "0" })),
        (Way::Restore, json!({})),
        (Way::RestoreWithName, json!({ "name": "mine" })),
        (
            Way::RestoreOverReimaged,
            json!({ "name": "mine", "metadata": { "k": "v", "backup_container": "offsite" } }),
        ),
        (Way::CreateFromBackup, json!({ "metadata": { "k": "v", "own": "1" } })),
        (Way::BackupOfOldSnapshot, json!({})),
        (Way::ImportedRecord, json!({})),
        (Way::Retype, json!({ "type": "far" })),
        (Way::Migration, json!({ "type": "__DEFAULT__" })),
        (Way::Transfer, json!({})),
        (Way::GroupCopy, json!({})),
        (Way::OldGroupSnapshot, json!({})),
    ]
}

async fn start(db: Database) -> Cloud {
    let folder = Arc::new(tempfile::tempdir().unwrap());
    let backends = ["disks", "far"]
        .map(|name| (name.into(), BackendSettings::File { folder: folder.path().join(name) }));
    let images = Some(serve_glance(image_service()).await);
    let cloud = Cloud::with(db, (folder, Arc::default()), images, backends.into()).await;
    for (name, backend) in [("gold", "disks"), ("far", "far")] {
        let kind =
            json!({ "volume_type": { "name": name, "extra_specs": { "volume_backend_name": backend } } });
        assert_eq!(cloud.post("/v3/types", ADMIN, kind).await.status, 200);
    }
    assert_eq!(
        cloud.post("/v3/group_types", ADMIN, json!({ "group_type": { "name": "k" } })).await.status,
        202
    );
    let unlimited = json!({ "quota_set": { "volumes": -1, "snapshots": -1, "backups": -1 } });
    assert_eq!(cloud.ask(Method::PUT, "/v3/os-quota-sets/a11ce", ADMIN, unlimited).await.status, 200);
    cloud
}

#[tokio::test(flavor = "multi_thread")]
async fn attributes_survive_every_round_trip() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let cloud = start(db).await;
        for (way, differences) in table() {
            let request = json!({
                "size": 1, "imageRef": UEFI, "volume_type": "gold", "name": "root", "description": "d",
                "metadata": { "k": "v" },
            });
            let trip = Trip { cloud: &cloud, id: cloud.make(ALICE, "volumes", request).await };
            trip.act(ALICE, json!({ "os-set_image_metadata": { "metadata": { "build": "7" } } })).await;
            let mut expected = json!({
                "status": "available", "name": "root", "description": "d", "metadata": { "k": "v" }, "type": "gold",
                "encrypted": false, "bootable": "true", "image": UEFI, "firmware": "uefi", "build": "7",
                "min_ram": "512", "min_disk": "1",
            });
            assert_eq!(attributes(&cloud, &trip.id).await, expected);
            expected.as_object_mut().unwrap().extend(differences.as_object().unwrap().clone());
            let end = Box::pin(trip.take(way)).await;
            assert_eq!(attributes(&cloud, &end).await, expected, "{way:?}");
        }
        cloud.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_volume_keeps_its_type_and_key() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let cloud = start(db).await;
        secret_type(&cloud).await;
        let encryption = async |volume: &str| {
            let mut shown = cloud.get(&format!("/v3/volumes/{volume}"), ADMIN).await.body["volume"].take();
            ["volume_type", "encrypted", "encryption_key_id"].map(|key| shown[key].take())
        };
        let id = cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "secret" })).await;
        let expected = encryption(&id).await;
        assert!(expected[0] == "secret" && expected[1] == true && expected[2].is_string(), "{expected:?}");
        let trip = Trip { cloud: &cloud, id };
        for way in [Way::Clone, Way::Snapshot, Way::Restore, Way::ImportedRecord, Way::Transfer] {
            assert_eq!(encryption(&Box::pin(trip.take(way)).await).await, expected, "{way:?}");
        }
        cloud.end().await;
    })
    .await;
}
