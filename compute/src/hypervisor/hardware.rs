//! The virtual hardware that an image asks for with its `hw_*` properties.

use std::collections::BTreeMap;

use kodiak_service::{Error, Result};

#[derive(Clone, Copy, Debug)]
pub struct Hardware<'a> {
    pub machine: &'a str,
    pub uefi: bool,
    pub disk_bus: &'a str,
    /// How many disks use a `disk_bus` that has no hot-plug. Later volumes use virtio.
    pub fixed_disks: u32,
    pub nic_model: &'a str,
    pub video_model: &'a str,
    /// What the watchdog does when it fires, if the guest has one.
    pub watchdog: Option<&'a str>,
}

impl<'a> Hardware<'a> {
    pub fn new(properties: &'a BTreeMap<String, String>) -> Result<Hardware<'a>> {
        let unsupported = |name: &str, value: &str, supported: &str| {
            Error::invalid(format!(
                "The image property {name}={value:?} is not supported. Use one of: {supported}."
            ))
        };
        // The first supported value is the default.
        let choose = |name: &str, supported: &[&'static str]| match properties.get(name) {
            None => Ok(supported[0]),
            Some(value) => {
                let found = supported.iter().copied().find(|known| known == value);
                found.ok_or_else(|| unsupported(name, value, &supported.join(", ")))
            }
        };
        choose("hw_architecture", &["x86_64", "i686"])?;
        choose("hw_scsi_model", &["virtio-scsi"])?;
        choose("hw_mem_encryption", &["false", "False"])?;
        let machine = properties.get("hw_machine_type").map_or("pc", String::as_str);
        let version = machine.strip_prefix("pc-i440fx-").or(machine.strip_prefix("pc-q35-"));
        let is_versioned =
            version.is_some_and(|version| version.chars().all(|c| c.is_ascii_digit() || c == '.'));
        if !matches!(machine, "pc" | "q35") && !is_versioned {
            return Err(unsupported(
                "hw_machine_type",
                machine,
                "pc, q35, pc-i440fx-VERSION, pc-q35-VERSION",
            ));
        }
        let disk_bus = choose("hw_disk_bus", &["virtio", "scsi", "sata", "ide"])?;
        // IDE keeps one of its four slots for a rescue disk.
        let most: u32 = if disk_bus == "ide" { 3 } else { 26 };
        let count = properties.get("hw_fixed_disks").map_or("1", String::as_str);
        let fixed_disks = count.parse::<u32>().ok().filter(|count| (1..=most).contains(count));
        let fixed_disks =
            fixed_disks.ok_or_else(|| unsupported("hw_fixed_disks", count, &format!("1 to {most}")))?;
        Ok(Hardware {
            machine,
            uefi: choose("hw_firmware_type", &["bios", "uefi"])? == "uefi",
            disk_bus,
            fixed_disks,
            // Newer emulated NICs leave checksums to the host, and the userspace datapath does not complete them.
            nic_model: choose("hw_vif_model", &["virtio", "e1000", "rtl8139"])?,
            video_model: choose("hw_video_model", &["vga", "cirrus", "virtio", "bochs", "none"])?,
            watchdog: Some(choose("hw_watchdog_action", &["disabled", "none", "reset", "poweroff"])?)
                .filter(|action| *action != "disabled"),
        })
    }

    pub fn is_q35(&self) -> bool {
        self.machine.contains("q35")
    }
}
