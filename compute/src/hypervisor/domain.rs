//! Translates a guest into libvirt's domain XML. Nothing here does I/O.

use std::path::{Path, PathBuf};

use kodiak_service::{Error, Result};

use super::Driver;
use super::disks::{self, Files};
use super::hardware::Hardware;
use super::layout::Layout;
use super::xml::{Element, element};
use crate::model::guest::{BaseImage, Guest, Nic, VolumeDisk};

/// Aliases name the devices that can be hot-plugged. libvirt requires the `ua-`.
pub const VOLUME_ALIAS: &str = "ua-volume-";
pub const NIC_ALIAS: &str = "ua-port-";
/// Each hot-plugged device on a q35 machine needs a port that exists at boot.
const PCIE_PORTS: usize = 24;
const IO_LIMITS: [&str; 13] = [
    "total_bytes_sec",
    "read_bytes_sec",
    "write_bytes_sec",
    "total_iops_sec",
    "read_iops_sec",
    "write_iops_sec",
    "total_bytes_sec_max",
    "read_bytes_sec_max",
    "write_bytes_sec_max",
    "total_iops_sec_max",
    "read_iops_sec_max",
    "write_iops_sec_max",
    "size_iops_sec",
];

/// Where a guest's files and sockets are, as QEMU sees them.
pub struct Placement {
    pub driver: Driver,
    pub files: Files,
    pub image_socket: PathBuf,
    pub vnc_socket: PathBuf,
    pub has_config_drive: bool,
    pub cpu_model: Option<String>,
    /// What an incoming guest must keep from its last host.
    pub layout: Option<Layout>,
}

pub struct Definition<'a> {
    guest: &'a Guest,
    hardware: Hardware<'a>,
    placement: Placement,
}

impl<'a> Definition<'a> {
    pub fn new(guest: &'a Guest, placement: Placement) -> Result<Definition<'a>> {
        Ok(Definition { guest, hardware: Hardware::new(&guest.hardware)?, placement })
    }

    pub fn domain(&self) -> Result<Element> {
        let guest = self.guest;
        let kind = match self.placement.driver {
            Driver::Qemu => "qemu",
            Driver::Kvm => "kvm",
            Driver::Test => "test",
            Driver::Xen => "xen",
        };
        // cloud-init recognises OpenStack by the product name.
        let entry = |name, value: &str| element("entry").with("name", name).text(value);
        let system = element("system").children([
            entry("manufacturer", "Kodiak"),
            entry("product", "OpenStack Nova"),
            entry("serial", &guest.id),
            entry("uuid", &guest.id),
        ]);
        Ok(element("domain")
            .with("type", kind)
            .child(element("name").text(&guest.id))
            .child(element("uuid").text(&guest.id))
            .child(element("title").text(&guest.name))
            .child(element("memory").with("unit", "MiB").text(guest.memory_mib))
            .child(element("vcpu").text(guest.vcpus))
            .child(element("sysinfo").with("type", "smbios").child(system))
            .child(self.os())
            .child(element("features").children([element("acpi"), element("apic")]))
            .children(self.cpu())
            .child(element("clock").with("offset", "utc"))
            .child(element("pm").children(["suspend-to-mem", "suspend-to-disk"].map(disabled)))
            .child(
                element("devices")
                    .children(self.disks()?)
                    .children(guest.nics.iter().map(|nic| self.nic(nic)))
                    .children(self.controllers())
                    .children(self.peripherals())
                    .children(self.watchdog()),
            ))
    }

    fn os(&self) -> Element {
        let kind = element("type").text("hvm");
        if self.placement.driver == Driver::Test {
            return element("os").child(kind);
        }
        let layout = self.placement.layout.as_ref();
        let machine = layout.map_or(self.hardware.machine, Layout::machine);
        let os = element("os")
            .child(kind.with("arch", "x86_64").with("machine", machine))
            .child(element("smbios").with("mode", "sysinfo"));
        if !self.hardware.uefi {
            return os;
        }
        let nvram = element("nvram").text(self.placement.files.nvram().display());
        if let Some(layout) = layout {
            // libvirt selects firmware only for a guest that boots.
            return os.children(layout.firmware(nvram));
        }
        os.with("firmware", "efi")
            .child(nvram)
            .child(element("firmware").child(disabled("feature").with("name", "secure-boot")))
    }

    fn cpu(&self) -> Option<Element> {
        if let Some(layout) = &self.placement.layout {
            return layout.cpu();
        }
        match self.placement.cpu_model.as_deref() {
            Some("host-model") => return Some(element("cpu").with("mode", "host-model")),
            Some(model) => {
                let model = element("model").with("fallback", "forbid").text(model);
                return Some(element("cpu").with("mode", "custom").with("check", "partial").child(model));
            }
            None => {}
        }
        // These features make QEMU's basic CPU an x86-64-v2, which current distributions require.
        let features = ["ssse3", "sse4.1", "sse4.2", "popcnt"]
            .map(|name| element("feature").with("policy", "require").with("name", name));
        let cpu = element("cpu").with("check", "none");
        match self.placement.driver {
            Driver::Qemu => {
                Some(cpu.with("mode", "custom").child(element("model").text("qemu64")).children(features))
            }
            Driver::Kvm => Some(cpu.with("mode", "host-passthrough")),
            Driver::Test | Driver::Xen => None,
        }
    }

    fn disks(&self) -> Result<Vec<Element>> {
        let (guest, files, bus) = (self.guest, &self.placement.files, self.hardware.disk_bus);
        let mut disks = Vec::new();
        if let Some(image) = &guest.rescue {
            disks.push(self.overlay(&files.rescue(), image)?.children(self.position(0, bus)));
        }
        if let Some(root) = &guest.root {
            disks.push(
                self.overlay(&files.root(guest), &root.image)?
                    .children(self.position(self.index("vda")?, bus)),
            );
        }
        for blank in &guest.blank_disks {
            let disk = file_disk(&files.blank(guest, blank), "raw");
            disks.push(disk.children(self.position(self.index(&blank.device)?, bus)));
        }
        for volume in &guest.volumes {
            disks.push(self.volume(volume)?);
        }
        if self.placement.has_config_drive {
            // As a SCSI CD it takes no vdX name. Debian's cloud kernel has no SATA driver.
            let drive = file_disk(&files.config_drive(), "raw").with("device", "cdrom").children([
                element("target").with("dev", "sdzz").with("bus", "scsi"),
                element("address")
                    .with("type", "drive")
                    .with("controller", 0)
                    .with("target", 1)
                    .with("unit", 0),
                element("readonly"),
            ]);
            disks.push(drive);
        }
        Ok(disks)
    }

    /// libvirt's name for the local root disk.
    pub fn root_target(&self) -> Result<String> {
        Ok(target(self.index("vda")?, self.hardware.disk_bus))
    }

    /// libvirt's names for the disks that the guest writes to and that are files of this host.
    pub fn local_targets(&self) -> Result<Vec<String>> {
        let guest = self.guest;
        let mut indexes = Vec::from_iter(guest.rescue.as_ref().map(|_| 0));
        let blanks = guest.blank_disks.iter().map(|blank| blank.device.as_str());
        for device in guest.root.iter().map(|_| "vda").chain(blanks) {
            indexes.push(self.index(device)?);
        }
        Ok(indexes.into_iter().map(|index| target(index, self.hardware.disk_bus)).collect())
    }

    /// A rescue disk moves the others up by one.
    fn index(&self, device: &str) -> Result<u32> {
        Ok(device_index(device)? + u32::from(self.guest.rescue.is_some()))
    }

    /// The PCI address that a device had on the guest's last host.
    fn address(&self, find: impl FnOnce(&Layout) -> Option<Element>) -> Option<Element> {
        self.placement.layout.as_ref().and_then(find)
    }

    fn position(&self, index: u32, bus: &str) -> impl Iterator<Item = Element> {
        position(index, bus)
            .into_iter()
            .chain(self.address(|layout| layout.disk_address(&target(index, bus))))
    }

    fn overlay(&self, path: &Path, image: &BaseImage) -> Result<Element> {
        // The empty backingStore ends the chain, whatever the image's header says.
        let backing = element("backingStore").with("type", "network").children([
            element("format").with("type", disks::image_format(image)?),
            nbd_source(&self.placement.image_socket, &image.id),
            element("backingStore"),
        ]);
        Ok(file_disk(path, "qcow2").child(backing))
    }

    pub fn volume(&self, volume: &VolumeDisk) -> Result<Element> {
        // SATA and IDE disks cannot be hot-plugged, so only a root volume uses those buses.
        let bus = match self.hardware.disk_bus {
            "sata" | "ide" if volume.device != "vda" => "virtio",
            bus => bus,
        };
        let mut limits = Vec::new();
        for (name, value) in &volume.limits {
            let limit = IO_LIMITS.into_iter().find(|known| known == name).zip(value.parse::<u64>().ok());
            let invalid =
                || Error::invalid(format!("The QoS spec {name}={value:?} is not a valid I/O limit."));
            let (name, value) = limit.ok_or_else(invalid)?;
            limits.push(element(name).text(value));
        }
        Ok(element("disk")
            .with("type", "network")
            .child(disk_driver("raw"))
            .child(nbd_source(&volume.socket, &volume.export))
            .children(self.position(self.index(&volume.device)?, bus))
            .child(element("serial").text(&volume.id))
            .child(element("alias").with("name", format!("{VOLUME_ALIAS}{}", volume.id)))
            .children(volume.read_only.then(|| element("readonly")))
            .children(volume.shareable.then(|| element("shareable")))
            .children((!limits.is_empty()).then(|| element("iotune").children(limits))))
    }

    pub fn nic(&self, nic: &Nic) -> Element {
        // The userspace datapath neither completes checksums nor segments packets, so the guest must.
        let offloads = ["csum", "gso", "tso4", "tso6", "ecn", "ufo"];
        let host = offloads.into_iter().fold(element("host"), |host, offload| host.with(offload, "off"));
        let driver = element("driver").with("name", "qemu").child(host);
        element("interface")
            .with("type", "ethernet")
            .child(element("mac").with("address", &nic.mac))
            .child(element("target").with("dev", kodiak_host::tap_name(&nic.port)).with("managed", "no"))
            .child(element("model").with("type", self.hardware.nic_model))
            .children((self.hardware.nic_model == "virtio").then_some(driver))
            .child(element("rom").with("enabled", "no"))
            .child(element("alias").with("name", format!("{NIC_ALIAS}{}", nic.port)))
            .children(self.address(|layout| layout.nic_address(&nic.mac)))
    }

    fn controllers(&self) -> Vec<Element> {
        if let Some(layout) = &self.placement.layout {
            return layout.controllers();
        }
        let controller = |kind, model| element("controller").with("type", kind).with("model", model);
        let mut controllers = vec![controller("usb", "none")];
        if self.placement.has_config_drive || self.hardware.disk_bus == "scsi" {
            controllers.push(controller("scsi", "virtio-scsi").with("index", 0));
        }
        if self.hardware.is_q35() {
            controllers.push(controller("pci", "pcie-root"));
            controllers.extend(vec![controller("pci", "pcie-root-port"); PCIE_PORTS]);
        }
        controllers
    }

    fn peripherals(&self) -> [Element; 6] {
        let log =
            element("log").with("file", self.placement.files.console_log().display()).with("append", "on");
        let listen =
            element("listen").with("type", "socket").with("socket", self.placement.vnc_socket.display());
        let entropy = element("backend").with("model", "random").text("/dev/urandom");
        [
            element("serial").with("type", "null").child(log),
            element("graphics").with("type", "vnc").child(listen),
            element("video")
                .child(element("model").with("type", self.hardware.video_model))
                .children(self.address(Layout::video_address)),
            element("input")
                .with("type", "tablet")
                .with("bus", "virtio")
                .children(self.address(Layout::tablet_address)),
            element("rng").with("model", "virtio").child(entropy).children(self.address(Layout::rng_address)),
            element("memballoon").with("model", "none"),
        ]
    }

    fn watchdog(&self) -> Option<Element> {
        let watchdog = element("watchdog").with("model", "i6300esb").with("action", self.hardware.watchdog?);
        Some(watchdog.children(self.address(Layout::watchdog_address)))
    }
}

/// The position of a device such as `vdb`, counted from 0.
pub fn device_index(device: &str) -> Result<u32> {
    let letters = device.strip_prefix("vd").unwrap_or_default();
    if !(1..=2).contains(&letters.len()) || !letters.bytes().all(|letter| letter.is_ascii_lowercase()) {
        return Err(Error::invalid(format!("Device name {device:?} is not valid. Use a name such as vdb.")));
    }
    Ok(letters.bytes().fold(0, |number, letter| number * 26 + u32::from(letter - b'a') + 1) - 1)
}

fn disabled(name: &'static str) -> Element {
    element(name).with("enabled", "no")
}

/// On an I/O error the guest pauses instead of seeing it, and is resumed when the disk is back.
fn disk_driver(format: &str) -> Element {
    let driver = element("driver").with("name", "qemu").with("type", format).with("discard", "unmap");
    driver.with("error_policy", "stop").with("rerror_policy", "stop")
}

fn file_disk(path: &Path, format: &str) -> Element {
    element("disk")
        .with("type", "file")
        .child(disk_driver(format))
        .child(element("source").with("file", path.display()))
}

fn nbd_source(socket: &Path, export: &str) -> Element {
    let host = element("host").with("transport", "unix").with("socket", socket.display());
    element("source").with("protocol", "nbd").with("name", export).child(host)
}

/// libvirt's name for the disk at `index`, such as `vda`.
fn target(index: u32, bus: &str) -> String {
    let prefix = match bus {
        "virtio" => "vd",
        "ide" => "hd",
        _ => "sd",
    };
    let letter = |number: u32| char::from(b'a' + (number % 26) as u8);
    prefix.chars().chain((index / 26).checked_sub(1).into_iter().chain([index]).map(letter)).collect()
}

/// Places a disk on its bus. The guest boots from the first disk.
fn position(index: u32, bus: &str) -> Vec<Element> {
    let mut elements = vec![element("target").with("dev", target(index, bus)).with("bus", bus)];
    if bus == "scsi" {
        elements.push(element("address").with("type", "drive").with("controller", 0).with("unit", index));
    }
    if index == 0 {
        elements.push(element("boot").with("order", 1));
    }
    elements
}
