//! The virtual hardware that depends on a server's hardware version, its image and its flavor.
//!
//! A server keeps its version until it is rebuilt. Version 0 is what release e5b74ca gave every guest.

use kodiak_service::{Error, Result, words};
use serde::{Deserialize, Serialize};

use super::Metadata;
use super::flavor::Flavor;
use super::requirements::{NO, YES, needs_quiesce};

/// The hardware version of new servers.
pub const CURRENT: u32 = 1;
/// Image properties that a flavor can set too, with a colon in place of the first underscore.
pub const SHARED: [&str; 10] = [
    "hw_cdrom_bus",
    "hw_cpu_cores",
    "hw_cpu_max_cores",
    "hw_cpu_max_sockets",
    "hw_cpu_max_threads",
    "hw_cpu_sockets",
    "hw_cpu_threads",
    "hw_tpm_model",
    "hw_tpm_version",
    "os_secure_boot",
];
/// More vCPUs than QEMU gives a guest. It bounds the search for a topology.
const MAX_VCPUS: u32 = 4096;

words! {
    /// A bus that can have CD drives.
    pub enum Bus {
        Ide = "ide",
        Sata = "sata",
        Scsi = "scsi",
    }
}

/// A volume that the guest sees as a CD.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disc {
    pub bus: Option<Bus>,
    /// The firmware tries a disc with 0 before the root disk, and one with a higher number after it.
    pub boot_index: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Topology {
    pub sockets: u32,
    pub cores: u32,
    pub threads: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tpm {
    pub version: &'static str,
    pub model: &'static str,
}

/// The default is hardware version 0, which has none of these.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Features {
    pub is_current: bool,
    pub topology: Option<Topology>,
    pub tpm: Option<Tpm>,
    pub secure_boot: bool,
    pub windows: bool,
    pub agent: bool,
    pub requires_quiesce: bool,
    pub cdrom_bus: Option<Bus>,
}

/// The image properties and extra specs that select hardware, each under its own name.
pub fn requested(image: &Metadata, flavor: &Flavor) -> Metadata {
    let of_image = image.iter().filter(|(name, _)| {
        name.starts_with("hw_")
            || matches!(name.as_str(), "os_require_quiesce" | "os_secure_boot" | "os_type")
    });
    let of_flavor = flavor.extra_specs.iter().filter(|(key, _)| is_shared_spec(key));
    of_image.chain(of_flavor).map(|(name, value)| (name.clone(), value.clone())).collect()
}

pub fn is_shared_spec(key: &str) -> bool {
    SHARED.iter().any(|name| spec(name) == key)
}

fn spec(property: &str) -> String {
    property.replacen('_', ":", 1)
}

pub fn is_q35(requested: &Metadata) -> bool {
    requested.get("hw_machine_type").is_some_and(|machine| machine.contains("q35"))
}

/// How many disks, starting with the root disk, are on a bus without hot-plug.
pub fn fixed_disks(image: &Metadata) -> usize {
    match image.get("hw_disk_bus").map(String::as_str) {
        Some("sata" | "ide") => image.get("hw_fixed_disks").and_then(|text| text.parse().ok()).unwrap_or(1),
        _ => 0,
    }
}

/// The first setting that hardware version 0 cannot satisfy, as `name="value"`.
pub fn beyond_version_0(requested: &Metadata, vcpus: u32) -> Option<String> {
    let mut settings = requested.iter().filter(|(_, value)| !value.is_empty());
    let found = settings.find(|(name, value)| match (&*name.replace(':', "_"), value.parse::<u32>().ok()) {
        ("hw_cpu_sockets", sockets) => sockets != Some(vcpus),
        ("hw_cpu_max_sockets", most) => most.is_none_or(|most| most < vcpus),
        ("hw_cpu_cores" | "hw_cpu_threads", count) => count != Some(1),
        ("hw_cdrom_bus", _) => !value.eq_ignore_ascii_case("scsi"),
        ("os_secure_boot", _) => !matches!(&*value.to_lowercase(), "disabled" | "optional"),
        (name, _) => matches!(name, "hw_tpm_model" | "hw_tpm_version"),
    });
    found.map(|(name, value)| format!("{name}={value:?}"))
}

/// The result of [`requested`].
struct Settings<'a>(&'a Metadata);

impl Settings<'_> {
    /// The image's and the flavor's entry for a property.
    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &String)> {
        let entries = [self.0.get_key_value(name), self.0.get_key_value(&spec(name))];
        entries.into_iter().flatten().filter(|(_, value)| !value.is_empty())
    }

    fn refuse(&self, names: &[&str], advice: &str) -> Error {
        let entries = names.iter().flat_map(|name| self.entries(name));
        let given: Vec<String> = entries.map(|(name, value)| format!("{name}={value:?}")).collect();
        Error::invalid(format!("The image or flavor sets {}. {advice}.", given.join(" and ")))
    }

    /// The value on which the image and the flavor agree. `optional` yields to any other.
    fn choose(&self, name: &str, supported: &[&'static str]) -> Result<Option<&'static str>> {
        let mut chosen = None;
        for (_, value) in self.entries(name) {
            let value = supported.iter().copied().find(|known| known.eq_ignore_ascii_case(value));
            let unknown = || self.refuse(&[name], &format!("Use one of: {}", supported.join(", ")));
            chosen = match (chosen, value.ok_or_else(unknown)?) {
                (None | Some("optional"), value) => Some(value),
                (Some(first), value) if value == first || value == "optional" => Some(first),
                _ => return Err(self.refuse(&[name], "Choose an image and a flavor that agree")),
            };
        }
        Ok(chosen)
    }

    /// The fewest threads, and then the fewest sockets, that the settings allow.
    fn topology(&self, vcpus: u32) -> Result<Topology> {
        let allows = |part: &str, count: u32| {
            let number = |value: &String| value.parse::<u32>().ok();
            self.entries(&format!("hw_cpu_{part}")).all(|(_, exact)| number(exact) == Some(count))
                && self.entries(&format!("hw_cpu_max_{part}")).all(|(_, most)| number(most) >= Some(count))
        };
        let divisors = |of: u32| (1..=of.min(MAX_VCPUS)).filter(move |divisor| of.is_multiple_of(*divisor));
        let mut all = divisors(vcpus).filter(|threads| allows("threads", *threads)).flat_map(|threads| {
            let cores = vcpus / threads;
            divisors(cores).map(move |sockets| Topology { sockets, cores: cores / sockets, threads })
        });
        all.find(|it| allows("sockets", it.sockets) && allows("cores", it.cores)).ok_or_else(|| {
            let names: Vec<&str> = SHARED.into_iter().filter(|name| name.starts_with("hw_cpu_")).collect();
            self.refuse(&names, &format!("Sockets, cores and threads must multiply to the {vcpus} vCPUs"))
        })
    }

    fn tpm(&self) -> Result<Option<Tpm>> {
        let version = self.choose("hw_tpm_version", &["1.2", "2.0"])?;
        match (version, self.choose("hw_tpm_model", &["tpm-tis", "tpm-crb"])?) {
            (None, None) => Ok(None),
            (None, Some(_)) | (Some("1.2"), Some("tpm-crb")) => {
                Err(self.refuse(&["hw_tpm_model"], "Set hw_tpm_version=2.0 too"))
            }
            (Some(version), model) => Ok(Some(Tpm { version, model: model.unwrap_or("tpm-tis") })),
        }
    }

    fn secure_boot(&self) -> Result<bool> {
        let is_possible = is_q35(self.0) && self.0.get("hw_firmware_type").is_some_and(|kind| kind == "uefi");
        match self.choose("os_secure_boot", &["disabled", "optional", "required"])? {
            Some("required") if !is_possible => Err(self
                .refuse(&["os_secure_boot"], "Give the image hw_firmware_type=uefi and hw_machine_type=q35")),
            policy => Ok(is_possible && matches!(policy, Some("optional" | "required"))),
        }
    }

    fn cdrom_bus(&self) -> Result<Option<Bus>> {
        let buses: &[&str] = if is_q35(self.0) { &["sata", "scsi"] } else { &["ide", "sata", "scsi"] };
        Ok(self.choose("hw_cdrom_bus", buses)?.and_then(Bus::named))
    }
}

impl Bus {
    pub fn named(name: &str) -> Option<Bus> {
        Bus::ALL.iter().copied().find(|bus| bus.word() == name)
    }
}

impl Features {
    /// Version 0 ignores the settings, as its release did, so that an existing server always starts.
    pub fn new(version: u32, requested: &Metadata, vcpus: u32) -> Result<Features> {
        if version == 0 {
            return Ok(Features::default());
        }
        let settings = Settings(requested);
        let agent = settings.choose("hw_qemu_guest_agent", &[YES, NO].concat())?;
        Ok(Features {
            is_current: true,
            topology: Some(settings.topology(vcpus)?),
            tpm: settings.tpm()?,
            secure_boot: settings.secure_boot()?,
            windows: requested.get("os_type").is_some_and(|kind| kind.eq_ignore_ascii_case("windows")),
            agent: agent.is_none_or(|value| YES.contains(&value)),
            requires_quiesce: needs_quiesce(requested),
            cdrom_bus: settings.cdrom_bus()?,
        })
    }

    /// Refuses an image and a flavor that ask for more than this version provides.
    pub fn check(version: u32, image: &Metadata, flavor: &Flavor) -> Result<Features> {
        let requested = requested(image, flavor);
        match beyond_version_0(&requested, flavor.vcpu_count()).filter(|_| version == 0) {
            Some(setting) => Err(Error::invalid(format!(
                "The image or flavor sets {setting}, but the server or its host has the virtual hardware of an \
                 earlier release. Rebuild the server on an upgraded KVM or QEMU host."
            ))),
            None => Features::new(version, &requested, flavor.vcpu_count()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn features(settings: &str, vcpus: u32) -> Result<Features> {
        let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
        Features::new(CURRENT, &pairs.map(|(name, value)| (name.into(), value.into())).collect(), vcpus)
    }

    #[test]
    fn vcpus_are_cores_unless_the_image_or_flavor_says_otherwise() {
        for (settings, expected) in [
            ("", [1, 12, 1]),
            ("hw:cpu_sockets=12", [12, 1, 1]),
            ("hw_cpu_cores=1", [12, 1, 1]),
            ("hw_cpu_threads=2 hw:cpu_sockets=2", [2, 3, 2]),
            ("hw_cpu_max_cores=5", [3, 4, 1]),
            ("hw_cpu_max_cores=3 hw:cpu_max_sockets=2", [2, 3, 2]),
        ] {
            let Topology { sockets, cores, threads } = features(settings, 12).unwrap().topology.unwrap();
            assert_eq!([sockets, cores, threads], expected, "{settings}");
        }
    }

    #[test]
    fn a_contradiction_is_refused_by_name() {
        for settings in [
            "hw_cpu_cores=5",
            "hw_cpu_cores=0",
            "hw:cpu_max_threads=many",
            "hw_cpu_sockets=2 hw:cpu_sockets=3",
            "hw_tpm_version=1.2 hw:tpm_version=2.0",
            "hw_tpm_model=tpm-crb hw_tpm_version=1.2",
            "os_secure_boot=required hw_firmware_type=uefi",
            "os:secure_boot=required os_secure_boot=disabled hw_firmware_type=uefi hw_machine_type=q35",
            "hw_cdrom_bus=ide hw_machine_type=q35",
            "hw_qemu_guest_agent=perhaps",
        ] {
            let error = features(settings, 12).unwrap_err().to_string();
            assert!(error.contains(settings.split('=').next().unwrap()), "{error}");
        }
    }

    #[test]
    fn optional_secure_boot_is_on_where_the_machine_allows_it() {
        let capable = "hw_firmware_type=uefi hw_machine_type=q35 os_secure_boot=optional";
        assert!(features(capable, 1).unwrap().secure_boot);
        assert!(!features(&format!("{capable} os:secure_boot=disabled"), 1).unwrap().secure_boot);
        assert!(!features("os_secure_boot=optional", 1).unwrap().secure_boot);
    }
}
