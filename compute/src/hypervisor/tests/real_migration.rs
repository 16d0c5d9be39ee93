//! Migrations of real guests between two hosts. Each host has a network of its own with the same ports.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::super::Driver;
use super::super::disks::Files;
use super::super::power::{Action, DomainState};
use super::contract::{self, POWER_OFF};
use super::lab::{Lab, until};
use super::migration::{abort, assert_fails, at, fetch, migrate};
use super::peers::Fault;
use super::real::{GUEST, STOP, boot, networked_guest, volume};
use super::{MIB, guest};
use crate::model::guest::PowerState::{Migrated, Running, Shutdown, Unknown};
use crate::model::guest::{BlankDisk, Command, Guest, ServerId};

const WRITE: &str =
    "echo root > /note; mount /dev/vdb /mnt; echo ephemeral > /mnt/note; sync; echo memory > /var/run/note";
const READ: &str = "echo 3 > /proc/sys/vm/drop_caches; cat /note /mnt/note /var/run/note";

pub async fn pair() -> (Lab, Lab) {
    let (a, b) = (Lab::new(Driver::Qemu).await, Lab::new(Driver::Qemu).await);
    Lab::join(&a, &b);
    (a, b)
}

/// A guest with every kind of local disk, whose port exists on both hosts.
pub async fn movable_guest(a: &Lab, b: &Lab) -> Guest {
    let mut guest = networked_guest(a).await;
    b.add_network(&guest.nics[0].network).await;
    b.add_port(&guest.nics[0], GUEST).await;
    let drive = [("openstack/latest/meta_data.json".into(), STANDARD.encode(a.metadata("driven")))];
    let blank = |device: &str, swap| BlankDisk { device: device.into(), size: 16 * MIB, swap };
    (guest.config_drive, guest.blank_disks) =
        (Some(drive.into()), vec![blank("vdb", false), blank("vdc", true)]);
    guest
}

pub async fn move_live(guest: &Guest, source: &Lab, target: &Lab, name: &str) {
    target.expect(guest, Command::PrepareIncoming, Unknown).await;
    source.expect(guest, migrate("m", name), Migrated).await;
    assert_eq!(domain(target, &guest.id).await, DomainState::Running);
    target.expect(guest, Command::FinishIncoming, Running).await;
    source.expect(guest, Command::Destroy, Unknown).await;
}

async fn domain(lab: &Lab, id: &ServerId) -> DomainState {
    lab.hypervisor.0.libvirt.connect().await.unwrap().state(id).await.unwrap()
}

fn files(lab: &Lab, guest: &Guest) -> Files {
    Files(lab.folder.join("servers").join(&*guest.id))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn memory_disks_and_hot_plugged_devices_move() {
    let (a, b) = pair().await;
    let mut guest = movable_guest(&a, &b).await;
    boot(&a, &guest).await;
    a.ssh(GUEST, WRITE).await;
    let sockets = tempfile::tempdir().unwrap();
    let (volume, _server) = volume(sockets.path(), "volume").await;
    guest.volumes.push(volume);
    a.expect(&guest, Command::SyncDevices, Running).await;
    a.ssh(GUEST, "[ -e /dev/vdd ]").await;

    move_live(&guest, &a, &b, "b").await;
    let read = format!("{READ}; head -1 /dev/vdd; blkid -L config-2");
    assert_eq!(b.ssh(GUEST, &read).await, "root\nephemeral\nmemory\nvolume\n/dev/sr0");
    assert!(b.hypervisor.console_log(&guest.id, None).await.unwrap().contains("SYSLINUX"));
    assert!(fs::metadata(files(&b, &guest).root(&guest)).unwrap().len() < 32 * MIB, "the image was copied");
    assert!(a.host.taps().await.unwrap().is_empty());
    guest.volumes.clear();
    b.expect(&guest, Command::SyncDevices, Running).await;

    b.ssh(GUEST, "echo changed > /note").await;
    b.expect(&guest, STOP, Shutdown).await;
    let guest = at(2, &guest);
    a.expect(&guest, fetch("b"), Shutdown).await;
    boot(&a, &guest).await;
    assert_eq!(a.ssh(GUEST, "mount /dev/vdb /mnt; cat /note /mnt/note").await, "changed\nephemeral");
    a.end().await;
    b.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_guest_moves_although_its_export_has_restarted_since_its_last_request() {
    let (a, b) = pair().await;
    let mut guest = movable_guest(&a, &b).await;
    let sockets = tempfile::tempdir().unwrap();
    let (disk, mut export) = volume(sockets.path(), "volume").await;
    let socket = disk.socket.clone();
    guest.volumes.push(disk);
    boot(&a, &guest).await;
    // After this write, QEMU must flush the volume to finish the migration.
    a.ssh(GUEST, "dd if=/dev/zero of=/dev/vdd bs=4k seek=1 count=1 oflag=direct").await;

    export.kill().await.unwrap();
    fs::remove_file(socket).unwrap();
    let _export = volume(sockets.path(), "volume").await;

    move_live(&guest, &a, &b, "b").await;
    assert_eq!(b.ssh(GUEST, "head -1 /dev/vdd").await, "volume");
    a.end().await;
    b.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_guest_runs_on_one_host_whatever_interrupts_its_migration() {
    let (mut a, b) = pair().await;
    let guest = movable_guest(&a, &b).await;
    boot(&a, &guest).await;
    a.ssh(GUEST, WRITE).await;
    b.expect(&guest, Command::PrepareIncoming, Unknown).await;

    a.peers.inject(Fault::HoldMemory);
    let command = migrate("aborted", "b");
    let (migrated, ()) = tokio::join!(a.hypervisor.execute(&guest, &command), async {
        a.peers.held.notified().await;
        a.hypervisor.execute(&guest, &Command::ForceMigration).await.unwrap();
        until("the pause", async || (domain(&a, &guest.id).await == DomainState::Paused).then_some(())).await;
        a.expect(&guest, abort("aborted"), Running).await;
    });
    assert_fails(migrated, "aborted");
    assert_eq!(domain(&a, &guest.id).await, DomainState::Running);
    let slow = Command::Migrate { id: "slow".into(), to: "b".into(), timeout_seconds: 10 };
    assert_fails(a.hypervisor.execute(&guest, &slow).await, "did not finish");

    // libvirt resumes the source, although the target has the whole guest.
    a.peers.inject(Fault::LoseFinishReply);
    a.hypervisor.execute(&guest, &migrate("unconfirmed", "b")).await.unwrap_err();
    assert_eq!(
        [domain(&a, &guest.id).await, domain(&b, &guest.id).await],
        [DomainState::Running, DomainState::Paused]
    );
    a.ssh(GUEST, "echo later > /note; sync").await;

    // The source's agent dies after libvirt has finished, and before it has recorded that.
    a.peers.inject(Fault::LoseHandover);
    let record = files(&a, &guest).0.join("record.json");
    let mut before: serde_json::Value = serde_json::from_slice(&fs::read(&record).unwrap()).unwrap();
    before["transit"] = serde_json::json!({"outgoing": {"migration": "m", "epoch": guest.epoch}});
    a.expect(&guest, migrate("m", "b"), Migrated).await;
    fs::write(record, before.to_string()).unwrap();
    a.reopen().await;
    a.expect(&guest, abort("m"), Migrated).await;
    assert_eq!(domain(&b, &guest.id).await, DomainState::Paused);
    b.expect(&guest, Command::FinishIncoming, Running).await;
    assert_eq!(b.ssh(GUEST, READ).await, "later\nephemeral\nmemory");
    a.end().await;
    b.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU, OVN and OVMF"]
async fn each_kind_of_hardware_moves() {
    let (a, b) = pair().await;
    let mut base = movable_guest(&a, &b).await;
    let sockets = tempfile::tempdir().unwrap();
    let (disk, _export) = volume(sockets.path(), "volume").await;
    base.volumes.push(disk);
    for (properties, is_rescued) in [
        (
            "hw_firmware_type=uefi hw_machine_type=q35 hw_disk_bus=sata hw_fixed_disks=4 hw_video_model=virtio",
            false,
        ),
        ("hw_disk_bus=scsi hw_vif_model=e1000 hw_video_model=none", true),
        ("hw_disk_bus=ide hw_vif_model=rtl8139 hw_video_model=cirrus hw_watchdog_action=reset", false),
    ] {
        let pairs = properties.split(' ').filter_map(|pair| pair.split_once('='));
        let guest = Guest {
            id: ServerId::random(),
            hardware: pairs.map(|(name, value)| (name.into(), value.into())).collect(),
            rescue: base.root.clone().map(|root| root.image).filter(|_| is_rescued),
            ..base.clone()
        };
        a.expect(&guest, Command::Start, Running).await;
        move_live(&guest, &a, &b, "b").await;
        b.expect(&guest, POWER_OFF, Shutdown).await;
        a.expect(&guest, fetch("b"), Shutdown).await;
        let variables = [&a, &b].map(|lab| fs::read(files(lab, &guest).nvram()).ok());
        assert!(variables[0] == variables[1] && variables[0].is_some() == properties.contains("uefi"));
        b.expect(&guest, Command::Destroy, Unknown).await;
        a.expect(&guest, Command::Destroy, Unknown).await;
    }
    a.end().await;
    b.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, QEMU and OVN"]
async fn guests_run_on_the_libvirtd_of_the_system_beside_other_domains() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: the system's libvirtd needs root");
    }
    let mut a = Lab::on_system(Driver::Qemu).await;
    let libvirt = a.hypervisor.0.libvirt.connect().await.unwrap();
    let other = ServerId::random();
    let os = "<memory unit='MiB'>16</memory><os><type>hvm</type></os>";
    libvirt
        .define(format!("<domain type='qemu'><name>{other}</name><uuid>{other}</uuid>{os}</domain>"))
        .await
        .unwrap();
    libvirt.act(&other, Action::Start).await.unwrap();

    let unreachable = guest();
    fs::set_permissions(a.root(), Permissions::from_mode(0o711)).unwrap();
    assert_fails(a.hypervisor.execute(&unreachable, &Command::Start).await, "cannot reach");
    fs::set_permissions(&a.folder, Permissions::from_mode(0o711)).unwrap();
    a.expect(&unreachable, Command::Destroy, Unknown).await;
    contract::check(&mut a).await;

    let b = Lab::new(Driver::Qemu).await;
    Lab::join(&a, &b);
    let guest = movable_guest(&a, &b).await;
    boot(&a, &guest).await;
    assert_ne!(fs::metadata(files(&a, &guest).root(&guest)).unwrap().uid(), 0, "QEMU runs as root");
    a.ssh(GUEST, WRITE).await;
    move_live(&guest, &a, &b, "b").await;
    move_live(&at(2, &guest), &b, &a, "a").await;
    assert_eq!(a.ssh(GUEST, READ).await, "root\nephemeral\nmemory");
    a.hypervisor.open_console(&guest.id).await.unwrap();
    a.expect(&at(2, &guest), Command::Destroy, Unknown).await;
    assert_eq!(domain(&a, &other).await, DomainState::Running);
    libvirt.act(&other, Action::PowerOff).await.unwrap();
    a.end().await;
    b.end().await;
}
