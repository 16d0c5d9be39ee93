//! Commands and failures as a guest's operating system sees them.

use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::Error;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt;

use super::super::Driver;
use super::super::power::DomainState;
use super::lab::{Lab, until};
use super::{MIB, guest};
use crate::model::guest::PowerState::{Running, Shutdown, Suspended, Unknown};
use crate::model::guest::{BaseImage, BlankDisk, Command, Guest, RootDisk, VolumeDisk, VolumeId};

/// The last byte of the guest's address.
pub const GUEST: u8 = 10;
pub const STOP: Command = Command::Stop { timeout_seconds: 300 };
const ASK_METADATA: &str = "timeout 5 wget -qO- http://169.254.169.254/caller";

pub async fn networked_guest(lab: &Lab) -> Guest {
    let network = lab.network().await;
    Guest { nics: vec![lab.port(&network, GUEST).await], ..guest() }
}

pub async fn boot(lab: &Lab, guest: &Guest) {
    let started = Instant::now();
    lab.expect(guest, Command::Start, Running).await;
    lab.ssh(GUEST, "true").await;
    println!("ssh works {:?} after the start", started.elapsed());
}

/// Exports a file that begins with `content` as a volume, until the process is dropped.
pub async fn volume(folder: &std::path::Path, content: &str) -> (VolumeDisk, tokio::process::Child) {
    let (file, socket) = (folder.join("volume"), folder.join("volume.sock"));
    std::fs::write(&file, format!("{content}\n{}", "\0".repeat(MIB as usize - content.len() - 1))).unwrap();
    let mut server = tokio::process::Command::new("qemu-nbd");
    server
        .args(["-t", "--shared=2", "-f", "raw", "-x", "volume", "-k"])
        .args([&socket, &file])
        .kill_on_drop(true);
    let server = server.spawn().unwrap();
    until("the volume's socket", async || socket.exists().then_some(())).await;
    let volume = VolumeDisk {
        id: VolumeId::random(),
        device: "vdd".into(),
        socket,
        export: "volume".into(),
        read_only: false,
        shareable: false,
        limits: [("total_iops_sec".into(), "1000".into())].into(),
    };
    (volume, server)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn devices_appear_and_disappear_in_the_guest() {
    let lab = Lab::new(Driver::Qemu).await;
    let sockets = tempfile::tempdir().unwrap();
    let (volume, _server) = volume(sockets.path(), "from the volume").await;
    let mut guest = networked_guest(&lab).await;
    let second_nic = lab.port(&guest.nics[0].network, 11).await;
    let drive = [("openstack/latest/meta_data.json".into(), STANDARD.encode(lab.metadata("driven")))];
    guest.config_drive = Some(drive.into());
    let blank = |device: &str, swap| BlankDisk { device: device.into(), size: 16 * MIB, swap };
    guest.blank_disks = vec![blank("vdb", false), blank("vdc", true)];
    for machine in ["pc", "q35"] {
        guest.hardware = [("hw_machine_type".into(), machine.into())].into();
        boot(&lab, &guest).await;
        let facts = "hostname; cat /sys/class/dmi/id/product_name; blkid -L ephemeral0; blkid -o value -s TYPE /dev/vdc";
        assert_eq!(lab.ssh(GUEST, facts).await, "driven\nOpenStack Nova\n/dev/vdb\nswap");

        let mut larger = Guest { volumes: vec![volume.clone()], ..guest.clone() };
        larger.nics.push(second_nic.clone());
        lab.expect(&larger, Command::SyncDevices, Running).await;
        let devices = "head -1 /dev/vdd && cat /sys/class/net/eth1/address /sys/block/vdd/serial";
        assert_eq!(
            lab.ssh(GUEST, devices).await,
            format!("from the volume\n{}\n{}", second_nic.mac, &volume.id[..20])
        );

        lab.expect(&guest, Command::SyncDevices, Running).await;
        lab.ssh(GUEST, "[ ! -e /dev/vdd ] && [ ! -e /sys/class/net/eth1 ]").await;
        assert_eq!(lab.host.taps().await.unwrap().len(), 1);

        let mut greeting = [0; 4];
        lab.hypervisor.open_console(&guest.id).await.unwrap().read_exact(&mut greeting).await.unwrap();
        assert_eq!(&greeting, b"RFB ");
        lab.expect(&guest, STOP, Shutdown).await;
    }
    let log = lab.hypervisor.console_log(&guest.id, None).await.unwrap();
    println!("{log}");
    assert_eq!(log.matches("Requesting system poweroff").count(), 2, "{log}");
    lab.expect(&guest, Command::Destroy, Unknown).await;
    assert!(
        lab.host.taps().await.unwrap().is_empty() && lab.host.metadata_networks().await.unwrap().is_empty()
    );
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn disks_keep_their_data_until_a_rebuild() {
    let lab = Lab::new(Driver::Qemu).await;
    let mut guest = networked_guest(&lab).await;
    let original = guest.root.clone().unwrap();
    boot(&lab, &guest).await;
    lab.ssh(GUEST, "echo running > /note; sync; echo memory > /var/run/note").await;
    lab.expect(&guest, Command::Snapshot { image: "running".into() }, Running).await;
    lab.expect(&guest, Command::Suspend, Suspended).await;
    boot(&lab, &guest).await;
    assert_eq!(lab.ssh(GUEST, "echo stopped > /note; cat /var/run/note").await, "memory");
    lab.expect(&guest, STOP, Shutdown).await;
    lab.expect(&guest, Command::Snapshot { image: "stopped".into() }, Shutdown).await;

    lab.expect(&guest, Command::KeepDisks, Shutdown).await;
    guest.root = Some(RootDisk { size: 256 * MIB, ..original.clone() });
    boot(&lab, &guest).await;
    let state = "cat /note /sys/block/vda/size";
    assert_eq!(lab.ssh(GUEST, state).await, "stopped\n524288");
    lab.ssh(GUEST, "echo resized > /note; sync").await;
    guest.root = Some(original.clone());
    lab.expect(&guest, Command::RestoreDisks, Shutdown).await;

    let snapshot = |name: &str| BaseImage { id: name.into(), format: "raw".into(), virtual_size: 128 * MIB };
    guest.rescue = Some(snapshot("running"));
    boot(&lab, &guest).await;
    let both = "mount /dev/vdb2 /mnt && cat /note /mnt/note /sys/block/vdb/size && umount /mnt";
    assert_eq!(lab.ssh(GUEST, both).await, "running\nstopped\n262144");

    lab.ssh(GUEST, "mount /dev/vdb2 /mnt && echo rescued > /mnt/note && umount /mnt").await;
    guest.rescue = None;
    guest.root = Some(RootDisk { image: snapshot("stopped"), generation: 2, ..original });
    lab.expect(&guest, Command::Prepare, Shutdown).await;
    boot(&lab, &guest).await;
    assert_eq!(lab.ssh(GUEST, state).await, "stopped\n262144");
    assert_eq!(std::fs::read_dir(lab.folder.join(format!("servers/{}/disks", guest.id))).unwrap().count(), 1);

    lab.try_ssh(GUEST, "poweroff").await;
    until("the guest to stop", async || (lab.state(&guest).await == Shutdown).then_some(())).await;
    lab.host.stop().await.unwrap();
    assert_eq!(lab.state(&guest).await, Shutdown);
    lab.end().await;
}

fn pid(lab: &Lab, daemon: &str) -> i32 {
    let record = std::fs::read_to_string(lab.folder.join("host/pids").join(daemon)).unwrap();
    record.split(' ').next().unwrap().parse().unwrap()
}

fn is_running(pid: i32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_guest_outlives_kodiak_and_every_daemon() {
    let mut lab = Lab::new(Driver::Qemu).await;
    let guest = networked_guest(&lab).await;
    boot(&lab, &guest).await;
    let caller = format!("{} 203.0.113.{GUEST}", guest.nics[0].network);
    let boot_id = lab.ssh(GUEST, "cat /proc/sys/kernel/random/boot_id").await;
    let read_image = "dd if=/dev/vda1 bs=1M iflag=direct 2>/dev/null | md5sum";
    let checksum = lab.ssh(GUEST, read_image).await;

    lab.halt().await;
    // The read stalls the guest, so it starts only when the SSH session has ended.
    let after_logout = "while kill -0 $PPID; do :; done";
    lab.ssh(GUEST, &format!("({after_logout}; {read_image} > /var/run/sum) >/dev/null 2>&1 &")).await;
    let libvirt = lab.hypervisor.0.libvirt.connect().await.unwrap();
    let is_stalled = async || (libvirt.state(&guest.id).await.unwrap() == DomainState::Stalled).then_some(());
    until("the guest to stall", is_stalled).await;
    assert_eq!(lab.state(&guest).await, Running);
    lab.reopen().await;
    assert_eq!(lab.ssh(GUEST, "grep . /var/run/sum").await, checksum);

    let records = std::fs::read_dir(lab.folder.join("host/pids")).unwrap();
    let daemons: Vec<String> =
        records.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(daemons.len(), 10);
    for daemon in &daemons {
        let (old, started) = (pid(&lab, daemon), Instant::now());
        kill_process(Pid::from_raw(old).unwrap(), Signal::KILL).unwrap();
        until(daemon, async || (pid(&lab, daemon) != old).then_some(())).await;
        lab.expect(&guest, Command::Start, Running).await;
        assert_eq!(lab.ssh(GUEST, ASK_METADATA).await, caller);
        println!("recovered from the loss of {daemon} in {:?}", started.elapsed());
    }
    assert_eq!(
        lab.ssh(GUEST, "dmesg | grep -i 'i/o error'; cat /proc/sys/kernel/random/boot_id").await,
        boot_id
    );

    let qemu = lab.folder.join(format!("host/live/libvirt/qemu/run/{}.pid", guest.id));
    let mut pids: Vec<i32> = daemons.iter().map(|daemon| pid(&lab, daemon)).collect();
    pids.push(std::fs::read_to_string(qemu).unwrap().trim().parse().unwrap());
    assert!(pids.iter().all(|pid| is_running(*pid)));
    lab.reopen().await;
    lab.host.stop().await.unwrap();
    assert!(!pids.into_iter().any(is_running));
    assert_eq!(lab.state(&guest).await, Unknown);
    boot(&lab, &guest).await;
    assert_eq!(lab.ssh(GUEST, ASK_METADATA).await, caller);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn an_image_that_refers_to_another_file_is_refused() {
    let lab = Lab::new(Driver::Qemu).await;
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("other"), [0; 512]).unwrap();
    for (option, problem) in
        [("backing_file=other,backing_fmt=raw", "backing file"), ("data_file=other", "data file")]
    {
        let mut create = std::process::Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "-o", option, "image", "1M"]).current_dir(folder.path());
        assert!(create.status().unwrap().success());
        lab.images
            .0
            .lock()
            .insert("guest".into(), std::fs::read(folder.path().join("image")).unwrap().into());
        let error = lab.hypervisor.execute(&guest(), &Command::Start).await.unwrap_err();
        assert!(matches!(&error, Error::Invalid(message) if message.contains(problem)), "{error}");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU, OVN and OVMF"]
async fn the_firmware_finds_the_disk_on_each_kind_of_hardware() {
    let lab = Lab::new(Driver::Qemu).await;
    let base =
        Guest { config_drive: Some([("a".into(), String::new())].into()), ..networked_guest(&lab).await };
    for (properties, expected) in [
        ("hw_disk_bus=scsi hw_vif_model=e1000 hw_video_model=cirrus", "SYSLINUX"),
        ("hw_disk_bus=ide hw_vif_model=rtl8139 hw_video_model=bochs", "SYSLINUX"),
        ("hw_disk_bus=sata hw_machine_type=q35 hw_video_model=virtio", "SYSLINUX"),
        ("hw_disk_bus=sata hw_video_model=none", "SYSLINUX"),
        // The image has no UEFI boot loader, so the firmware only reports that it tried the disk.
        ("hw_firmware_type=uefi", "BdsDxe"),
        ("hw_firmware_type=uefi hw_machine_type=q35", "BdsDxe"),
    ] {
        let pairs = properties.split(' ').filter_map(|pair| pair.split_once('='));
        let guest = Guest {
            hardware: pairs.map(|(name, value)| (name.into(), value.into())).collect(),
            ..base.clone()
        };
        lab.expect(&guest, Command::Start, Running).await;
        let log = async || lab.hypervisor.console_log(&guest.id, None).await.unwrap();
        until(properties, async || log().await.contains(expected).then_some(())).await;
        lab.expect(&guest, Command::Destroy, Unknown).await;
    }
    lab.end().await;
}
