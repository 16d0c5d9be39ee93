use bytes::Bytes;
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::nbd::Client;
use kodiak_service::testing::{MemoryObjects, on_each_database, skip, skip_without_qemu, until};
use tokio::net::UnixStream;

use super::super::{Disk, Driver, ObjectDriver};
use super::*;
use crate::store::MIGRATIONS;

async fn connect(exports: &Exports, driver: &ObjectDriver, volume: &str) -> Client {
    let socket = exports.serve(volume, driver.open(&Disk::Volume(volume.into()))).await.unwrap();
    Client::open(UnixStream::connect(socket).await.unwrap().into_split(), volume).await.unwrap()
}

#[tokio::test]
async fn a_client_in_another_network_namespace_counts_as_a_user() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net"]).kill_on_drop(true);
        command
    };
    if !unshare().arg("true").status().await.is_ok_and(|status| status.success()) {
        return skip("user namespaces are unavailable");
    }
    if skip_without_qemu() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (exports, disk) = (Exports::open(folder.path(), None).unwrap(), folder.path().join("disk"));
    fs::write(&disk, [0; 4096]).unwrap();
    let socket = exports.start("v", &Opened::file(&disk)).await.unwrap();
    assert!(!exports.is_used("v"));
    let url = format!("nbd+unix:///v?socket={}", socket.display());
    let client = unshare().args(["qemu-io", "-f", "raw", "-c", "sleep 600000", &url]).spawn().unwrap();
    until(async || exports.is_used("v"), |used| *used).await;
    stop_idle_exports(folder.path()).await.unwrap();
    assert!(exports.is_running("v"));
    assert_eq!(Vec::from_iter(exports_in_use(folder.path()).unwrap()), ["v"]);
    drop(client);
    until(async || exports.is_used("v"), |used| !used).await;
    kill_process(exports.process("v").unwrap().unwrap(), Signal::STOP).unwrap();
    stop_idle_exports(folder.path()).await.unwrap();
    assert!(!exports.is_running("v"));
    assert!(exports_in_use(folder.path()).unwrap().is_empty());
}

#[tokio::test]
async fn an_export_that_is_slow_to_exit_is_not_killed() {
    let folder = tempfile::tempdir().unwrap();
    let exports = Exports::open(folder.path(), None).unwrap();
    let mut slow = Command::new("sh");
    slow.args(["-c", r#"trap "" TERM; echo $$ >"$0"; read line"#]).arg(exports.pid_file("v"));
    slow.arg(argument("socket", &exports.socket("v"))).stdin(Stdio::piped());
    let mut slow = slow.kill_on_drop(true).spawn().unwrap();
    until(async || matches!(exports.process("v"), Ok(Some(_))), |runs| *runs).await;

    assert!(matches!(exports.stop_without_killing("v").await, Err(Error::Unavailable(_))));
    assert!(slow.try_wait().unwrap().is_none());
}

#[tokio::test]
async fn what_a_client_was_told_outlives_whatever_it_outlives_itself() {
    on_each_database(async |db| {
        db.migrate("volume", MIGRATIONS).await.unwrap();
        let (folder, objects) = (tempfile::tempdir().unwrap(), Arc::new(MemoryObjects::default()));
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects.clone()).await.unwrap();
        let iscsi = IscsiSettings { portal: "192.0.2.1:3260".into(), control: None };
        for (volume, iscsi) in [("a", None), ("b", Some(iscsi))] {
            let begin = || {
                let exports = Exports::open(folder.path(), iscsi.clone()).unwrap();
                let given = (db.clone(), chunks.clone());
                let driver = ObjectDriver::new("o", 1 << 30, exports.folder(), given);
                (exports, driver)
            };
            let (exports, driver) = begin();
            driver.create(&Disk::Volume(volume.into()), 1 << 20).await.unwrap();
            let (client, before) = (connect(&exports, &driver, volume).await, objects.names().len());
            client.write(5000, Bytes::from(volume)).await.unwrap();
            assert!(iscsi.is_none() || objects.names().len() > before, "it is on this machine only");
            // As if it was killed: nobody flushes anything.
            drop((client, exports, driver));

            let (exports, driver) = begin();
            // Also for those who come before it is served again.
            let (from, to) = (Disk::Volume(volume.into()), Disk::Snapshot(volume.into()));
            driver.copy(&from, &to, 1 << 20).await.unwrap();
            let copied = driver.open(&to).await.unwrap().read(5000..5001).await.unwrap();
            assert_eq!(copied.concat(), volume.as_bytes());
            let client = connect(&exports, &driver, volume).await;
            assert_eq!(client.read(5000..5001).await.unwrap().concat(), volume.as_bytes());
            client.write(6000, Bytes::from(volume)).await.unwrap();
            exports.stop(volume).await.unwrap();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
            let stored = driver.open(&Disk::Volume(volume.into())).await.unwrap();
            assert_eq!(stored.read(6000..6001).await.unwrap().concat(), volume.as_bytes());
        }
    })
    .await;
}
