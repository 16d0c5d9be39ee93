//! Volumes through the gateway's TLS listener, with an NBD client in place of QEMU.

use std::path::Path;

use bytes::Bytes;
use kodiak_host::Host;
use kodiak_service::Error;
use kodiak_service::nbd::{Client, Device};
use kodiak_service::testing::until;
use serde_json::json;
use tokio::net::UnixStream;

use super::open_export;
use crate::model::server::Server;
use crate::tests::cloud::{ADMIN, ALICE, Cloud};
use crate::tests::hosts::{on_each_hosts, on_hosts};
use crate::tunnel::{Tunnel, VolumeSockets};

pub async fn boot_with(cloud: &Cloud, volume: &str) -> Server {
    let disks = json!([{ "source_type": "volume", "destination_type": "volume", "uuid": volume }]);
    cloud.settled(&cloud.boot_on("h1", json!({ "block_device_mapping_v2": disks })).await).await
}

fn tunnel(server: &Server, volume: &str) -> Tunnel {
    Tunnel::Volume {
        server: server.id.clone(),
        volume: volume.into(),
        epoch: server.epoch(),
        protects_writes: true,
    }
}

async fn write(client: &Client, text: &'static str) -> bool {
    client.write(0, Bytes::from(text)).await.is_ok()
}

async fn read(client: &Client) -> Vec<u8> {
    client.read(0..3).await.unwrap().concat()
}

async fn evacuate(cloud: &Cloud, id: &str, from: &str, to: &str) -> Server {
    cloud.stop_host(from).await;
    cloud.set_service(from, json!({ "forced_down": true })).await;
    let path = format!("/v2.1/servers/{id}/action");
    cloud.post(ADMIN, &path, json!({ "evacuate": { "host": to } })).await.ok();
    let server = cloud.settled(id).await;
    assert_eq!(server.host.as_deref(), Some(to), "{:?}", server.details.fault);
    server
}

#[tokio::test]
async fn an_evacuated_host_cannot_write_through_an_old_tunnel_or_a_new_one() {
    on_each_hosts(&["h1", "h2"], async |cloud: &Cloud| {
        let (volume, h1, h2) = (cloud.new_volume().await, cloud.dial("h1"), cloud.dial("h2"));
        let before = boot_with(cloud, &volume).await;
        let stale = open_export(&*h1, tunnel(&before, &volume), &volume).await.unwrap();
        assert!(write(&stale, "old").await);
        let keep_writing = async { while write(&stale, "old").await {} };
        let ((), after) = tokio::join!(keep_writing, evacuate(cloud, &before.id, "h1", "h2"));

        let client = open_export(&*h2, tunnel(&after, &volume), &volume).await.unwrap();
        assert_eq!(read(&client).await, b"old");
        assert!(write(&client, "new").await && !write(&stale, "bad").await);
        for server in [&before, &after] {
            assert_eq!(h1.dial(tunnel(server, &volume)).await.err().unwrap().status(), 403);
        }
        assert_eq!(read(&client).await, b"new");

        // The server comes back, and a guest of the first placement is still shut out.
        cloud.start_host("h1").await;
        cloud.set_service("h1", json!({ "forced_down": false })).await;
        let back = evacuate(cloud, &before.id, "h2", "h1").await;
        assert_eq!(h1.dial(tunnel(&before, &volume)).await.err().unwrap().status(), 403);
        assert_eq!(read(&open_export(&*h1, tunnel(&back, &volume), &volume).await.unwrap()).await, b"new");
    })
    .await;
}

/// Compute's rows still admit the host here, as they would for a gateway that has lost the database.
#[tokio::test]
async fn the_volume_service_fences_a_host_that_the_gateway_still_admits() {
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let (volume, h1) = (cloud.new_volume().await, cloud.dial("h1"));
        let server = boot_with(cloud, &volume).await;
        let stale = open_export(&*h1, tunnel(&server, &volume), &volume).await.unwrap();
        assert!(write(&stale, "old").await);

        let (volumes, id) = (cloud.compute.clients.volumes().unwrap(), volume.as_str().into());
        let new = volumes.reserve(&server, &id, "second").await.unwrap();
        volumes.detach_except(&server, &id, &new).await.unwrap();
        assert!(!write(&stale, "bad").await);
        let socket = volumes.connect(&server, &new, "vdb").await.unwrap().socket;
        assert!(matches!(h1.dial(tunnel(&server, &volume)).await.err(), Some(Error::Unavailable(_))));
        assert_eq!(read(&connect(&socket, &volume).await.unwrap()).await, b"old");
    })
    .await;
}

#[tokio::test]
async fn the_gateway_keeps_a_read_only_volume_read_only() {
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let volume = cloud.new_volume().await;
        let flag = json!({ "os-update_readonly_flag": { "readonly": true } });
        cloud.post(ALICE, &format!("/v3/volumes/{volume}/action"), flag).await.ok();
        let server = boot_with(cloud, &volume).await;
        let client = open_export(&*cloud.dial("h1"), tunnel(&server, &volume), &volume).await.unwrap();
        assert!(!client.is_writable() && !write(&client, "bad").await);
        assert_eq!(read(&client).await, [0; 3]);

        let (volumes, id) = (cloud.compute.clients.volumes().unwrap(), volume.as_str().into());
        let new = volumes.reserve(&server, &id, "second").await.unwrap();
        volumes.detach_except(&server, &id, &new).await.unwrap();
        assert!(client.read(0..3).await.is_err() && client.is_closed(), "the host must dial again");
    })
    .await;
}

async fn connect(socket: &Path, volume: &str) -> Option<Client> {
    Client::open(UnixStream::connect(socket).await.ok()?.into_split(), volume).await.ok()
}

#[tokio::test]
async fn volume_sockets_come_back_after_a_restart_until_they_are_released() {
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let (volume, folder) = (cloud.new_volume().await, tempfile::tempdir().unwrap());
        let guest = boot_with(cloud, &volume).await.guest(false);
        let host =
            Host::new(kodiak_host::Settings { folder: folder.path().join("host"), ..Default::default() });
        let on_its_node = VolumeSockets::on_control_node(host.clone(), cloud.dial("h1"), folder.path(), true);
        assert_eq!(on_its_node.localize(&guest).await.unwrap(), guest);
        let arrived = on_its_node.localize_incoming(&guest).await.unwrap();
        assert!(arrived != guest && on_its_node.localize(&guest).await.unwrap() == arrived);
        on_its_node.release(&guest.id, &[]).await.unwrap();
        let mut sharing = guest.clone();
        sharing.volumes[0].shareable = true;
        assert_ne!(on_its_node.localize(&sharing).await.unwrap(), sharing);
        on_its_node.release(&guest.id, &[]).await.unwrap();

        let start = || VolumeSockets::on_host(host.clone(), cloud.dial("h1"), folder.path());
        let first = start();
        let local = first.localize(&guest).await.unwrap();
        let socket =
            host.shared_socket(local.volumes[0].socket.file_name().unwrap().to_str().unwrap()).unwrap();
        let client = connect(&socket.outside, &volume).await.unwrap();
        assert_eq!(first.localize(&guest).await.unwrap(), local);
        assert!(write(&client, "one").await);
        drop(first);
        until(async || client.is_closed(), |closed| *closed).await;

        let second = start();
        tokio::select! {
            never = second.run() => match never {},
            _ = until(async || connect(&socket.outside, &volume).await.is_some(), |served| *served) => {}
        }
        let client = connect(&socket.outside, &volume).await.unwrap();
        second.release(&guest.id, &guest.volumes).await.unwrap();
        assert_eq!(read(&client).await, b"one");
        second.release(&guest.id, &[]).await.unwrap();
        until(async || client.is_closed(), |closed| *closed).await;
        assert!(!socket.outside.exists());
        assert_eq!(std::fs::read_dir(folder.path().join("volume-sockets")).unwrap().count(), 0);
    })
    .await;
}
