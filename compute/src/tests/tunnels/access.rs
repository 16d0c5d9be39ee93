//! Which host gets which tunnel, in each state of a server. No worker runs, so each state stays as it was written.

use std::net::IpAddr;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kodiak_service::db::Record;
use kodiak_service::testing::{on_each_database, until};
use kodiak_service::{Error, Result};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::{dial_as, open_export};
use crate::clients::Acting;
use crate::hypervisor::SnapshotUpload;
use crate::model::MigrationId;
use crate::model::action::Actor;
use crate::model::devices::{BoundPort, NicMapping, PortSource, VolumeConnection, VolumeMapping};
use crate::model::guest::{BaseImage, Command, ImageId, Nic, ServerId};
use crate::model::migration::{MigrationKind, Move};
use crate::model::plan::Step;
use crate::model::server::{Details, Server};
use crate::model::state::{Verb, VmState};
use crate::tests::cloud::{ALICE, Cloud, sqlite};
use crate::tunnel::{Endpoint, RemoteSnapshots, Tunnel};
use crate::{Settings, store};

const HOSTS: [&str; 3] = ["a", "b", "c"];
/// The epoch since which the server has been on its host.
const EPOCH: i64 = 5;
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 9));

/// A server on host `a` with an image, a volume and a port.
struct Scene {
    cloud: Cloud,
    server: Server,
    /// Stands for the volume's export.
    _echo: JoinSet<()>,
    _folder: tempfile::TempDir,
}

impl Scene {
    async fn new(db: kodiak_service::db::Database) -> Scene {
        let (cloud, folder) =
            (Cloud::without_workers(db, Settings::default()).await, tempfile::tempdir().unwrap());
        let compute = &cloud.compute;
        let image =
            compute.clients.images.get(Acting::Service, &cloud.image).await.unwrap().unwrap().data_key();
        compute.base_images.pin(&image).await.unwrap();
        let flavor = store::get(&mut compute.db.read().await.unwrap(), "flavor", "1").await.unwrap();
        let mut server = Server::new("a11ce", "member-a11ce", "web", Details::new(flavor));
        (server.host, server.vm_state) = (Some("a".into()), VmState::Active);

        let port = json!({ "network_id": cloud.network, "device_id": server.id, "fixed_ips": [{ "ip_address": ADDRESS }] });
        let port = cloud.post(ALICE, "/v2.0/ports", json!({ "port": port })).await.id();
        let nic = Nic {
            port: port.into(),
            network: cloud.network.as_str().into(),
            mac: String::new(),
            mtu: 1400,
            is_leased: false,
        };
        let source = PortSource::Existing(nic.port.clone());
        let port = Some(BoundPort { nic, network_name: String::new(), addresses: Vec::new() });
        let socket = folder.path().join("export");
        let (export, mut echo) = (UnixListener::bind(&socket).unwrap(), JoinSet::new());
        echo.spawn(async move {
            loop {
                let (mut reader, mut writer) = export.accept().await.unwrap().0.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
            }
        });
        let connection = VolumeConnection {
            socket,
            export: "v".into(),
            read_only: false,
            shareable: false,
            limits: [].into(),
        };

        let details = &mut server.details.0;
        (details.epoch, details.host_epoch) = (EPOCH, EPOCH);
        details.root = Some(BaseImage { id: image, format: "raw".into(), virtual_size: 5120 });
        details.nics = vec![NicMapping { port, ..NicMapping::new(source, None) }];
        details.volumes = vec![VolumeMapping {
            volume: Some("v".into()),
            connection: Some(connection),
            ..VolumeMapping::empty()
        }];
        let mut db = compute.db.write().await.unwrap();
        store::servers::insert(&mut db, &mut server).await.unwrap();
        db.commit().await.unwrap();
        Scene { cloud, server, _echo: echo, _folder: folder }
    }

    /// Stores the original server with a change.
    async fn set(&self, change: impl FnOnce(&mut Server)) {
        let mut server = self.server.clone();
        change(&mut server);
        server.derive();
        let mut db = self.cloud.compute.db.write().await.unwrap();
        server.update(&mut db).await.unwrap();
        db.commit().await.unwrap();
    }

    fn volume(&self, epoch: i64) -> Tunnel {
        Tunnel::Volume { server: self.server.id.clone(), volume: "v".into(), epoch, protects_writes: true }
    }

    async fn is_admitted(&self, host: &'static str, tunnel: Tunnel) -> bool {
        let is_relay = matches!(tunnel, Tunnel::Host { .. });
        match dial_as(&self.cloud.compute, host).dial(tunnel).await {
            Ok(_) => true,
            // It was authorized, and this process has no gateway that the other host could dial.
            Err(Error::Unavailable(message)) if is_relay && message.contains("no gateway") => true,
            Err(Error::Refused(_) | Error::NotFound { .. }) => false,
            Err(error) => panic!("{error:?}"),
        }
    }

    /// The hosts that get the tunnel, as one word.
    async fn admitted(&self, tunnel: Tunnel) -> String {
        let mut admitted = String::new();
        for host in HOSTS {
            if self.is_admitted(host, tunnel.clone()).await {
                admitted += host;
            }
        }
        admitted
    }

    async fn readers_of(&self, image: &str) -> String {
        let mut readers = String::new();
        for host in HOSTS {
            if open_export(&*dial_as(&self.cloud.compute, host), Tunnel::Images, image).await.is_ok() {
                readers += host;
            }
        }
        readers
    }

    /// Every relay that is admitted, as `a>b`.
    async fn relays(&self, endpoint: fn(ServerId) -> Endpoint) -> String {
        let mut relays = String::new();
        for to in HOSTS {
            let tunnel = Tunnel::Host { host: to.into(), endpoint: endpoint(self.server.id.clone()) };
            relays.extend(self.admitted(tunnel).await.chars().map(|from| format!("{from}>{to}")));
        }
        relays
    }

    /// Orders the server's host to take a snapshot.
    async fn begin_snapshot(&self) -> ImageId {
        let body = json!({ "name": "copy", "disk_format": "raw", "container_format": "bare" });
        let image = ImageId::from(self.cloud.post(ALICE, "/v2/images", body).await.id());
        let actor = Actor {
            project: "a11ce".into(),
            user: "member-a11ce".into(),
            user_name: None,
            request: "req".into(),
        };
        let steps = vec![Step::Guest(Command::Snapshot { image: image.clone() })];
        let edit = self.cloud.compute.edit(&self.server.id).await.unwrap();
        edit.begin(&actor, Verb::Snapshot, steps).await.unwrap();
        image
    }
}

/// A move from `a` to `b`, with the server on `host`.
fn moving(server: &mut Server, kind: MigrationKind, host: &str) {
    let (source, target, epoch) = ("a".into(), "b".into(), EPOCH + 1);
    let (id, state_before) = (MigrationId::random(), VmState::Active);
    let details = &mut server.details.0;
    details.moving = Some(Move {
        id,
        kind,
        source,
        target,
        other_zone: None,
        epoch,
        state_before,
        has_arrived: false,
        retries: 0,
        is_fenced: false,
        interrupted: None,
    });
    details.epoch = epoch;
    if host == "b" {
        details.host_epoch = epoch;
    }
    server.host = Some(host.into());
}

/// A state of the server, then the hosts that get: its image, its volume at the old epoch, its volume at the next
/// epoch, its metadata, a relay to `Disks`, and a relay to the endpoints of a live migration.
type Case = (&'static str, fn(&mut Server), [&'static str; 6]);

const CASES: [Case; 11] = [
    ("placed", |_| {}, ["a", "a", "a", "a", "", ""]),
    ("detaching", |it| it.details.volumes[0].unplugged = true, ["a", "a", "a", "a", "", ""]),
    ("detached", |it| it.details.volumes[0].connection = None, ["a", "", "", "a", "", ""]),
    ("placed anew", |it| it.details.host_epoch += 1, ["a", "", "a", "a", "", ""]),
    ("cold, copying", |it| moving(it, MigrationKind::Cold, "a"), ["ab", "a", "a", "a", "b>a", ""]),
    ("cold, switched", |it| moving(it, MigrationKind::Cold, "b"), ["ab", "", "b", "b", "", ""]),
    ("live, copying", |it| moving(it, MigrationKind::Live, "a"), ["ab", "a", "ab", "ab", "a>b", "a>b"]),
    ("live, switched", |it| moving(it, MigrationKind::Live, "b"), ["ab", "", "b", "b", "", ""]),
    ("evacuating", |it| moving(it, MigrationKind::Evacuation, "b"), ["ab", "", "b", "b", "", ""]),
    ("shelved", |it| it.host = None, [""; 6]),
    ("deleted", |it| it.vm_state = VmState::Deleted, [""; 6]),
];

#[tokio::test]
async fn a_host_gets_only_the_tunnels_of_its_own_servers() {
    on_each_database(async |db| {
        let scene = Scene::new(db).await;
        let image = scene.server.details.root.clone().unwrap();
        let metadata = Tunnel::Metadata { network: scene.cloud.network.as_str().into(), address: ADDRESS };
        for (name, change, [images, old, new, guest, disks, live]) in CASES {
            scene.set(change).await;
            assert_eq!(scene.readers_of(&image.id).await, images, "{name}");
            assert_eq!(scene.admitted(scene.volume(EPOCH)).await, old, "{name}");
            assert_eq!(scene.admitted(scene.volume(EPOCH + 1)).await, new, "{name}");
            assert_eq!(scene.admitted(metadata.clone()).await, guest, "{name}");
            assert_eq!(scene.relays(Endpoint::Disks).await, disks, "{name}");
            for endpoint in [Endpoint::Libvirt, Endpoint::MigrationMemory, Endpoint::MigrationDisks] {
                assert_eq!(scene.relays(endpoint).await, live, "{name}");
            }
            assert_eq!(scene.relays(Endpoint::Console).await, "", "{name}");
        }

        scene.set(|it| it.details.root = None).await;
        assert_eq!(scene.readers_of(&image.id).await, "");
        scene.set(|it| (it.details.root, it.details.rescue) = (None, Some(image.clone()))).await;
        assert_eq!(scene.readers_of(&image.id).await, "a");
        for unknown in [
            Tunnel::Volume {
                server: scene.server.id.clone(),
                volume: "other".into(),
                epoch: EPOCH,
                protects_writes: true,
            },
            Tunnel::Volume {
                server: ServerId::random(),
                volume: "v".into(),
                epoch: EPOCH,
                protects_writes: true,
            },
            Tunnel::Snapshot { image: scene.cloud.image.as_str().into() },
            Tunnel::Callback { gateway: String::new(), ticket: String::new() },
        ] {
            assert_eq!(scene.admitted(unknown.clone()).await, "", "{unknown:?}");
        }
        let image = scene.begin_snapshot().await;
        assert_eq!(scene.admitted(Tunnel::Snapshot { image: scene.cloud.image.as_str().into() }).await, "");
        assert_eq!(scene.admitted(Tunnel::Snapshot { image }).await, "a");
        // This node has neither, so the host should try another gateway.
        for tunnel in [Tunnel::Southbound, Tunnel::Network] {
            let opened = dial_as(&scene.cloud.compute, "a").dial(tunnel).await;
            assert!(matches!(opened.err(), Some(Error::Unavailable(_))));
        }
        scene.cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_open_volume_tunnel_closes_when_its_server_has_moved() {
    let (_folder, db) = sqlite().await;
    let scene = Scene::new(db).await;
    let mut tunnel = dial_as(&scene.cloud.compute, "a").dial(scene.volume(EPOCH)).await.unwrap();
    tunnel.write_u8(7).await.unwrap();
    assert_eq!(tunnel.read_u8().await.unwrap(), 7);
    scene.set(|it| moving(it, MigrationKind::Live, "b")).await;
    assert!(tunnel.read_u8().await.is_err());
    scene.cloud.end().await;
}

#[tokio::test]
async fn only_a_complete_snapshot_becomes_an_image() {
    let (_folder, db) = sqlite().await;
    let scene = Scene::new(db).await;
    // The disk is as large as its image.
    scene.set(|it| it.details.flavor.root_gib = 0).await;
    let (image, dial) = (scene.begin_snapshot().await, dial_as(&scene.cloud.compute, "a"));
    let stored = async || scene.cloud.get(ALICE, &format!("/v2/images/{image}")).await.ok();
    let status_becomes = async |status: &str| until(&stored, |shown| shown["status"] == status).await;

    let mut cut = dial.dial(Tunnel::Snapshot { image: image.clone() }).await.unwrap();
    cut.write_all(b"\0\0\0\x04data").await.unwrap();
    status_becomes("saving").await;
    drop(cut);
    status_becomes("queued").await;

    let snapshots = RemoteSnapshots::new(dial);
    let upload =
        async |pieces: Vec<Result<Bytes>>| snapshots.upload(&image, stream::iter(pieces).boxed()).await;
    let piece = |length: usize| Ok(Bytes::from(vec![1; length]));
    let unreadable = upload(vec![piece(100), Err(Error::Conflict("unreadable".into()))]).await;
    assert_eq!(unreadable.unwrap_err().to_string(), "unreadable");
    assert!(upload(vec![piece(3 << 20)]).await.is_err(), "it is larger than the disk");

    // The image service may still be discarding the last attempt.
    until(async || upload(vec![piece(1 << 20), piece(0), piece(100)]).await, Result::is_ok).await.unwrap();
    assert_eq!(status_becomes("active").await["size"], (1 << 20) + 100);
    // A repeated command finds its work done.
    upload(vec![piece(1 << 20)]).await.unwrap();
    scene.cloud.end().await;
}
