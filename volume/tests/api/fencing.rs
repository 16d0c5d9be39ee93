//! Deleting an attachment that has a private socket shuts its client out for good.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use kodiak_service::db::Database;
use kodiak_service::nbd::{Client, Device};
use kodiak_service::testing::{MemoryObjects, on_each_database, skip_without_qemu, until};
use kodiak_volume::BackendSettings;
use serde_json::{Value, json};
use tokio::net::UnixStream;

use crate::cloud::{ADMIN, ALICE, COMPUTE, Cloud};
use crate::encryption::secret_type;

struct Attached {
    path: String,
    socket: String,
    volume: String,
}

impl Attached {
    async fn new(cloud: &Cloud, volume: &str) -> Attached {
        let connector = json!({ "host": "h", "private_socket": true });
        let body = json!({ "volume_uuid": volume, "instance_uuid": "server", "connector": connector });
        let created = cloud.post("/v3/attachments", COMPUTE, json!({ "attachment": body })).await;
        assert_eq!(created.status, 200, "{created:?}");
        let attachment = &created.body["attachment"];
        Attached {
            path: format!("/v3/attachments/{}", attachment["id"].as_str().unwrap()),
            socket: attachment["connection_info"]["socket"].as_str().unwrap().into(),
            volume: volume.into(),
        }
    }

    async fn open(&self) -> Option<Client> {
        Client::open(UnixStream::connect(&self.socket).await.ok()?.into_split(), &self.volume).await.ok()
    }

    async fn open_once_served(&self) -> Client {
        until(async || self.open().await.is_some(), |served| *served).await;
        self.open().await.unwrap()
    }

    async fn delete(&self, cloud: &Cloud, query: &str) {
        let deleted = cloud.ask(Method::DELETE, &format!("{}{query}", self.path), COMPUTE, Value::Null).await;
        assert_eq!(deleted.status, 200, "{deleted:?}");
    }
}

async fn write(client: &Client, text: &'static str) -> bool {
    client.write(0, Bytes::from(text)).await.is_ok()
}

async fn read(client: &Client) -> Vec<u8> {
    client.read(0..3).await.unwrap().concat()
}

/// The disks and the object store, which outlive the service.
type Storage = (Arc<tempfile::TempDir>, Arc<MemoryObjects>);

fn storage() -> Storage {
    (Arc::new(tempfile::tempdir_in("/var/tmp").unwrap()), Arc::default())
}

async fn start(db: &Database, storage: &Storage, backend: BackendSettings) -> Cloud {
    Cloud::with(db.clone(), storage.clone(), None, [("only".into(), backend)].into()).await
}

fn files(storage: &Storage) -> BackendSettings {
    BackendSettings::File { folder: storage.0.path().join("disks") }
}

const OBJECTS: BackendSettings = BackendSettings::Object { capacity: 10 };

/// The old client keeps writing while its attachment is deleted, with and without another attachment on the export.
async fn assert_fenced(cloud: &Cloud, volume: &str) {
    let mut old = Attached::new(cloud, volume).await;
    for overlaps in [true, false] {
        let early = if overlaps { Some(Attached::new(cloud, volume).await) } else { None };
        let stale = old.open().await.unwrap();
        assert!(write(&stale, "old").await);
        tokio::join!(async { while write(&stale, "old").await {} }, old.delete(cloud, ""));
        let new = match early {
            Some(new) => new,
            None => Attached::new(cloud, volume).await,
        };
        let client = new.open().await.unwrap();
        assert_eq!(read(&client).await, b"old");
        assert!(write(&client, "new").await);
        assert!(!write(&stale, "old").await && old.open().await.is_none());
        assert_eq!(read(&client).await, b"new");
        old = new;
    }
    old.delete(cloud, "").await;
    cloud.wait(ALICE, &format!("volumes/{volume}"), "available").await;
    assert_eq!(std::fs::read_dir(cloud.folder.path().join("nbd")).unwrap().count(), 0);
}

/// Every driver is served in one of these ways: by `qemu-nbd`, in process, or in process through a `qemu-nbd`.
#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_attachment_is_fenced_on_every_kind_of_export() {
    if skip_without_qemu() {
        return;
    }
    for in_store in [false, true] {
        on_each_database(async |db| {
            let storage = storage();
            let cloud = start(&db, &storage, if in_store { OBJECTS } else { files(&storage) }).await;
            assert_fenced(&cloud, &cloud.volume(ALICE).await).await;
            secret_type(&cloud).await;
            let encrypted = cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "secret" })).await;
            assert_fenced(&cloud, &encrypted).await;
            cloud.end().await;
        })
        .await;
    }
}

#[tokio::test]
async fn a_fence_holds_across_restarts() {
    if skip_without_qemu() {
        return;
    }
    for in_store in [false, true] {
        on_each_database(async |db| {
            let storage = storage();
            let restart =
                async || start(&db, &storage, if in_store { OBJECTS } else { files(&storage) }).await;
            let cloud = restart().await;
            let volume = cloud.volume(ALICE).await;
            let (old, new) = (Attached::new(&cloud, &volume).await, Attached::new(&cloud, &volume).await);
            let before = old.open().await.unwrap();
            cloud.end().await;

            let cloud = restart().await;
            // qemu-nbd has outlived the service with its connection.
            let stale = if in_store { old.open_once_served().await } else { before };
            assert!(write(&stale, "old").await);
            old.delete(&cloud, "").await;
            assert!(!write(&stale, "bad").await);
            cloud.end().await;

            // As after a reboot with the folder on a tmpfs.
            std::fs::remove_file(&new.socket).unwrap();
            let cloud = restart().await;
            assert_eq!(read(&new.open_once_served().await).await, b"old");
            assert!(old.open().await.is_none());
            new.delete(&cloud, "").await;
            cloud.end().await;
        })
        .await;
    }
}

#[tokio::test]
async fn keep_connections_spares_other_clients_and_a_reset_fences_too() {
    on_each_database(async |db| {
        let cloud = start(&db, &storage(), OBJECTS).await;
        let volume = cloud.volume(ALICE).await;
        let (leaving, staying) = (Attached::new(&cloud, &volume).await, Attached::new(&cloud, &volume).await);
        let client = staying.open().await.unwrap();
        leaving.delete(&cloud, "?keep_connections=true").await;
        assert!(write(&client, "old").await && leaving.open().await.is_none());

        let reset = json!({ "os-reset_status": { "status": "available", "attach_status": "detached" } });
        assert_eq!(cloud.act(&volume, ADMIN, reset).await, 202);
        let new = Attached::new(&cloud, &volume).await;
        assert!(!write(&client, "bad").await && staying.open().await.is_none());
        assert_eq!(read(&new.open().await.unwrap()).await, b"old");

        let connector = json!({ "connector": { "private_socket": true } });
        let other = cloud.volume(ALICE).await;
        assert_eq!(cloud.act(&other, ALICE, json!({ "os-initialize_connection": connector })).await, 400);
        cloud.end().await;
    })
    .await;
}
