//! The domain XML that guests get.

use kodiak_service::{Error, Result};

use super::super::Driver;
use super::super::devices;
use super::super::disks::Files;
use super::super::domain::{Definition, Placement};
use super::{guest, nic};
use crate::model::guest::{BlankDisk, Guest, VolumeDisk};

fn xml(guest: &Guest) -> Result<String> {
    let placement = Placement {
        driver: Driver::Qemu,
        files: Files("/servers/it's".into()),
        image_socket: "/run/images.sock".into(),
        vnc_socket: "/run/vnc.sock".into(),
        has_config_drive: true,
    };
    Ok(Definition::new(guest, placement)?.domain()?.to_string())
}

fn targets(guest: &Guest) -> Vec<String> {
    devices::parse(&xml(guest).unwrap()).unwrap().disks.into_iter().map(|disk| disk.target.dev).collect()
}

fn full_guest() -> Guest {
    let volume = VolumeDisk {
        id: "volume-id".into(),
        device: "vdz".into(),
        socket: "/volume.sock".into(),
        export: "'/><evil".into(),
        read_only: false,
        shareable: false,
        limits: [("read_iops_sec".into(), "100".into())].into(),
    };
    let blank = BlankDisk { device: "vdb".into(), size: 1 << 20, swap: true };
    Guest { volumes: vec![volume], blank_disks: vec![blank], nics: vec![nic(&"n".into(), 1)], ..guest() }
}

#[test]
fn user_text_adds_no_markup() {
    let xml = xml(&full_guest()).unwrap();
    assert_eq!(xml.matches("<devices>").count(), 1, "{xml}");
    assert!(!xml.contains("<evil") && !xml.contains(char::is_control), "{xml}");
    assert!(xml.contains("<title>&lt;/title&gt;&lt;devices&gt;&apos;&quot;&amp;amp;"), "{xml}");
}

#[test]
fn every_disk_has_a_format_and_pauses_on_errors() {
    let xml = xml(&full_guest()).unwrap();
    let disks: Vec<&str> = xml.split("<disk ").skip(1).collect();
    assert_eq!(disks.len(), 4);
    for disk in &disks {
        assert!(disk.contains("<driver name='qemu' type='"), "{disk}");
        assert!(disk.contains(" error_policy='stop' rerror_policy='stop'"), "{disk}");
    }
    assert!(disks[0].contains("<format type='qcow2'/>") && disks[0].contains("<backingStore/>"), "{xml}");
    assert!(disks[2].contains("<serial>volume-id</serial>"), "{xml}");
    assert!(disks[2].contains("<iotune><read_iops_sec>100</read_iops_sec></iotune>"), "{xml}");
}

#[test]
fn only_a_rescue_disk_moves_the_other_disks() {
    let mut guest = full_guest();
    assert_eq!(targets(&guest), ["vda", "vdb", "vdz", "sdzz"]);
    guest.rescue = guest.root.clone().map(|root| root.image);
    assert_eq!(targets(&guest), ["vda", "vdb", "vdc", "vdaa", "sdzz"]);
    assert_eq!(xml(&guest).unwrap().matches("<boot ").count(), 1);
}

#[test]
fn hardware_properties_are_honoured() {
    for (name, value, expected) in [
        ("hw_machine_type", "q35", "model='pcie-root-port'"),
        ("hw_firmware_type", "uefi", "<os firmware='efi'>"),
        ("hw_disk_bus", "scsi", "<target dev='sda' bus='scsi'/>"),
        ("hw_disk_bus", "ide", "<target dev='hda' bus='ide'/>"),
        ("hw_vif_model", "e1000", "<model type='e1000'/>"),
    ] {
        let guest = Guest { hardware: [(name.into(), value.into())].into(), ..full_guest() };
        assert!(xml(&guest).unwrap().contains(expected), "{name}={value}");
    }
}

#[test]
fn what_cannot_be_honoured_is_refused_by_name() {
    let refused = |name: &str, change: &dyn Fn(&mut Guest)| {
        let mut guest = full_guest();
        change(&mut guest);
        let error = xml(&guest).unwrap_err();
        assert!(matches!(&error, Error::Invalid(message) if message.contains(name)), "{error}");
    };
    for name in ["hw_machine_type", "hw_firmware_type", "hw_disk_bus", "hw_vif_model", "hw_architecture"] {
        refused(name, &|guest| guest.hardware = [(name.into(), "pc-q35-1,accel=x".into())].into());
    }
    for format in ["iso", "vmdk"] {
        refused(format, &|guest| guest.root.as_mut().unwrap().image.format = format.into());
    }
    refused("../x", &|guest| guest.blank_disks[0].device = "../x".into());
    refused("a><b", &|guest| guest.volumes[0].limits = [("a><b".into(), "1".into())].into());
}
