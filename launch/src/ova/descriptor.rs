//! The machine that an OVF descriptor describes, with the extensions of VMware and VirtualBox.

use percent_encoding::percent_decode_str;

use super::xml::Element;
use super::{file_name, invalid};
use crate::Result;

/// Compute's limit.
pub const MAX_DISKS: usize = 26;
const MAX_ITEMS: usize = 500;

/// Values of `ResourceType`, from CIM_ResourceAllocationSettingData.
mod resource {
    pub const OTHER: &str = "1";
    pub const CPU: &str = "3";
    pub const MEMORY: &str = "4";
    pub const IDE: &str = "5";
    pub const SCSI: &str = "6";
    pub const NIC: &str = "10";
    pub const DISK: &str = "17";
    /// SATA and NVMe controllers.
    pub const OTHER_STORAGE: &str = "20";
    pub const VIDEO: &str = "24";
    pub const LOGICAL_DISK: &str = "31";
}

pub struct Machine {
    pub name: String,
    pub vcpus: u64,
    pub memory_mib: u64,
    pub uefi: bool,
    pub secure_boot: bool,
    /// Every description of the operating system, in lower case.
    pub system: String,
    /// The boot disk is first. There is at least one.
    pub disks: Vec<Disk>,
    pub nics: Vec<Nic>,
    /// Sentences about what no server can have.
    pub losses: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// In lower case.
    pub model: String,
    /// The network or bridge that it was connected to. It may be empty.
    pub network: String,
    /// As the source spells it. It may be empty.
    pub mac: String,
}

pub struct Disk {
    /// The name in the archive. An empty disk has none.
    pub file: Option<String>,
    pub size_gib: u64,
    /// The controller's model in lower case, or `ide`.
    pub controller: String,
}

impl Machine {
    pub fn parse(envelope: &Element) -> Result<Machine> {
        let systems = envelope.all("VirtualSystem");
        let [system] = systems[..] else {
            let count = systems.len();
            return Err(invalid(format!(
                "it describes {count} machines. Export exactly one, as OVF 1.0 or 2.0"
            )));
        };
        let items = items(envelope, system)?;
        let required = |kind: &str, what: &str| {
            let item = of_type(&items, &[kind]).first().copied();
            item.ok_or_else(|| invalid(format!("the descriptor does not give the machine's {what}")))
        };
        let memory = required(resource::MEMORY, "memory")?;
        let memory = size(memory.field("VirtualQuantity"), or(memory.field("AllocationUnits"), "MB"))?;
        let uefi = has_setting(system, "firmware", "efi")
            || system.first("Firmware").is_some_and(|it| it.attribute("type").starts_with("EFI"));
        let secure_boot = ["bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled"];
        Ok(Machine {
            name: or(system.field("Name"), system.attribute("id")).to_owned(),
            vcpus: number(required(resource::CPU, "CPUs")?.field("VirtualQuantity"))?,
            memory_mib: memory.div_ceil(1 << 20),
            uefi,
            secure_boot: uefi && secure_boot.iter().any(|key| has_setting(system, key, "true")),
            system: operating_system(system)?,
            disks: disks(envelope, &items)?,
            nics: nics(system, &items),
            losses: losses(envelope, &items),
        })
    }
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn model(item: &Element) -> String {
    or(item.field("ResourceSubType"), "unknown").to_lowercase()
}

/// VirtualBox names a virtio NIC and the MAC addresses only in its own section.
fn nics(system: &Element, items: &[&Element]) -> Vec<Nic> {
    let mut adapters = system.all("Adapter").into_iter().filter(|it| it.attribute("enabled") == "true");
    let missing = Element::default();
    let describe = |item: &Element| {
        let adapter = adapters.next().unwrap_or(&missing);
        Nic {
            model: or(item.field("ResourceSubType"), or(adapter.attribute("type"), "unknown")).to_lowercase(),
            network: item.field("Connection").to_owned(),
            mac: or(item.field("Address"), adapter.attribute("MACAddress")).to_owned(),
        }
    };
    of_type(items, &[resource::NIC]).into_iter().map(describe).collect()
}

fn of_type<'a>(items: &[&'a Element], kinds: &[&str]) -> Vec<&'a Element> {
    items.iter().copied().filter(|item| kinds.contains(&item.field("ResourceType"))).collect()
}

fn has_setting(system: &Element, key: &str, value: &str) -> bool {
    let mut settings = system.all("Config").into_iter().chain(system.all("ExtraConfig"));
    settings.any(|it| it.attribute("key") == key && it.attribute("value").eq_ignore_ascii_case(value))
}

fn operating_system(system: &Element) -> Result<String> {
    let Some(section) = system.first("OperatingSystemSection") else { return Ok(String::new()) };
    let names = [section.attribute("osType"), section.field("OSType"), section.field("Description")];
    let names = names.join(" ").to_lowercase();
    if names.starts_with("arm-") || names.contains("arm64") {
        return Err(invalid("it is an ARM machine, and servers are x86-64"));
    }
    Ok(names)
}

/// An appliance can offer several sizes.
fn default_configuration(envelope: &Element) -> Option<&str> {
    let all = envelope.first("DeploymentOptionSection")?.all("Configuration");
    let marked = all.iter().find(|it| matches!(it.attribute("default"), "true" | "1"));
    marked.or(all.first()).copied().map(|it| it.attribute("id"))
}

/// The devices of the default configuration.
fn items<'a>(envelope: &Element, system: &'a Element) -> Result<Vec<&'a Element>> {
    let section = system.first("VirtualHardwareSection");
    let section = section.ok_or_else(|| invalid("the descriptor has no VirtualHardwareSection"))?;
    let configuration = default_configuration(envelope).unwrap_or_default();
    let mut items: Vec<&Element> = Vec::new();
    for item in section.children.iter().filter(|child| child.name.ends_with("Item")) {
        let only_in = item.attribute("configuration");
        let applies = only_in.is_empty() || only_in.split(' ').any(|name| name == configuration);
        if !applies || matches!(item.attribute("bound"), "min" | "max") {
            continue;
        }
        if !only_in.is_empty() {
            items.retain(|general| general.field("InstanceID") != item.field("InstanceID"));
        }
        items.push(item);
        if items.len() > MAX_ITEMS {
            return Err(invalid(format!("the machine has more than {MAX_ITEMS} devices")));
        }
    }
    Ok(items)
}

fn number(text: &str) -> Result<u64> {
    let number = text.parse::<u64>().ok().filter(|number| *number > 0);
    number.ok_or_else(|| invalid(format!("the quantity {text:?} is not a positive whole number")))
}

/// Bytes, from units such as `byte * 2^20` or `MegaBytes`.
fn size(quantity: &str, units: &str) -> Result<u64> {
    let power = |text: &str| {
        let (base, exponent) = text.split_once('^').unwrap_or((text, "1"));
        base.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)
    };
    let unit = match units.to_lowercase().replace(char::is_whitespace, "").trim_end_matches('s') {
        "" | "byte" => Some(1),
        "kb" | "kilobyte" => Some(1 << 10),
        "mb" | "megabyte" => Some(1 << 20),
        "gb" | "gigabyte" => Some(1 << 30),
        other => other.strip_prefix("byte*").and_then(power),
    };
    let count = number(quantity)?;
    let bytes = unit.and_then(|unit| count.checked_mul(unit)).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| invalid(format!("{quantity} in units of {units:?} is not a valid size")))
}

/// The boot disk, and then the others by controller and address.
fn disks(envelope: &Element, items: &[&Element]) -> Result<Vec<Disk>> {
    let drives = of_type(items, &[resource::DISK, resource::LOGICAL_DISK]);
    if !(1..=MAX_DISKS).contains(&drives.len()) {
        return Err(invalid(format!("it has {} disks, and a server has 1 to {MAX_DISKS}", drives.len())));
    }
    let boot = envelope.all("BootOrderSection").into_iter().find(|it| it.attribute("type") == "disk");
    let missing = Element::default();
    let mut buses = Vec::new();
    let mut placed: Vec<(_, Disk)> = Vec::new();
    for drive in drives {
        let controller = items.iter().copied().find(|it| it.field("InstanceID") == drive.field("Parent"));
        let controller = controller.unwrap_or(&missing);
        let bus = controller.field("ResourceType");
        buses.push(bus);
        let order = (
            boot.is_none_or(|boot| boot.attribute("instanceId") != drive.field("InstanceID")),
            buses.iter().position(|earlier| *earlier == bus),
            controller.field("Address").parse::<u32>().unwrap_or(0),
            drive.field("AddressOnParent").parse::<u32>().unwrap_or(0),
        );
        let disk =
            disk(envelope, drive, if bus == resource::IDE { "ide".into() } else { model(controller) })?;
        if disk.file.is_some() && placed.iter().any(|(_, other)| other.file == disk.file) {
            return Err(invalid("two disks use the same file"));
        }
        placed.push((order, disk));
    }
    placed.sort_by_key(|(order, _)| *order);
    if placed.first().is_some_and(|(_, disk)| disk.file.is_none()) {
        return Err(invalid("its boot disk is empty"));
    }
    Ok(placed.into_iter().map(|(_, disk)| disk).collect())
}

fn disk(envelope: &Element, drive: &Element, controller: String) -> Result<Disk> {
    let find = |name: &str, key: &str, id: &str| {
        let found = envelope.all(name).into_iter().find(|it| it.attribute(key) == id);
        found.ok_or_else(|| invalid(format!("the descriptor has no {name} with the id {id:?}")))
    };
    let disk = find("Disk", "diskId", drive.field("HostResource").rsplit('/').next().unwrap_or_default())?;
    if !disk.attribute("parentRef").is_empty() {
        return Err(invalid("a disk depends on a parent disk. Export a full clone"));
    }
    let mut capacity = disk.attribute("capacity");
    if let Some(key) = capacity.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        capacity = find("Property", "key", key)?.attribute("value");
    }
    let size_gib = size(capacity, disk.attribute("capacityAllocationUnits"))?.div_ceil(1 << 30);
    if disk.attribute("fileRef").is_empty() {
        return Ok(Disk { file: None, size_gib, controller });
    }

    let file = find("File", "id", disk.attribute("fileRef"))?;
    if !file.attribute("chunkSize").is_empty() {
        return Err(invalid("a disk is split into chunks. Export the machine without a chunk size"));
    }
    let name = file_name(&percent_decode_str(file.attribute("href")).decode_utf8_lossy())?;
    Ok(Disk { file: Some(name), size_gib, controller })
}

fn losses(envelope: &Element, items: &[&Element]) -> Vec<String> {
    use resource::{CPU, DISK, IDE, LOGICAL_DISK, MEMORY, NIC, OTHER, OTHER_STORAGE, SCSI, VIDEO};
    let mut has_tpm =
        envelope.first("TrustedPlatformModule").is_some_and(|it| it.attribute("type") != "None");
    let mut dropped = Vec::new();
    for item in items {
        match item.field("ResourceType") {
            CPU | MEMORY | IDE | SCSI | NIC | DISK | OTHER_STORAGE | VIDEO | LOGICAL_DISK => {}
            OTHER if model(item).contains("tpm") => has_tpm = true,
            _ => dropped.push(or(item.field("ElementName"), or(item.field("Caption"), "an unnamed device"))),
        }
    }

    let mut losses = Vec::new();
    if has_tpm {
        losses
            .push("The TPM and its keys are left out. An encrypted disk will need its recovery key.".into());
    }
    if !dropped.is_empty() {
        losses.push(format!("These devices are left out: {}.", dropped.join(", ")));
    }
    if envelope.all("ProductSection").iter().any(|section| section.first("Property").is_some()) {
        losses.push("The guest gets no OVF properties, such as an appliance's address or password.".into());
    }
    if let Some(name) = default_configuration(envelope) {
        losses.push(format!("Only the appliance's default configuration, {name:?}, is imported."));
    }
    losses
}
