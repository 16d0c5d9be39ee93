//! QEMU's NBD client writes numbered records through a host and a gateway, and the export loses its unflushed data.
//!
//! The export is `qemu-nbd` on a qcow2 file. It keeps new allocations in memory until a flush, so SIGKILL loses them.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use kodiak_host::{Host, SystemSettings};
use kodiak_service::db::Record;
use kodiak_service::testing::{skip_without_qemu, until};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::volumes::boot_with;
use crate::model::guest::Guest;
use crate::tests::cloud::Cloud;
use crate::tests::hosts::on_hosts;
use crate::tunnel::{VolumeSockets, serve_socket};

const RECORDS: u64 = 20;

/// An interactive `qemu-io`.
struct Qemu(Child);

impl Qemu {
    async fn open(format: &str, disk: &str) -> Qemu {
        let mut command = Command::new("qemu-io");
        command.args(["-f", format, "--cache=writeback", "--discard=unmap", disk]);
        let mut qemu =
            Qemu(command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap());
        qemu.output().await;
        qemu
    }

    async fn connect(socket: &Path) -> Qemu {
        Qemu::open("raw", &format!("nbd+unix:///?socket={}", socket.display())).await
    }

    async fn output(&mut self) -> String {
        let mut output = Vec::new();
        while !output.ends_with(b"qemu-io> ") {
            assert_ne!(
                self.0.stdout.as_mut().unwrap().read_buf(&mut output).await.unwrap(),
                0,
                "qemu-io exited"
            );
        }
        String::from_utf8(output).unwrap()
    }

    /// Repeats a command after an I/O error, as a resumed guest does.
    async fn run(&mut self, command: &str) -> String {
        let attempt = async || {
            self.0.stdin.as_mut().unwrap().write_all(format!("{command}\n").as_bytes()).await.unwrap();
            self.output().await
        };
        until(attempt, |output| !output.contains("failed: ")).await
    }

    /// Each record has a qcow2 cluster of its own. Only the first is flushed.
    async fn write_records(&mut self) {
        for number in 1..=RECORDS {
            self.run(&format!("write -P {number} {}k 4k", number * 64)).await;
            if number == 1 {
                self.run("flush").await;
            }
        }
    }

    async fn missing_records(&mut self) -> Vec<u64> {
        let mut missing = Vec::new();
        for number in 1..=RECORDS {
            let output = self.run(&format!("read -P {number} {}k 4k", number * 64)).await;
            assert!(output.contains("read 4096/4096"), "{output}");
            missing.extend(output.contains("verification failed").then_some(number));
        }
        missing
    }
}

/// A server on `h1` whose volume is this test's own export.
struct Scene {
    guest: Guest,
    host: Host,
    export: Child,
    folder: tempfile::TempDir,
}

async fn export(folder: &Path) -> Child {
    let mut command = Command::new("qemu-nbd");
    command.args(["--format=qcow2", "--persistent", "--shared=0", "--discard=unmap", "--socket"]);
    let export =
        command.args([folder.join("export"), folder.join("disk")]).kill_on_drop(true).spawn().unwrap();
    until(async || UnixStream::connect(folder.join("export")).await.is_ok(), |listens| *listens).await;
    export
}

impl Scene {
    async fn new(cloud: &Cloud) -> Scene {
        let folder = tempfile::tempdir().unwrap();
        let mut create = Command::new("qemu-img");
        create.args(["create", "-qf", "qcow2", "disk", "16M"]).current_dir(&folder);
        assert!(create.status().await.unwrap().success());
        let mut server = boot_with(cloud, &cloud.new_volume().await).await;
        server.details.volumes[0].connection.as_mut().unwrap().socket = folder.path().join("export");
        let mut db = cloud.compute.db.write().await.unwrap();
        server.update(&mut db).await.unwrap();
        db.commit().await.unwrap();
        // In system mode, the memory folder needs no running host.
        let system = Some(SystemSettings::default());
        let host = Host::new(kodiak_host::Settings {
            folder: folder.path().join("h"),
            system,
            ..Default::default()
        });
        Scene { guest: server.guest(false), host, export: export(folder.path()).await, folder }
    }

    async fn start_agent(&self, cloud: &Cloud) -> (VolumeSockets, PathBuf) {
        let sockets = VolumeSockets::on_host(self.host.clone(), cloud.dial("h1"), self.folder.path());
        let path = sockets.localize(&self.guest).await.unwrap().volumes.remove(0).socket;
        (sockets, path)
    }

    /// Returns the records that the export has lost.
    async fn cut_power(&mut self) -> Vec<u64> {
        self.export.kill().await.unwrap();
        let mut disk = Qemu::open("qcow2", self.folder.path().join("disk").to_str().unwrap()).await;
        let lost = disk.missing_records().await;
        disk.0.kill().await.unwrap();
        self.export = export(self.folder.path()).await;
        lost
    }
}

#[tokio::test]
async fn a_host_replays_what_the_export_lost_even_after_its_own_restart() {
    if skip_without_qemu() {
        return;
    }
    on_hosts(&["h1"], async |cloud: &Cloud| {
        for restarts in [false, true] {
            let mut scene = Scene::new(cloud).await;
            let (mut agent, socket) = scene.start_agent(cloud).await;
            let mut qemu = Qemu::connect(&socket).await;
            qemu.write_records().await;
            qemu.run("write -z 64k 64k").await;
            qemu.run("discard 128k 64k").await;
            assert_eq!(scene.cut_power().await, Vec::from_iter(2..=RECORDS));
            if restarts {
                drop(agent);
                agent = scene.start_agent(cloud).await.0;
            }
            assert_eq!(qemu.missing_records().await, [1, 2]);
            assert_eq!(scene.cut_power().await, [1, 2]);
            agent.release(&scene.guest.id, &[]).await.unwrap();
            std::fs::remove_dir(scene.host.memory_folder().await.unwrap()).unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn writes_to_a_multiattach_volume_are_durable_when_they_are_acknowledged() {
    if skip_without_qemu() {
        return;
    }
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let mut scene = Scene::new(cloud).await;
        scene.guest.volumes[0].shareable = true;
        let (_agent, socket) = scene.start_agent(cloud).await;
        let mut qemu = Qemu::connect(&socket).await;
        qemu.write_records().await;
        assert_eq!(scene.cut_power().await, [0; 0]);
        assert_eq!(qemu.missing_records().await, [0; 0]);
    })
    .await;
}

#[tokio::test]
async fn the_gateway_makes_writes_durable_for_a_host_of_an_earlier_release() {
    if skip_without_qemu() {
        return;
    }
    on_hosts(&["h1"], async |cloud: &Cloud| {
        // In the second case neither side protects the writes, which shows that this test notices a loss.
        for (claims_protection, lost) in [(false, Vec::new()), (true, Vec::from_iter(2..=RECORDS))] {
            let mut scene = Scene::new(cloud).await;
            let Guest { id, volumes, epoch, .. } = &scene.guest;
            let mut tunnel = json!({ "volume": { "server": id, "volume": volumes[0].id, "epoch": epoch } });
            if claims_protection {
                tunnel["volume"]["protects_writes"] = true.into();
            }
            let (socket, tunnel) = (scene.folder.path().join("old"), serde_json::from_value(tunnel).unwrap());
            let _agent = JoinSet::from_iter([serve_socket(&socket, cloud.dial("h1"), tunnel).unwrap()]);
            let mut qemu = Qemu::connect(&socket).await;
            qemu.write_records().await;
            scene.cut_power().await;
            assert_eq!(qemu.missing_records().await, lost);
        }
    })
    .await;
}
