//! What a guest's QEMU can reach, tried with QEMU's view of the files.

use std::path::{Path, PathBuf};
use std::process::Output;

use tokio::process::Command as Process;

use super::super::{Driver, probe_guest};
use super::lab::Lab;
use super::real::{GUEST, STOP, boot, networked_guest, volume};
use crate::model::guest::PowerState::{Running, Shutdown};
use crate::model::guest::{Command, Guest};

fn qemu_pid(lab: &Lab, guest: &Guest) -> String {
    std::fs::read_to_string(lab.folder.join(format!("host/live/libvirt/qemu/run/{}.pid", guest.id))).unwrap()
}

/// Runs a script in QEMU's namespaces, without capabilities.
async fn as_qemu(pid: &str, script: &str, argument: &Path) -> Output {
    let mut command = Process::new("nsenter");
    command.args(["--target", pid.trim(), "--user", "--mount", "--net", "--preserve-credentials"]);
    command.args(["setpriv", "--bounding-set=-all", "sh", "-ec", script, "sh"]).arg(argument);
    command.output().await.unwrap()
}

fn root_disk(lab: &Lab, guest: &Guest) -> PathBuf {
    lab.folder.join(format!("servers/{}/disks/1.root.qcow2", guest.id))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn qemu_reaches_only_its_own_guests_files() {
    let lab = Lab::new(Driver::Qemu).await;
    probe_guest(&lab.host, Driver::Qemu).await.unwrap();
    let (guest, other) = (super::guest(), super::guest());
    let key = lab.folder.join("identity.key");
    std::fs::write(&key, "secret").unwrap();
    lab.images.0.lock().insert("private".into(), vec![1; 512].into());
    let sockets = tempfile::tempdir().unwrap();
    let (volume, _server) = volume(sockets.path(), "secret").await;
    lab.expect(&guest, Command::Start, Running).await;
    lab.expect(&Guest { volumes: vec![volume.clone()], ..other.clone() }, Command::Start, Running).await;

    let pid = qemu_pid(&lab, &guest);
    let succeeds = async |script: &str, path: &Path| as_qemu(&pid, script, path).await.status.success();
    assert!(succeeds(r#"head -c 1 "$1""#, &root_disk(&lab, &guest)).await);
    let hidden = [
        key.clone(),
        root_disk(&lab, &other),
        volume.socket.clone(),
        format!("/run/shared/vnc-{}.sock", other.id).into(),
        "/run/live/libvirt/libvirt-sock".into(),
        "/run/live/nb.sock".into(),
        format!("/proc/{}", std::process::id()).into(),
        "/proc/sys".into(),
        "/etc/shadow".into(),
    ];
    for path in hidden {
        assert!(succeeds(r#"[ ! -e "$1" ]"#, &path).await, "{path:?} is visible");
    }
    assert!(as_qemu(&qemu_pid(&lab, &other), r#"[ -S "$1" ]"#, &volume.socket).await.status.success());
    // The volume service fences a client by removing its path.
    std::fs::remove_file(&volume.socket).unwrap();
    lab.host.refresh_sandboxes().await.unwrap();
    assert!(as_qemu(&qemu_pid(&lab, &other), r#"[ ! -e "$1" ]"#, &volume.socket).await.status.success());
    for folder in [Path::new("/"), Path::new("/usr/bin"), root_disk(&lab, &guest).parent().unwrap()] {
        assert!(succeeds(r#"[ -d "$1" ] && [ ! -w "$1" ]"#, folder).await, "{folder:?} is writable");
    }
    let read_image = r#"qemu-img info "nbd+unix:///$1?socket=/run/shared/images.sock""#;
    assert!(succeeds(read_image, "guest".as_ref()).await && !succeeds(read_image, "private".as_ref()).await);
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap();
    assert!(status.contains("CapEff:\t0000000000000000") && status.contains("Seccomp:\t2"), "{status}");

    // Kodiak follows neither a link that QEMU leaves nor a file name in its disk's header.
    let console = PathBuf::from(format!("/run/shared/vnc-{}.sock", guest.id));
    lab.hypervisor.open_console(&guest.id).await.unwrap();
    assert!(succeeds(r#"ln -sf ../../../nb.sock "$1""#, &console).await);
    assert!(lab.hypervisor.open_console(&guest.id).await.is_err());
    lab.expect(&guest, Command::Stop { timeout_seconds: 0 }, Shutdown).await;
    let mut rebase = Process::new("qemu-img");
    rebase.args(["rebase", "-u", "-F", "raw", "-b"]).args([&key, &root_disk(&lab, &guest)]);
    assert!(rebase.status().await.unwrap().success());
    let refused = lab.hypervisor.execute(&guest, &Command::Snapshot { image: "copy".into() }).await;
    assert!(refused.unwrap_err().to_string().contains("has a backing file"));

    let running = format!("/proc/{}/root", qemu_pid(&lab, &other).trim());
    lab.end().await;
    assert!(!Path::new(&running).exists(), "stopping the host left a QEMU");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_nic_has_a_queue_for_each_vcpu_after_a_resize() {
    let lab = Lab::new(Driver::Qemu).await;
    let mut guest = networked_guest(&lab).await;
    for vcpus in [1, 2, 1] {
        guest.vcpus = vcpus;
        boot(&lab, &guest).await;
        assert_eq!(lab.ssh(GUEST, "ls /sys/class/net/eth0/queues | grep -c rx").await, vcpus.to_string());
        lab.expect(&guest, STOP, Shutdown).await;
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_guest_with_offloads_does_not_resume_on_the_userspace_datapath() {
    let lab = Lab::new(Driver::Qemu).await;
    let (guest, choice) = (networked_guest(&lab).await, lab.folder.join("host/live/datapath"));
    std::fs::write(&choice, "system").unwrap();
    lab.expect(&guest, Command::Start, Running).await;
    lab.hypervisor.execute(&guest, &Command::Suspend).await.unwrap();
    std::fs::remove_file(&choice).unwrap();
    let refused = lab.hypervisor.execute(&guest, &Command::Start).await;
    assert!(refused.unwrap_err().to_string().contains("Hard-reboot"));
    lab.end().await;
}
