//! The Xen driver. `tests/guest/xen` runs the ignored test in a Domain-0.

use std::os::unix::fs::MetadataExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::Error;

use super::super::disks::Files;
use super::super::{Driver, console, devices, image_server, xen};
use super::contract;
use super::lab::{Lab, until};
use super::migration::assert_fails;
use super::real::networked_guest;
use super::{MIB, guest, nic};
use crate::model::guest::PowerState::{Running, Shutdown, Unknown};
use crate::model::guest::{BlankDisk, Command, Guest};

#[test]
fn a_xen_domain_has_its_disks_and_nics() {
    let blank = BlankDisk { device: "vdb".into(), size: MIB, swap: false };
    let guest = Guest { blank_disks: vec![blank], nics: vec![nic(&"n".into(), 1)], ..guest() };
    let xml = xen::domain(&guest, &Files("/servers/it's".into())).unwrap().to_string();
    let devices = devices::parse(&xml).unwrap();
    assert_eq!(Vec::from_iter(devices.disk_names()), ["xvda", "xvdb"]);
    assert_eq!(Vec::from_iter(devices.mac_addresses()), [guest.nics[0].mac.clone()]);
    assert_eq!(xml.matches("<devices>").count(), 1, "{xml}");
}

#[test]
fn what_xen_lacks_is_refused() {
    let domain = |guest: Guest| xen::domain(&guest, &Files("/servers".into()));
    let rescued = Guest { rescue: guest().root.map(|root| root.image), ..guest() };
    assert!(matches!(domain(rescued), Err(Error::NotImplemented(_))));
    for (name, value) in [("hw_firmware_type", "uefi"), ("hw_disk_bus", "virtio"), ("hw_tpm_version", "2.0")]
    {
        assert_fails(domain(Guest { hardware: [(name.into(), value.into())].into(), ..guest() }), value);
    }
}

#[test]
fn a_long_serial_log_keeps_only_its_end() {
    let folder = tempfile::tempdir().unwrap();
    let files = Files(folder.path().into());
    xen::trim_console_log(&files).unwrap();
    std::fs::write(files.console_log(), "x".repeat(8 << 20) + "end").unwrap();
    xen::trim_console_log(&files).unwrap();
    assert!(files.console_log().metadata().unwrap().blocks() * 512 < 2 * MIB);
    assert!(console::export_log(&files).unwrap().ends_with("xend"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img and the test guest"]
async fn the_root_disk_is_a_full_copy_of_the_image() {
    let (lab, mut guest) = (Lab::new(Driver::Qemu).await, guest());
    let socket = lab.host.shared_socket(image_server::SOCKET).unwrap().outside;
    until("the image server", async || socket.exists().then_some(())).await;
    let files = Files(lab.folder.join("guest"));
    for size in [128 * MIB, 256 * MIB] {
        guest.root.as_mut().unwrap().size = size;
        tokio::task::block_in_place(|| xen::prepare_disks(&files, &guest, &socket)).unwrap();
        let disk = files.disk(1, "root.raw");
        assert_eq!(disk.metadata().unwrap().len(), size);
        let mut compare = tokio::process::Command::new("qemu-img");
        compare.args(["compare", "-q", "-F", "raw", &std::env::var("KODIAK_GUEST_IMAGE").unwrap()]).arg(disk);
        assert!(compare.status().await.unwrap().success());
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Xen Domain-0"]
async fn xen_keeps_the_contract_and_runs_a_boot_loader() {
    assert!(std::path::Path::new("/proc/xen/capabilities").exists(), "run this test with `make xen`");
    let mut lab = Lab::on_system(Driver::Xen).await;
    let inventory = lab.hypervisor.inventory().await.unwrap();
    println!("{inventory:?}");
    assert!(inventory.hypervisor_type == "Xen" && inventory.memory_mib > 0);
    contract::check(&mut lab).await;
    println!("the contract holds");

    let drive = [("openstack/latest/meta_data.json".into(), STANDARD.encode(lab.metadata("driven")))];
    let guest = Guest { memory_mib: 256, config_drive: Some(drive.into()), ..networked_guest(&lab).await };
    lab.expect(&guest, Command::Start, Running).await;
    let log = async || lab.hypervisor.console_log(&guest.id, None).await.unwrap();
    until("the boot loader's prompt", async || log().await.contains("boot:").then_some(())).await;
    let unplugged = Guest { nics: Vec::new(), ..guest.clone() };
    assert_fails(lab.hypervisor.execute(&unplugged, &Command::SyncDevices).await, "hot_plug");
    lab.expect(&guest, Command::Stop { timeout_seconds: 0 }, Shutdown).await;
    lab.expect(&guest, Command::Destroy, Unknown).await;
    assert!(lab.host.taps().await.unwrap().is_empty());
    lab.end().await;
}
