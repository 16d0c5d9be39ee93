//! Several processes over one database and one object store.

mod attached_failover;
mod following;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Record, Select, execute, rows};
use kodiak_service::log::Log;
use kodiak_service::nbd::{Client, Device};
use kodiak_service::objects::Objects;
use kodiak_service::peer::Peer;
use kodiak_service::queue::{Event, Queue, QueueSettings, Task};
use kodiak_service::testing::{MemoryObjects, on_each_database, until};
use kodiak_service::values;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{Dependencies, Hints, NewAttachment, Source, Volumes, Wanted, Who};
use crate::model::{Attachment, Service, Snapshot, SnapshotStatus, Volume, VolumeStatus};
use crate::tasks::Disconnect;
use crate::{BackendSettings, Deployment, Role, Settings};

struct Cluster {
    db: Database,
    objects: Arc<MemoryObjects>,
}

struct Node {
    volumes: Volumes,
    folder: tempfile::TempDir,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

fn who() -> Who {
    Who { project: "p".into(), user: "u".into(), request: String::new(), may_schedule: true }
}

impl Cluster {
    async fn node(&self, host: &str, role: Role) -> Node {
        let (db, folder) = (self.db.clone(), tempfile::tempdir().unwrap());
        let settings = Settings {
            host: host.into(),
            exports: folder.path().join("nbd"),
            backends: [("store".into(), BackendSettings::Object { capacity: 100 })].into(),
            ..Settings::default()
        };
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), self.objects.clone()).await.unwrap();
        let (containers, log) = (Arc::<MemoryObjects>::default(), Log::default());
        let given =
            Dependencies { db, queue: queue.clone(), chunks, containers, images: None, vault: None, log };
        let volumes = crate::open_as(Deployment::new(role, true), settings, given).await.unwrap();
        let ((stop, stopped), mut tasks) = (watch::channel(false), JoinSet::new());
        tasks.spawn(queue.background(stopped.clone()));
        tasks.spawn(volumes.clone().background(stopped));
        Node { volumes, folder, stop, tasks }
    }

    async fn get<R: Record>(&self, id: &str) -> R {
        R::get(&mut self.db.read().await.unwrap(), id).await.unwrap().unwrap()
    }

    async fn available(&self, id: &str) -> Volume {
        until(async || self.get::<Volume>(id).await, |volume| volume.status == VolumeStatus::Available).await
    }

    async fn multiattach(&self, node: &Node) -> Volume {
        let volume = self.available(&node.create().await.id).await;
        let multiattach = |volume: &mut Volume| {
            volume.multiattach = true;
            Ok(())
        };
        node.volumes.change(&volume, multiattach).await.unwrap();
        self.get(&volume.id).await
    }

    async fn member(&self, node: &Node, group: &str) -> Volume {
        let volume = self.available(&node.create().await.id).await;
        let mut db = self.db.write().await.unwrap();
        execute(&mut db, "UPDATE volumes SET group_id = $1 WHERE id = $2", values![group, volume.id])
            .await
            .unwrap();
        db.commit().await.unwrap();
        self.get(&volume.id).await
    }

    async fn host_of(&self, volume: &Volume) -> String {
        self.get::<Volume>(&volume.id).await.host.unwrap()
    }

    async fn expire_heartbeats(&self, host: &str) {
        let mut db = self.db.write().await.unwrap();
        let sql = "UPDATE volume_services SET updated_at = $1 WHERE host LIKE $2";
        execute(&mut db, sql, values![Timestamp(0), format!("{host}%")]).await.unwrap();
        db.commit().await.unwrap();
    }
}

impl Node {
    async fn end(self) {
        self.stop.send_replace(true);
        self.tasks.join_all().await;
    }

    async fn create(&self) -> Volume {
        let wanted = Wanted {
            name: None,
            description: None,
            size: Some(1),
            kind: None,
            source: Source::Nothing,
            group: None,
            zone: None,
            hints: Hints::default(),
            metadata: Default::default(),
        };
        let mut db = self.volumes.db.write().await.unwrap();
        let volume = self.volumes.create(&mut db, &who(), &wanted).await.unwrap();
        db.commit().await.unwrap();
        volume
    }

    async fn snapshot(&self, volume: &Volume) -> Snapshot {
        let (mut db, who) = (self.volumes.db.write().await.unwrap(), who());
        let wanted = (volume, None, None, Default::default());
        let snapshot = self.volumes.snapshot(&mut db, (&who, true), wanted).await.unwrap();
        db.commit().await.unwrap();
        snapshot
    }

    async fn attach(&self, volume: &Volume, host: &str) -> (Attachment, Client) {
        let new = NewAttachment { connector: Some(json!({ "host": host })), ..Default::default() };
        let attachment = self.volumes.attach(volume, new).await.unwrap();
        let connection: Value = serde_json::from_str(attachment.connection.as_deref().unwrap()).unwrap();
        let socket = UnixStream::connect(connection["socket"].as_str().unwrap()).await.unwrap();
        (attachment, Client::open(socket.into_split(), &volume.id).await.unwrap())
    }

    /// The server runs on the host of the same name.
    async fn attach_server(&self, volume: &Volume, server: &str) -> Attachment {
        let (instance, connector) =
            (Some(server.into()), Some(json!({ "host": server, "private_socket": true })));
        let attachment = self
            .volumes
            .attach(volume, NewAttachment { instance, connector, by_compute: true, mode: None })
            .await
            .unwrap();
        self.volumes.complete(&attachment).await.unwrap();
        attachment
    }

    async fn resume(&self, attachment: &Attachment) -> Option<Client> {
        let socket = self.volumes.resume_attachment(attachment.id.clone()).await.unwrap()?;
        Some(
            Client::open(UnixStream::connect(socket).await.unwrap().into_split(), &attachment.volume_id)
                .await
                .unwrap(),
        )
    }

    async fn write(&self, volume: &Volume, text: &'static str) {
        let (attachment, client) = self.attach(volume, "client").await;
        client.write(0, Bytes::from(text)).await.unwrap();
        self.volumes.detach(&attachment).await.unwrap();
    }

    async fn read(&self, volume: &Volume, host: &str) -> String {
        let (attachment, client) = self.attach(volume, host).await;
        let bytes = client.read(0..4).await.unwrap().concat();
        self.volumes.detach(&attachment).await.unwrap();
        String::from_utf8(bytes).unwrap()
    }

    async fn watch_silence(&self) {
        for _ in 0..=crate::manager::resume::SILENT_CHECKS {
            self.fail_over().await;
        }
    }

    async fn fail_over(&self) {
        self.volumes.fail_over(&mut HashMap::new(), Duration::ZERO).await.unwrap();
    }
}

async fn flushed(client: &Client, text: &'static str) -> bool {
    client.write(0, Bytes::from(text)).await.and(client.flush().await).is_ok()
}

async fn on_each_cluster(test: impl AsyncFn(Cluster)) {
    on_each_database(async |db| test(Cluster { db, objects: Arc::default() }).await).await;
}

#[tokio::test]
async fn a_volume_in_the_store_follows_its_client_and_migrates_without_a_copy() {
    on_each_cluster(async |cluster| {
        let (a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let volume = cluster.available(&a.create().await.id).await;
        assert_eq!(cluster.host_of(&volume).await, "a@store#store");
        a.write(&volume, "data").await;
        let snapshot = b.snapshot(&volume).await;
        let is_ready = |it: &Snapshot| it.status == SnapshotStatus::Available;
        until(async || cluster.get::<Snapshot>(&snapshot.id).await, is_ready).await;

        assert_eq!(b.read(&volume, "client").await, "data");
        assert_eq!(cluster.host_of(&volume).await, "b@store#store");
        assert_eq!(cluster.get::<Snapshot>(&snapshot.id).await.host, "b@store#store");
        assert_eq!(b.read(&volume, "a").await, "data");
        assert_eq!(cluster.host_of(&volume).await, "a@store#store");

        let other = cluster.available(&b.create().await.id).await;
        b.write(&other, "more").await;
        b.volumes.migrate(&who(), &other, "a@store").await.unwrap();
        assert_eq!(cluster.available(&other.id).await.host.unwrap(), "a@store#store");
        let sql = "SELECT volume FROM volume_leftovers";
        assert!(rows(&mut cluster.db.read().await.unwrap(), sql, values![]).await.unwrap().is_empty());
        assert_eq!(a.read(&other, "client").await, "more");

        a.volumes.open_connection(&other, json!({ "host": "a" })).await.unwrap();
        let refused = b.volumes.open_connection(&other, json!({ "host": "b" })).await.unwrap_err();
        assert!(refused.to_string().contains("attached on another node"), "{refused}");
        tokio::join!(a.end(), b.end());
    })
    .await;
}

#[tokio::test]
async fn a_client_that_a_peer_has_detached_cannot_write_beside_the_next_one() {
    on_each_cluster(async |cluster| {
        let a = cluster.node("a", Role::All).await;
        let b = cluster.node("b", Role::All).await;
        let volume = cluster.available(&a.create().await.id).await;
        let (attachment, old) = a.attach(&volume, "a").await;

        // As after an outage of the database.
        cluster.expire_heartbeats("a").await;
        b.volumes.detach(&attachment).await.unwrap();
        let (_attachment, new) = a.attach(&volume, "a").await;

        new.write(0, Bytes::from("new!")).await.unwrap();
        assert!(old.write(0, Bytes::from("late")).await.and(old.flush().await).is_err());
        assert_eq!(new.read(0..4).await.unwrap().concat(), b"new!");
    })
    .await;
}

#[tokio::test]
async fn a_peer_takes_over_volumes_and_jobs_but_waits_until_an_attached_volume_is_detached() {
    on_each_cluster(async |cluster| {
        let (a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let idle = cluster.available(&a.create().await.id).await;
        let attached = cluster.available(&a.create().await.id).await;
        a.write(&idle, "idle").await;
        let (attachment, client) = a.attach(&attached, "client").await;
        client.write(0, Bytes::from("used")).await.unwrap();
        client.flush().await.unwrap();
        drop(client);
        a.end().await;

        // The failure is not known yet.
        assert_eq!(cluster.available(&b.create().await.id).await.host.unwrap(), "b@store#store");
        let snapshot = b.snapshot(&idle).await;
        b.fail_over().await;
        assert_eq!(cluster.host_of(&idle).await, "a@store#store");

        cluster.expire_heartbeats("a").await;
        b.volumes.fail_over(&mut HashMap::new(), Duration::from_secs(15)).await.unwrap();
        assert_eq!(cluster.host_of(&idle).await, "a@store#store");
        b.fail_over().await;
        let is_ready = |it: &Snapshot| it.status == SnapshotStatus::Available;
        until(async || cluster.get::<Snapshot>(&snapshot.id).await, is_ready).await;
        assert_eq!(b.read(&idle, "client").await, "idle");
        assert_eq!(cluster.host_of(&attached).await, "a@store#store");

        b.volumes.detach(&attachment).await.unwrap();
        let (_attachment, client) = b.attach(&attached, "client").await;
        assert_eq!(client.read(0..4).await.unwrap().concat(), b"used");
        drop(client);

        // The failed node returns and finishes a detach that had timed out.
        let pool = Some("a@store#store".into());
        let stale = Disconnect { volume: attached.id.clone(), pool, attachment: None, last: true };
        let mut db = cluster.db.write().await.unwrap();
        stale.record(Event::Done, &mut db).await.unwrap();
        db.commit().await.unwrap();
        assert!(cluster.get::<Volume>(&attached.id).await.exported);
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_node_that_was_cut_off_cannot_write_to_a_volume_that_a_peer_has_attached() {
    on_each_cluster(async |cluster| {
        let (a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let volume = cluster.available(&a.create().await.id).await;
        let by_compute =
            NewAttachment { instance: Some("server".into()), by_compute: true, ..Default::default() };
        let attach = async |node: &Node| {
            let mut db = cluster.db.write().await.unwrap();
            let reserved = Volumes::reserve(&mut db, &volume, &by_compute).await.unwrap();
            db.commit().await.unwrap();
            let attachment =
                node.volumes.connect(&reserved, json!({ "private_socket": true })).await.unwrap();
            let connection: Value = serde_json::from_str(attachment.connection.as_deref().unwrap()).unwrap();
            let socket = UnixStream::connect(connection["socket"].as_str().unwrap()).await.unwrap();
            (attachment, Client::open(socket.into_split(), &volume.id).await.unwrap())
        };
        let (old, stale) = attach(&a).await;
        // A migration attaches through any node, and the export stays.
        let (second, _) = attach(&b).await;
        assert_eq!(cluster.host_of(&volume).await, "a@store#store");
        b.volumes.fence(&second, false).await.unwrap();
        stale.write(0, Bytes::from("old!")).await.unwrap();
        stale.flush().await.unwrap();

        // The node takes no more jobs, but keeps serving its client.
        let Node { volumes: cut_off, folder: _folder, mut tasks, stop: _stop } = a;
        tasks.shutdown().await;
        cluster.expire_heartbeats("a").await;
        b.volumes.fence(&old, true).await.unwrap();
        let (new, client) = attach(&b).await;
        assert_eq!(client.read(0..4).await.unwrap().concat(), b"old!");
        client.write(0, Bytes::from("new!")).await.unwrap();
        client.flush().await.unwrap();
        assert!(stale.write(0, Bytes::from("late")).await.and(stale.flush().await).is_err());

        // The node returns. Its first attempt may fail to flush the write above.
        let backend = &cut_off.backends[0];
        until(async || backend.remove_stale_sockets(None).await, Result::is_ok).await.unwrap();
        assert!(UnixStream::connect(backend.exports.private_socket(&old.id)).await.is_err());
        b.volumes.fence(&new, true).await.unwrap();
        assert_eq!(b.read(&volume, "client").await, "new!");
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_second_process_with_the_same_host_name_stands_by() {
    on_each_cluster(async |cluster| {
        let (first, second) =
            (cluster.node("local", Role::All).await, cluster.node("local", Role::All).await);
        assert!(*first.volumes.runs_backends.borrow() && !*second.volumes.runs_backends.borrow());
        let volume = cluster.available(&second.create().await.id).await;
        let (attachment, client) = second.attach(&volume, "client").await;
        assert!(attachment.connection.unwrap().contains(first.folder.path().to_str().unwrap()));
        drop(client);

        first.end().await;
        second.volumes.greet().await.unwrap();
        cluster.available(&second.create().await.id).await;
        second.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_api_process_and_a_worker_serve_a_volume_together() {
    on_each_cluster(async |cluster| {
        let (api, worker) = (cluster.node("api", Role::Api).await, cluster.node("w", Role::Worker).await);
        let volume = cluster.available(&api.create().await.id).await;
        api.write(&volume, "data").await;
        assert_eq!(api.read(&volume, "client").await, "data");
        assert!(!api.folder.path().join("nbd").exists());
        let services = Select::<Service>::new().order("id".into());
        let services = services.all(&mut cluster.db.read().await.unwrap()).await.unwrap();
        let ids: Vec<&str> = services.iter().map(|service| service.id.as_str()).collect();
        assert_eq!(ids, ["cinder-backup w", "cinder-scheduler api", "cinder-volume w@store"]);
        tokio::join!(api.end(), worker.end());
    })
    .await;
}

#[tokio::test]
async fn events_are_left_to_the_process_that_has_a_compute_service() {
    on_each_cluster(async |cluster| {
        let (a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        assert!(*b.volumes.takes_events.borrow());
        a.volumes.send_events_to(
            Peer::at("compute", "http://127.0.0.1:9", kodiak_auth::Secret::new("t")).unwrap(),
        );
        let takers = async || {
            a.volumes.greet().await.unwrap();
            b.volumes.greet().await.unwrap();
            (*a.volumes.takes_events.borrow(), *b.volumes.takes_events.borrow())
        };
        until(takers, |takers| *takers == (true, false)).await;
        tokio::join!(a.end(), b.end());
    })
    .await;
}

#[tokio::test]
async fn a_checkpoint_waits_neither_for_long_jobs_nor_for_broken_disks() {
    on_each_cluster(async |cluster| {
        let node = cluster.node("a", Role::All).await;
        let create = async || cluster.available(&node.create().await.id).await;
        let (good, stuck, gone, busy) = (create().await, create().await, create().await, create().await);
        // This store allows no deltas, so a write into a lost chunk cannot fold.
        let (_, client) = node.attach(&stuck, "a").await;
        client.write(0, vec![1; 256 << 10].into()).await.unwrap();
        client.flush().await.unwrap();
        for name in cluster.objects.names() {
            cluster.objects.delete(&name).await.unwrap();
        }
        assert!(!flushed(&client, "part").await);
        let backend = node.volumes.backends[0].clone();
        node.attach(&gone, "a").await;
        backend.driver.delete(&crate::drivers::Disk::Volume(gone.id.clone())).await.unwrap();
        backend.exports.stop(&gone.id).await.unwrap();
        node.attach(&good, "a").await;
        let detached = create().await;
        let unfolded = backend.driver.open(&crate::drivers::Disk::Volume(detached.id.clone())).await.unwrap();
        unfolded.keep_unflushed().await.unwrap();
        unfolded.write(0, "logged".into()).await.unwrap();
        drop(unfolded);
        let held = backend.exports.pause(&busy.id).await.unwrap();
        let mut snapshots = Vec::new();
        for _ in 0..9 {
            snapshots.push(node.snapshot(&busy).await);
        }

        let settled = crate::settle_disks(&cluster.db, &backend.queue).await.unwrap();
        assert_eq!(settled, [good, detached].map(|it| format!("store/volume-{}", it.id)).into());
        assert_eq!(cluster.get::<Snapshot>(&snapshots[0].id).await.status, SnapshotStatus::Creating);
        drop((held, client));
        node.end().await;
    })
    .await;
}
