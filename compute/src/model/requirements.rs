//! What image properties and flavor extra specs can ask for, and no host provides.
//!
//! The API checks these when a server gets an image or a flavor. Hosts do not, so an existing server always starts.

use kodiak_service::{Error, Result};

use super::Metadata;
use super::flavor::Flavor;
use super::hardware::{SHARED, is_shared_spec};

/// Names that begin with `prefix`, and the values that describe every guest as it is.
struct Feature {
    prefix: &'static str,
    provided: &'static [&'static str],
}

const fn only(prefix: &'static str, provided: &'static [&'static str]) -> Feature {
    Feature { prefix, provided }
}

const NEVER: &[&str] = &[];
pub const NO: &[&str] = &["false", "no", "0", "off"];
pub const YES: &[&str] = &["true", "yes", "1", "on"];
const X86: &[&str] = &["x86_64", "amd64", "x86-64", "x64", "i386", "i486", "i586", "i686"];
const HYPERVISORS: &[&str] = &["qemu", "kvm", "xen"];

/// By the name of the image property. The extra spec has a colon in place of one underscore.
const HARDWARE: &[Feature] = &[
    only("hw_boot_menu", NO),
    only("hw_cpu_dedicated_mask", NEVER),
    only("hw_cpu_policy", &["shared"]),
    only("hw_cpu_realtime", NO),
    only("hw_cpu_thread_policy", &["prefer"]),
    only("hw_emulation_architecture", X86),
    only("hw_emulator_threads_policy", NEVER),
    only("hw_ephemeral_encryption", NO),
    only("hw_firmware_stateless", NO),
    only("hw_hide_hypervisor_id", NO),
    only("hw_locked_memory", NO),
    only("hw_maxphysaddr_", NEVER),
    only("hw_mem_encryption", NO),
    only("hw_mem_page_size", &["small", "any"]),
    only("hw_numa_", NEVER),
    only("hw_pmem", NEVER),
    only("hw_redirected_usb_ports", &["0"]),
    only("hw_rng_allowed", YES),
    only("hw_rng_model", &["virtio"]),
    only("hw_rng_rate_", &["0"]),
    only("hw_serial_port_count", &["1"]),
    only("hw_sound_model", NEVER),
    only("hw_tpm_", NEVER),
    only("hw_usb_model", &["none"]),
    only("hw_viommu_model", NEVER),
    only("hw_vm_mode", &["hvm"]),
];

/// Other image properties. These are whole names.
const OF_IMAGES: &[Feature] = &[
    only("architecture", X86),
    only("hw_watchdog_action", &["disabled", "none", "reset", "poweroff"]),
    only("hypervisor_type", HYPERVISORS),
    only("img_hide_hypervisor_id", NO),
    only("img_hv_type", HYPERVISORS),
    only("kernel_id", &["nokernel"]),
    only("ramdisk_id", NEVER),
    only("vm_mode", &["hvm"]),
];

/// Other extra specs.
const OF_FLAVORS: &[Feature] = &[
    only("accel:", NEVER),
    only("capabilities:", NEVER),
    only("hide_hypervisor_id", NO),
    only("hw:watchdog_action", &["disabled", "none"]),
    only("pci_passthrough:", NEVER),
    only("quota:", NEVER),
    only("resources", NEVER),
    only("trait", &["forbidden"]),
];

/// Extra specs that only tune performance. An unknown one in `hw:` is refused.
const HARMLESS_SPECS: [&str; 4] =
    ["hw:pci_numa_affinity_policy", "hw:pmu", "hw:vif_multiqueue_enabled", "hw:virtio_packed_ring"];

impl Feature {
    fn lacks(&self, value: &str) -> bool {
        !value.is_empty() && !self.provided.iter().any(|provided| provided.eq_ignore_ascii_case(value))
    }
}

fn find(features: &'static [Feature], name: &str) -> Option<&'static Feature> {
    features.iter().find(|feature| name.starts_with(feature.prefix))
}

/// Refuses a flavor whose extra specs a server would not get.
pub fn check_flavor(flavor: &Flavor) -> Result<()> {
    for (key, value) in flavor.extra_specs.iter().filter(|(key, _)| !is_shared_spec(key)) {
        let name = key.replace(':', "_");
        let is_lacking = match find(HARDWARE, &name).or(find(OF_FLAVORS, key)) {
            Some(feature) => feature.lacks(value),
            None => key.starts_with("hw:") && !HARMLESS_SPECS.contains(&key.as_str()),
        };
        if is_lacking {
            return Err(Error::invalid(format!(
                "Flavor {} has the extra spec {key}={value:?}, which is not supported. Choose another flavor.",
                flavor.name
            )));
        }
    }
    Ok(())
}

/// Refuses image properties that no server gets. The hypervisor checks the device models, and `hardware` the rest.
pub fn check_image(properties: &Metadata) -> Result<()> {
    for (name, value) in properties.iter().filter(|(name, _)| !SHARED.contains(&name.as_str())) {
        let feature = find(HARDWARE, name).or(OF_IMAGES.iter().find(|feature| feature.prefix == name));
        if feature.is_some_and(|feature| feature.lacks(value))
            || (name.starts_with("trait:") && value == "required")
        {
            return Err(Error::invalid(format!(
                "The image property {name}={value:?} is not supported. Remove it from the image or volume."
            )));
        }
    }
    Ok(())
}

/// Refuses a flavor with less memory than the image's `min_ram`.
pub fn check_memory(properties: &Metadata, flavor: &Flavor) -> Result<()> {
    match properties.get("min_ram").and_then(|text| text.parse::<i64>().ok()) {
        Some(memory) if flavor.memory_mib < memory => Err(Error::invalid(format!(
            "Flavor {} has too little memory: the image needs {memory} MiB.",
            flavor.name
        ))),
        _ => Ok(()),
    }
}

/// Whether the guest cannot do without a config drive.
pub fn needs_config_drive(properties: &Metadata) -> bool {
    properties.get("img_config_drive").is_some_and(|policy| policy == "mandatory")
}

/// Whether a snapshot is only valid if the guest has flushed its file systems.
pub fn needs_quiesce(properties: &Metadata) -> bool {
    properties.get("os_require_quiesce").is_some_and(|value| YES.contains(&&*value.to_lowercase()))
}
