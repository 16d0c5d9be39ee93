//! Chooses the server that comes closest to an exported machine.

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::descriptor::Machine;
use super::nics::PlannedNic;
use super::{Ova, invalid};
use crate::api::{COMPUTE, Request, VOLUME, choose, unless};
use crate::{Cloud, Error, Flavor, Result};

/// The values of [`Options::disk_bus`].
pub const DISK_BUSES: &[&str] = &["sata", "ide", "scsi", "virtio"];
/// The values of [`Options::nic_model`].
pub const NIC_MODELS: &[&str] = &["e1000", "rtl8139", "virtio"];
/// Compute's limit.
const MAX_IDE_DISKS: usize = 3;
/// Parts of the names of systems whose kernel comes with a driver for virtio NICs.
const HAS_VIRTIO: [&str; 10] =
    ["centos", "debian", "fedora", "freebsd", "linux", "redhat", "rhel", "sles", "suse", "ubuntu"];

/// The user's choices. The descriptor decides whatever is not set.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The server's name.
    pub name: Option<String>,
    /// A flavor's name or id.
    pub flavor: Option<String>,
    /// The network of each NIC, by name or id. Default: the first NIC joins the project's network.
    pub networks: Option<Vec<String>>,
    /// Replaces `networks`: pairs of a network of the exported machine, and the name or id of the one that replaces it.
    pub network_map: Vec<(String, String)>,
    /// Whether each NIC keeps the MAC address that the descriptor gives it.
    pub keeps_macs: bool,
    /// The MAC address of each NIC, in the place of the descriptor's.
    pub macs: Vec<String>,
    /// One of [`DISK_BUSES`].
    pub disk_bus: Option<String>,
    /// One of [`NIC_MODELS`].
    pub nic_model: Option<String>,
    /// The type of the volumes, by name or id.
    pub volume_type: Option<String>,
    /// Whether the server restarts elsewhere when its host fails.
    pub highly_available: bool,
}

/// The server that an import will create.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The server's name.
    pub name: String,
    /// The flavor's name.
    pub flavor: String,
    /// The flavor's virtual CPUs.
    pub vcpus: u64,
    /// The flavor's memory.
    pub memory_mib: u64,
    /// `BIOS`, `UEFI` or `UEFI, Secure Boot`.
    pub firmware: &'static str,
    /// The size of each volume, the boot disk first.
    pub disks_gib: Vec<u64>,
    /// The bus of all disks.
    pub disk_bus: String,
    /// The number of NICs.
    pub nics: usize,
    /// The model of all NICs.
    pub nic_model: String,
    /// Sentences about what is not carried over.
    pub changes: Vec<String>,
    /// `None` if the flavor has to be created.
    #[serde(skip)]
    pub(super) flavor_id: Option<String>,
    #[serde(skip)]
    pub(super) networks: Vec<PlannedNic>,
    #[serde(skip)]
    pub(super) options: Options,
}

#[derive(Deserialize)]
struct Candidate {
    #[serde(flatten)]
    flavor: Flavor,
    #[serde(default, rename = "OS-FLV-EXT-DATA:ephemeral")]
    ephemeral: u64,
    #[serde(default)]
    swap: u64,
}

impl Plan {
    fn new(machine: &Machine, options: Options, networks: Vec<PlannedNic>) -> Result<Plan> {
        let mut changes = Vec::new();
        let disk_bus = disk_bus(machine, &options, &mut changes)?;
        let nic_model = nic_model(machine, &options, networks.len(), &mut changes)?;
        changes.extend(super::nics::changes(machine, &networks));
        if machine.uefi {
            changes.push("UEFI boot entries and keys are reset. The disk needs EFI/BOOT/BOOTX64.EFI.".into());
        }
        changes.extend(machine.losses.iter().cloned());
        let firmware = match (machine.uefi, machine.secure_boot) {
            (false, _) => "BIOS",
            (true, false) => "UEFI",
            (true, true) => "UEFI, Secure Boot",
        };
        Ok(Plan {
            name: options.name.clone().unwrap_or_else(|| machine.name.clone()),
            flavor: format!("import.{}c.{}m", machine.vcpus, machine.memory_mib),
            vcpus: machine.vcpus,
            memory_mib: machine.memory_mib,
            firmware,
            disks_gib: machine.disks.iter().map(|disk| disk.size_gib).collect(),
            disk_bus,
            nics: networks.len(),
            nic_model,
            changes,
            flavor_id: None,
            networks,
            options,
        })
    }

    /// The image properties that select the hardware.
    pub(super) fn properties(&self, machine: &Machine) -> Value {
        let mut properties = json!({
            "hw_firmware_type": if machine.uefi { "uefi" } else { "bios" },
            "hw_machine_type": if machine.uefi && self.disk_bus != "ide" { "q35" } else { "pc" },
            "hw_disk_bus": self.disk_bus,
            "hw_fixed_disks": machine.disks.len().to_string(),
            "hw_vif_model": self.nic_model,
        });
        if machine.secure_boot {
            properties["os_secure_boot"] = "required".into();
        }
        if machine.system.split(' ').any(|word| word.starts_with("win")) {
            properties["os_type"] = "windows".into();
        }
        properties
    }
}

fn chosen(wanted: Option<&str>, default: &str, supported: &[&str]) -> Result<String> {
    match wanted.unwrap_or(default) {
        value if supported.contains(&value) => Ok(value.to_owned()),
        value => Err(Error::invalid(format!("{value:?} is not one of: {}.", supported.join(", ")))),
    }
}

/// Keeps the boot disk's bus if servers have it. Otherwise SATA, for which Windows, Linux and BSD ship a driver.
fn disk_bus(machine: &Machine, options: &Options, changes: &mut Vec<String>) -> Result<String> {
    let equivalent = |controller: &str| match controller {
        "ide" => Some("ide"),
        name if name.contains("ahci") => Some("sata"),
        name if name.contains("virtio") => Some(if name.contains("scsi") { "scsi" } else { "virtio" }),
        _ => None,
    };
    let is_possible =
        |bus: &str| bus != "ide" || (machine.disks.len() <= MAX_IDE_DISKS && !machine.secure_boot);
    let kept = equivalent(&machine.disks[0].controller).filter(|bus| is_possible(bus));
    let bus = chosen(options.disk_bus.as_deref(), kept.unwrap_or("sata"), DISK_BUSES)?;
    if !is_possible(&bus) {
        return Err(invalid(format!("ide allows {MAX_IDE_DISKS} disks and no Secure Boot. Choose sata")));
    }
    if let Some(disk) = machine.disks.iter().find(|disk| equivalent(&disk.controller) != Some(bus.as_str())) {
        let old = &disk.controller;
        changes.push(format!(
            "The {old} disk controller becomes {bus}. The guest must load that driver at boot."
        ));
    }
    Ok(bus)
}

fn nic_model(
    machine: &Machine,
    options: &Options,
    count: usize,
    changes: &mut Vec<String>,
) -> Result<String> {
    let first = machine.nics.first().map_or("", |nic| &nic.model);
    let has_driver = HAS_VIRTIO.iter().any(|name| machine.system.contains(name));
    let is_paravirtual = first.contains("virtio") || (first == "vmxnet3" && has_driver);
    let model =
        chosen(options.nic_model.as_deref(), if is_paravirtual { "virtio" } else { "e1000" }, NIC_MODELS)?;
    let mut models = machine.nics.iter().take(count).map(|nic| &nic.model);
    if let Some(old) = models.find(|old| old.trim_end_matches("-net") != model) {
        changes.push(format!("The {old} NIC becomes {model}."));
    }
    Ok(model)
}

impl Cloud {
    /// Checks the import and describes its result. It changes nothing.
    pub async fn plan_import(&self, ova: &mut Ova, options: Options) -> Result<Plan> {
        if !self.transport.offers(VOLUME) {
            return Err(invalid("its disks become volumes, and this cloud has no volume service"));
        }
        let machine = &ova.machine;
        let networks = self.plan_nics(machine, &options).await?;
        if let Some(wanted) = &options.volume_type {
            let types: Vec<crate::Named> =
                self.fetch(Request::get(VOLUME, &["types"]), "volume_types").await?;
            choose("volume type", wanted, types, |it| [&it.id, &it.name])?;
        }

        let mut plan = Plan::new(machine, options, networks)?;
        if plan.name.is_empty() || !self.servers_named(&plan.name).await?.is_empty() {
            return Err(invalid(format!("the server name {:?} is not available. Choose another", plan.name)));
        }
        if let Some(flavor) = self.closest_flavor(&plan).await? {
            if flavor.vcpus != plan.vcpus || flavor.ram != plan.memory_mib {
                let old = format!("{} vCPU and {} MiB", plan.vcpus, plan.memory_mib);
                plan.changes.insert(0, format!("The flavor {} replaces the machine's {old}.", flavor.name));
            }
            plan.flavor_id = Some(flavor.id);
            plan.flavor = flavor.name;
            plan.vcpus = flavor.vcpus;
            plan.memory_mib = flavor.ram;
        }
        self.check_import_limits(&plan).await?;
        Ok(plan)
    }

    /// Asks for something that only administrators may see.
    pub(super) async fn is_administrator(&self) -> Result<bool> {
        let services = self.send(Request::get(COMPUTE, &["os-services"])).await;
        Ok(unless(StatusCode::FORBIDDEN, services)?.is_some())
    }

    /// Returns `None` if no flavor matches exactly and the user can create one.
    async fn closest_flavor(&self, plan: &Plan) -> Result<Option<Flavor>> {
        let mut candidates: Vec<Candidate> = self.list(COMPUTE, "flavors", &[]).await?;
        // A flavor's own disks would come between the imported ones.
        candidates.retain(|it| it.ephemeral == 0 && it.swap == 0);
        let mut flavors: Vec<Flavor> = candidates.into_iter().map(|it| it.flavor).collect();
        if let Some(wanted) = &plan.options.flavor {
            return choose("suitable flavor", wanted, flavors, |it| [&it.id, &it.name]).map(Some);
        }

        flavors.retain(|it| it.vcpus >= plan.vcpus && it.ram >= plan.memory_mib);
        let smallest = flavors.into_iter().min_by_key(|it| (it.ram, it.vcpus, it.disk));
        if smallest.as_ref().is_some_and(|it| it.vcpus == plan.vcpus && it.ram == plan.memory_mib) {
            return Ok(smallest);
        }
        if self.is_administrator().await? {
            return Ok(None);
        }
        smallest.map(Some).ok_or_else(|| {
            invalid(format!(
                "no flavor has {} vCPU and {} MiB. Choose a smaller one, or ask an administrator",
                plan.vcpus, plan.memory_mib
            ))
        })
    }
}
