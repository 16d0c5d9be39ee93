//! The domain XML that guests get.

use kodiak_service::{Error, Result};

use super::super::Driver;
use super::super::devices;
use super::super::disks::Files;
use super::super::domain::{Definition, Placement};
use super::super::layout::Layout;
use super::{guest, nic};
use crate::model::guest::{BlankDisk, Guest, VolumeDisk};

pub fn placement() -> Placement {
    Placement {
        driver: Driver::Qemu,
        files: Files("/servers/it's".into()),
        image_socket: "/run/images.sock".into(),
        vnc_socket: "/run/vnc.sock".into(),
        has_config_drive: true,
        cpu_model: None,
        direct_io: false,
        offloads: false,
        layout: None,
    }
}

pub fn xml(guest: &Guest) -> Result<String> {
    Ok(Definition::new(guest, placement())?.domain()?.to_string())
}

pub fn targets(guest: &Guest) -> Vec<String> {
    devices::parse(&xml(guest).unwrap()).unwrap().disks.into_iter().map(|disk| disk.target.dev).collect()
}

pub fn full_guest() -> Guest {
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
        ("hw_watchdog_action", "reset", "<watchdog model='i6300esb' action='reset'/>"),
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
    for format in ["vhd", "vmdk"] {
        refused(format, &|guest| guest.root.as_mut().unwrap().image.format = format.into());
    }
    refused("../x", &|guest| guest.blank_disks[0].device = "../x".into());
    refused("a><b", &|guest| guest.volumes[0].limits = [("a><b".into(), "1".into())].into());
}

#[test]
fn the_cpu_model_is_honoured() {
    for (model, expected) in
        [("host-model", "<cpu mode='host-model'><topology "), ("EPYC", "'forbid'>EPYC</model>")]
    {
        let (guest, placement) = (guest(), Placement { cpu_model: Some(model.into()), ..placement() });
        let xml = Definition::new(&guest, placement).unwrap().domain().unwrap().to_string();
        assert!(xml.contains(expected), "{xml}");
    }
}

const SOURCE_DOMAIN: &str = "<domain><os><type machine='pc-q35-7.1'>hvm</type><kernel>/source/kernel</kernel>
    <loader>/usr/share/code.fd</loader><nvram template='/usr/share/vars.fd'>/source/nvram</nvram></os>
    <cpu mode='custom'><model>EPYC</model><feature policy='disable' name='svm'/></cpu>
    <devices><emulator>/source/emulator</emulator>
    <disk><source file='/source/disk'/><target dev='vda'/><address type='pci' bus='0x07' slot='0x00'/></disk>
    <controller type='pci' index='7' model='pcie-root-port'><model name='x'/><target chassis='7'/></controller>
    <disk><target dev='sdzz'/><address type='drive' bus='0'/></disk>
    <filesystem><source dir='/source/folder'/></filesystem></devices></domain>";

#[test]
fn an_incoming_guest_keeps_its_addresses_and_gets_only_files_of_this_host() {
    let guest = Guest { hardware: [("hw_firmware_type".into(), "uefi".into())].into(), ..guest() };
    let layout = Layout::parse(SOURCE_DOMAIN).unwrap();
    layout.check_devices(&xml(&guest).unwrap()).unwrap();
    assert!(layout.check_devices(&xml(&full_guest()).unwrap()).is_err());
    let placement = Placement { layout: Some(layout), ..placement() };
    let xml = Definition::new(&guest, placement).unwrap().domain().unwrap().to_string();
    assert!(!xml.contains("/source/"), "{xml}");
    for expected in [
        "machine='pc-q35-7.1'",
        "<boot order='1'/><address type='pci' bus='0x07' slot='0x00'/>",
        "<controller type='pci' index='7' model='pcie-root-port'><target chassis='7'/>",
        "<feature policy='disable' name='svm'/>",
        "<nvram template='/usr/share/vars.fd'>/servers/",
    ] {
        assert!(xml.contains(expected), "{expected} in {xml}");
    }
}

#[test]
fn a_layout_cannot_name_other_files_or_options() {
    for (from, to) in [
        ("/usr/share/code.fd", "/elsewhere/code.fd"),
        ("/usr/share/vars.fd", "/usr/share/../../vars.fd"),
        ("pc-q35-7.1", "pc,kernel=x"),
        ("EPYC", "EPYC,x=y"),
        ("type='pci' index", "type='ccid' index"),
    ] {
        assert!(Layout::parse(&SOURCE_DOMAIN.replace(from, to)).is_err(), "{to}");
    }
}
