//! The class that a device gets when it first needs one: what the operator gave with it, or else what the kernel reports.
//!
//! From then on only the rings count, so a disk that reports another kind after a restart moves no data.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_cluster::disk::Slot;

use super::{HDD, SSD, parse_assignment};
use crate::config::data;
use crate::config::settings::Settings;
use crate::disks;

/// The operator's choices by device name, beside the placement key.
const FILE: &str = "device-classes.json";

/// The option of the commands that create a node.
#[derive(Args, Clone, Debug, Default)]
pub struct ClassOptions {
    /// Class of the new devices at or below PATH, such as /disks/a=ssd. Repeatable. Default: ssd or hdd, as the kernel
    /// reports.
    #[arg(long, value_name = "PATH=CLASS", value_parser = parse_assignment, requires = "device")]
    pub class: Vec<(String, String)>,
}

impl ClassOptions {
    /// Refuses an invalid class, a path that covers none of the devices, and a path with two classes.
    pub fn check(&self, devices: &[PathBuf]) -> Result<()> {
        for (path, class) in &self.class {
            kodiak_ring::check_class(class)?;
            let folder = data::resolve(Path::new(path));
            ensure!(
                devices.iter().any(|device| data::resolve(device).starts_with(&folder)),
                "--class {path}={class} matches no --device path"
            );
            ensure!(self.of(&folder) == Some(class), "--class gives {path} two classes");
        }
        Ok(())
    }

    /// The class of the longest path that covers a device.
    pub fn of(&self, device: &Path) -> Option<&str> {
        let device = data::resolve(device);
        let given = self.class.iter().map(|(path, class)| (data::resolve(Path::new(path)), class.as_str()));
        given.filter(|(path, _)| device.starts_with(path)).max().map(|(_, class)| class)
    }
}

/// `None` if the path is on no block device, as on tmpfs, NFS and ZFS.
pub fn by_kernel(path: &Path) -> Option<&'static str> {
    disks::rotates(path).map(|rotates| if rotates { HDD } else { SSD })
}

/// The class for one of this node's devices.
pub fn of_device(settings: &Settings, slot: &Slot) -> Result<Option<String>> {
    let given = read(&settings.cluster.placement_key.with_file_name(FILE))?.remove(&slot.device);
    Ok(given.or_else(|| by_kernel(&slot.path).map(str::to_owned)))
}

/// The same for several, by name. Those of an unknown kind are missing.
pub fn of_devices(settings: &Settings, slots: &[Slot]) -> Result<BTreeMap<String, String>> {
    let mut classes = BTreeMap::new();
    for slot in slots {
        classes.extend(of_device(settings, slot)?.map(|class| (slot.device.clone(), class)));
    }
    Ok(classes)
}

/// Records the operator's choice for a new device. `None` forgets that for an earlier device of this name.
pub fn record(placement_key: &Path, device: &str, class: Option<&str>) -> Result<()> {
    let file = placement_key.with_file_name(FILE);
    let mut given = read(&file)?;
    if given.remove(device).as_deref() == class {
        return Ok(());
    }
    given.extend(class.map(|class| (device.to_owned(), class.to_owned())));
    data::write_secret(&file, &serde_json::to_vec_pretty(&given)?)
}

fn read(file: &Path) -> Result<BTreeMap<String, String>> {
    let failed = || format!("cannot read {}", file.display());
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        bytes => serde_json::from_slice(&bytes.with_context(failed)?).with_context(failed),
    }
}
