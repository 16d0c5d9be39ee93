//! The size of a new server: a flavor, or CPUs, memory and a disk size.

use http::StatusCode;

use crate::api::{COMPUTE, Cloud, Error, Request, Result, choose, unless};
use crate::{Flavor, Launch, Source};

/// Compute accepts any flavor named `custom.VCPUSc.MIBm.GIBg`, without listing it.
const CUSTOM: &str = "custom.";
/// Compute's limit for each part of that name.
const LARGEST: u64 = i32::MAX as u64;

/// A size that needs no flavor. What is not set comes from the flavor that the launch would take otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Size {
    /// Virtual CPUs.
    pub vcpus: Option<u64>,
    /// Memory in MiB.
    pub memory_mib: Option<u64>,
    /// The root disk in GiB.
    pub disk_gib: Option<u64>,
}

impl Source {
    /// The size of the first of these flavors that fits. It has no disk size if the source brings its own disks.
    pub fn usual_size(&self, flavors: &[Flavor]) -> Size {
        let plain: Vec<Flavor> = flavors.iter().filter(|it| it.ephemeral_gib == 0).cloned().collect();
        let [vcpus, memory_mib, disk_gib] = self.sizes(self.flavor(&plain));
        Size {
            vcpus: Some(vcpus),
            memory_mib: Some(memory_mib),
            disk_gib: (!self.has_volumes).then_some(disk_gib),
        }
    }

    /// The vCPUs, memory and disk of `flavor`, or else the least that this source needs.
    fn sizes(&self, flavor: Option<&Flavor>) -> [u64; 3] {
        const USUAL_MIB: u64 = 2048;
        flavor
            .map_or([1, self.ram_mib.max(USUAL_MIB), self.disk_gib.max(1)], |it| [it.vcpus, it.ram, it.disk])
    }
}

impl Size {
    fn check(&self, source: &Source) -> Result<()> {
        let Source { name, disk_gib, ram_mib, .. } = source;
        let mut given = [self.vcpus, self.memory_mib, self.disk_gib].into_iter().flatten();
        let problem = if let Some(size) = given.find(|size| !(1..=LARGEST).contains(size)) {
            format!("{size} is not a possible size. Use 1 to {LARGEST}.")
        } else if self.disk_gib.is_some() && source.has_volumes {
            format!(
                "The disks of {name} keep their sizes. Launch without a disk size, and extend the volume later."
            )
        } else if self.disk_gib.is_some_and(|size| size < *disk_gib) {
            format!("{name} needs {disk_gib} GiB of disk. Choose a larger disk size.")
        } else if self.memory_mib.is_some_and(|size| size < *ram_mib) {
            format!("{name} needs {ram_mib} MiB of memory. Choose more memory.")
        } else {
            return Ok(());
        };
        Err(Error::invalid(problem))
    }
}

impl Cloud {
    /// The custom flavor with this name, if it is one.
    pub async fn custom_flavor(&self, name: &str) -> Result<Option<Flavor>> {
        if !name.starts_with(CUSTOM) {
            return Ok(None);
        }
        unless(StatusCode::NOT_FOUND, self.fetch(Request::get(COMPUTE, &["flavors", name]), "flavor").await)
    }

    /// The project's one flavor with this name or id.
    pub async fn find_flavor(&self, wanted: &str) -> Result<Flavor> {
        match choose("flavor", wanted, self.flavors().await?, |it| [&it.id, &it.name]) {
            Ok(flavor) => Ok(flavor),
            Err(error) => self.custom_flavor(wanted).await?.ok_or(error),
        }
    }

    /// `recorded` is the id of the flavor that a backup's server had.
    pub(crate) async fn choose_flavor(&self, launch: &Launch, recorded: &str) -> Result<Flavor> {
        let source = &launch.source;
        let is_sized = launch.size != Size::default();
        let mut allowed = self.flavors().await?;
        allowed.retain(|flavor| flavor.ephemeral_gib == 0 || !launch.highly_available && !is_sized);
        let smallest = source.flavor(&allowed).cloned();
        let listed = allowed.iter().find(|flavor| flavor.id == recorded).cloned();
        let usual = listed.or(self.custom_flavor(recorded).await?).or(smallest.clone());

        let chosen = match (&launch.flavor, is_sized) {
            (Some(_), true) => return Err(Error::invalid("Choose a flavor or a size, but not both.")),
            (Some(name), false) => Some(self.find_flavor(name).await?),
            (None, true) => Some(self.flavor_of_size(launch, usual, allowed).await?),
            (None, false) => usual,
        };
        // Compute judges an existing image, which may stand for volumes. An entry must fail before its download.
        chosen.filter(|flavor| source.entry.is_none() || source.fits(flavor)).ok_or_else(|| {
            let Source { name, disk_gib, ram_mib, .. } = source;
            let memory = if *ram_mib > 0 { format!(" and {ram_mib} MiB of memory") } else { String::new() };
            let advice =
                smallest.map_or("Choose a disk size and memory".into(), |it| format!("Use {}", it.name));
            Error::invalid(format!("{name} needs a flavor with {disk_gib} GiB of disk{memory}. {advice}."))
        })
    }

    /// A listed flavor of exactly that size comes first, because the policy may allow no others.
    async fn flavor_of_size(
        &self,
        launch: &Launch,
        usual: Option<Flavor>,
        listed: Vec<Flavor>,
    ) -> Result<Flavor> {
        let Launch { size, source, .. } = launch;
        size.check(source)?;
        let [vcpus, ram, disk] = source.sizes(usual.as_ref());
        let wanted =
            [size.vcpus.unwrap_or(vcpus), size.memory_mib.unwrap_or(ram), size.disk_gib.unwrap_or(disk)];
        if let Some(flavor) = listed.into_iter().find(|it| [it.vcpus, it.ram, it.disk] == wanted) {
            return Ok(flavor);
        }

        let [vcpus, ram, disk] = wanted;
        self.custom_flavor(&format!("{CUSTOM}{vcpus}c.{ram}m.{disk}g")).await?.ok_or_else(|| {
            Error::invalid(format!(
                "No flavor has {vcpus} vCPU, {ram} MiB of memory and {disk} GiB of disk, and this cloud's release has no \
                 other sizes. Choose a flavor."
            ))
        })
    }
}
