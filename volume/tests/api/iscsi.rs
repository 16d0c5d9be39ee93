//! Volumes that are reached by iSCSI: by QEMU's initiator, through a `tgtd` of this test.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use http::Method;
use kodiak_service::testing::{on_each_database, until};
use kodiak_volume::{IscsiSettings, Settings};
use serde_json::{Value, json};

use crate::cloud::{ALICE, Cloud};

/// Ends with the test.
struct Tgtd(Child);

impl Drop for Tgtd {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

async fn tgtd(settings: &IscsiSettings) -> Tgtd {
    let mut tgtd = Command::new("tgtd");
    tgtd.args(["-f", "--iscsi", &format!("portal={}", settings.portal)]).stderr(Stdio::null());
    let control = settings.control.as_ref().unwrap();
    let server = Tgtd(tgtd.env("TGT_IPC_SOCKET", control).spawn().unwrap());
    let says = || {
        Command::new("tgtadm").args(["--mode", "sys", "--op", "show"]).env("TGT_IPC_SOCKET", control).output()
    };
    until(async || says().unwrap(), |said| said.status.success()).await;
    server
}

/// Asserts that the volume's id is both the SCSI id and the serial number of a logical unit.
fn assert_identified(settings: &IscsiSettings, volume: &str) {
    let mut tgtadm = Command::new("tgtadm");
    tgtadm
        .args(["--mode", "target", "--op", "show"])
        .env("TGT_IPC_SOCKET", settings.control.as_ref().unwrap());
    let shown = String::from_utf8(tgtadm.output().unwrap().stdout).unwrap();
    for field in ["SCSI ID", "SCSI SN"] {
        assert!(shown.lines().any(|line| line.trim() == format!("{field}: {volume}")), "{shown}");
    }
}

/// Has `qemu-io` do something with what a connection leads to; what it says.
fn qemu_io(data: &Value, commands: &[&str]) -> String {
    let text = |name: &str| data[name].as_str().unwrap().to_owned();
    let mut program = Command::new("qemu-io");
    program.args(commands.iter().flat_map(|command| ["-c", command]));
    program.arg(format!("--object=secret,id=s,data={}", text("auth_password")));
    let options = format!(
        "driver=iscsi,transport=tcp,portal={},target={},lun={},user={},password-secret=s",
        text("target_portal"),
        text("target_iqn"),
        data["target_lun"],
        text("auth_username"),
    );
    let done = program.args(["--image-opts", &options]).output().unwrap();
    String::from_utf8([done.stdout, done.stderr].concat()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tgt, FUSE and QEMU's drivers: make backends"]
async fn a_volume_is_reached_by_iscsi_whatever_is_started_again() {
    on_each_database(async |db| {
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let iscsi =
            IscsiSettings { portal: format!("127.0.0.1:{port}"), control: Some(folder.path().join("tgtd")) };
        let server = tgtd(&iscsi).await;
        let settings = Settings {
            exports: folder.path().join("nbd"),
            iscsi: Some(iscsi.clone()),
            ..Settings::default()
        };
        let begin = async || {
            let mut settings = settings.clone();
            settings.place_in(folder.path());
            Cloud::as_set(settings, db.clone(), (folder.clone(), Arc::default()), None).await
        };
        let cloud = begin().await;
        let id = cloud.volume(ALICE).await;
        let connector = json!({ "host": "h", "initiator": "iqn.2008-11.org.linux-kvm:h" });
        let attach = json!({ "attachment": { "volume_uuid": id, "connector": connector } });
        let attached = cloud.post("/v3/attachments", ALICE, attach).await.body["attachment"].clone();
        let info = &attached["connection_info"];
        assert_eq!(info["driver_volume_type"], "iscsi", "{attached}");
        assert_eq!(info["discard"], false);
        assert_identified(&iscsi, &id);
        let path = format!("/v3/attachments/{}", attached["id"].as_str().unwrap());
        let complete = json!({ "os-complete": null });
        assert_eq!(cloud.post(&format!("{path}/action"), ALICE, complete).await.status, 204);
        let wrote = qemu_io(info, &["write -P 7 1M 3M", "flush", "read -P 7 1M 3M"]);
        assert!(wrote.contains("read 3145728/3145728") && !wrote.contains("failed"), "{wrote}");
        let mut wrong = info.clone();
        wrong["auth_password"] = "guessedguessed12".into();
        assert!(qemu_io(&wrong, &["read 0 512"]).contains("Authentication failure"));
        // A copy of what is used.
        let snapshot = cloud.make(ALICE, "snapshots", json!({ "volume_id": id, "force": true })).await;
        assert!(!snapshot.is_empty());
        cloud.end().await;

        drop(server);
        let _server = tgtd(&iscsi).await;
        let cloud = begin().await;
        let read = async || qemu_io(info, &["read -P 7 1M 3M"]);
        let said = until(read, |said| said.contains("read 3145728/3145728")).await;
        assert!(!said.contains("failed"), "{said}");
        assert_identified(&iscsi, &id);
        assert_eq!(cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 200);
        assert!(qemu_io(info, &["read 0 512"]).contains("Failed"));
        assert_eq!(std::fs::read_dir(folder.path().join("nbd")).unwrap().count(), 0);
        cloud.end().await;
    })
    .await;
}
