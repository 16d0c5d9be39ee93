//! What differs for Xen: HVM guests on plain local disks, through libvirt's libxl driver.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use kodiak_host::{Host, tap_name};
use kodiak_service::{Error, Result};
use rustix::fs::{FallocateFlags, fallocate};

use super::disks::{self, Files};
use super::domain::device_index;
use super::error::{from_host, from_io, run};
use super::libvirt::Connection;
use super::records::create_folder;
use super::xml::{Element, element};
use super::{Driver, blocking, check_hardware, image_server};
use crate::model::guest::{Capability, Guest, Inventory, Nic, RootDisk};

pub const UNSUPPORTED: &[Capability] = Capability::ALL;

/// libxl builds the machine itself, so these properties cannot be honoured.
const QEMU_PROPERTIES: [&str; 5] =
    ["hw_machine_type", "hw_disk_bus", "hw_scsi_model", "hw_vif_model", "hw_video_model"];
const LOG_BYTES: u64 = 1 << 20;

/// Xen creates a NIC itself and adds it to a Linux bridge, `$2`. A veth pair leads on to the host's switch: its end
/// `$1` takes the place of the tap. The host's kernel receives nothing from the bridge.
const CREATE_BRIDGE: &str = r#"
    ip link show dev "$2" > /dev/null 2>&1 || ip link add "$2" type bridge ageing_time 0 mcast_snooping 0
    nft "table netdev $2; delete table netdev $2
        table netdev $2 { chain guest { type filter hook ingress device $2 priority 0; policy drop; }; }"
    ip link show dev "$1" > /dev/null 2>&1 || ip link add "$1" type veth peer name "$3"
    for device in "$1" "$2" "$3"; do
        setting=/proc/sys/net/ipv6/conf/$device/disable_ipv6
        if [ -e "$setting" ]; then echo 1 > "$setting"; fi
    done
    ethtool --offload "$3" tx off > /dev/null
    ip link set dev "$3" master "$2" mtu "$4" up
    ip link set dev "$2" arp off mtu "$4" up"#;
const REMOVE_BRIDGE: &str = r#"
    ip link delete dev "$1" 2> /dev/null || ! ip link show dev "$1" > /dev/null 2>&1
    exec nft "table netdev $1; delete table netdev $1""#;

/// The whole machine, of which Domain-0 sees only its share.
pub struct Machine {
    pub cpus: i64,
    pub memory_mib: i64,
}

pub async fn resources(libvirt: &Connection, domain_0: Inventory) -> Result<Inventory> {
    let Machine { cpus, memory_mib } = libvirt.machine().await?;
    let memory_mib = (memory_mib - domain_0.memory_mib).max(0);
    Ok(Inventory { vcpus: cpus, memory_mib, hypervisor_type: "Xen".into(), ..domain_0 })
}

fn check(guest: &Guest) -> Result<()> {
    if !guest.volumes.is_empty() {
        Driver::Xen.require(Capability::Volumes)?;
    }
    if guest.rescue.is_some() {
        Driver::Xen.require(Capability::Rescue)?;
    }
    check_hardware(&guest.hardware)?;
    let is_refused = |name: &str, value: &str| {
        QEMU_PROPERTIES.contains(&name)
            || name == "hw_tpm_version"
            || (name == "hw_firmware_type" && value != "bios")
            || (name == "hw_watchdog_action" && value != "disabled")
    };
    match guest.hardware.iter().find(|(name, value)| is_refused(name, value)) {
        Some((name, value)) => Err(Error::invalid(format!(
            "The image property {name}={value:?} is not supported on Xen. Remove it from the image."
        ))),
        None => Ok(()),
    }
}

pub fn domain(guest: &Guest, files: &Files) -> Result<Element> {
    check(guest)?;
    let mut disks = Vec::new();
    if let Some(root) = &guest.root {
        disks::image_format(&root.image)?;
        disks.push(disk(&root_path(files, root), "vda"));
    }
    for blank in &guest.blank_disks {
        device_index(&blank.device)?;
        disks.push(disk(&files.blank(guest, blank), &blank.device));
    }
    if files.config_drive().exists() {
        // Xen emulates no drive beyond the fourth, so only the paravirtual driver sees this one.
        // It is writable, because QEMU 7.2 fails to create a read-only Xen disk. Each start rebuilds it.
        disks.push(disk(&files.config_drive(), "vdz"));
    }
    let nics = guest.nics.iter().map(|nic| {
        element("interface").with("type", "bridge").children([
            element("mac").with("address", &nic.mac),
            element("source").with("bridge", device_name("kxb", &nic.port)),
            element("model").with("type", "netfront"),
        ])
    });
    let log = element("source").with("path", files.console_log().display());
    let serial = element("serial").with("type", "file").child(log);
    let kind = element("type").with("arch", "x86_64").with("machine", "xenfv").text("hvm");
    Ok(element("domain").with("type", "xen").children([
        element("name").text(&guest.id),
        element("uuid").text(&guest.id),
        element("title").text(&guest.name),
        element("memory").with("unit", "MiB").text(guest.memory_mib),
        element("vcpu").text(guest.vcpus),
        element("os").children([kind, element("boot").with("dev", "hd")]),
        element("features").children(["acpi", "apic", "pae"].map(element)),
        element("clock").with("offset", "utc"),
        element("devices").children(disks).children(nics).child(serial),
    ]))
}

fn disk(path: &Path, device: &str) -> Element {
    element("disk").with("type", "file").children([
        element("driver").with("name", "qemu").with("type", "raw"),
        element("source").with("file", path.display()),
        element("target").with("dev", format!("x{device}")).with("bus", "xen"),
    ])
}

fn root_path(files: &Files, root: &RootDisk) -> PathBuf {
    files.disk(root.generation, "root.raw")
}

/// The root disk is a full copy of the image, because libxl cannot pause a guest whose image is unreachable.
pub fn prepare_disks(files: &Files, guest: &Guest, image_socket: &Path) -> Result<()> {
    create_folder(&files.disks()).map_err(from_io("create", &files.disks()))?;
    if let Some(root) = &guest.root {
        let path = root_path(files, root);
        if !disks::exists(&path)? {
            disks::create(files, &path, |temporary| copy_image(root, image_socket, temporary))?;
        }
        let size = disks::root_size(root).next_multiple_of(512);
        let grow = |file: File| if file.metadata()?.len() < size { file.set_len(size) } else { Ok(()) };
        File::options().write(true).open(&path).and_then(grow).map_err(from_io("resize", &path))?;
    }
    disks::prepare_others(files, guest)
}

fn copy_image(root: &RootDisk, image_socket: &Path, to: &Path) -> Result<()> {
    let format = disks::image_format(&root.image)?;
    let server = serde_json::json!({"type": "unix", "path": image_server::SOCKET});
    let file = serde_json::json!({"driver": "nbd", "server": server, "export": root.image.id});
    let mut image = serde_json::json!({"driver": format, "file": file});
    if format == "qcow2" {
        image["backing"] = serde_json::Value::Null;
    }
    // The socket's full path may be too long, so the program runs in its folder.
    let folder = image_socket.parent().unwrap_or(image_socket);
    let mut command = Command::new("qemu-img");
    command.current_dir(folder.canonicalize().map_err(from_io("resolve", folder))?);
    run(command.args(["convert", "-O", "raw", &format!("json:{image}")]).arg(to))
}

/// Frees all but the end of the serial log. libxl writes it without virtlogd, so nothing rotates it.
pub fn trim_console_log(files: &Files) -> Result<()> {
    let path = files.console_log();
    let file = match File::options().write(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(from_io("open", &path))?,
    };
    let excess = file.metadata().map_err(from_io("read", &path))?.len().saturating_sub(LOG_BYTES);
    if excess == 0 {
        return Ok(());
    }
    let punched = fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, excess);
    punched.map_err(|error| from_io("shorten", &path)(error.into()))
}

fn device_name(prefix: &str, port: &str) -> String {
    tap_name(port).replacen("tap", prefix, 1)
}

pub async fn create_bridge(host: &Host, nic: &Nic) -> Result<()> {
    let devices = ["tap", "kxb", "kxv"].map(|prefix| device_name(prefix, &nic.port));
    let mut command = host.command("sh").map_err(from_host)?;
    command.args(["-ec", CREATE_BRIDGE, "sh"]).args(devices).arg(nic.mtu.to_string());
    blocking(move || run(&mut command)).await
}

/// The veth pair ends when the host unplugs the port.
pub async fn remove_bridge(host: &Host, port: &str) -> Result<()> {
    let mut command = host.command("sh").map_err(from_host)?;
    command.args(["-ec", REMOVE_BRIDGE, "sh", &device_name("kxb", port)]);
    blocking(move || run(&mut command)).await
}
