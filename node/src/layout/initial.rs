//! The devices and the protection of a new standalone store.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_cluster::disk::Slot;
use kodiak_ring::{NewDevice, RingBuilder};
use kodiak_storage_api::{ErasureCode, Protection};
use kodiak_storage_node::{DeviceSettings, IndexSettings};

use super::plan::Plan;
use crate::classes::proposed::ClassOptions;
use crate::config::data;
use crate::disks;
use crate::process::is_in_image;
use crate::text::count;

#[derive(Args, Clone, Debug, Default)]
pub struct StorageOptions {
    /// Number of devices to create as subdirectories of the data directory. First start only. Default: 3, or one for
    /// each fragment.
    #[arg(long, conflicts_with = "device")]
    pub devices: Option<u16>,
    /// Empty directory to use as a device, normally the mount point of a disk. Repeatable. First start only.
    #[arg(long, value_name = "PATH", num_args = 1..)]
    pub device: Vec<PathBuf>,
    /// Replica count, at most the number of devices. First start only. Default: 1, but 2 for two --device paths.
    #[arg(long, conflicts_with = "erasure")]
    pub replicas: Option<u16>,
    /// Erasure code as DATA+PARITY fragments, such as 4+2. Needs a device for each fragment. First start only. Default for
    /// three, four, five, and more --device paths: 2+1, 3+1, 3+2 and 4+2.
    #[arg(long, value_name = "CODE")]
    pub erasure: Option<ErasureCode>,
    /// Directory for the devices' indexes, such as on an SSD. First start only. Default: each on its device.
    #[arg(long, value_name = "PATH")]
    pub index: Option<PathBuf>,
    #[command(flatten)]
    pub classes: ClassOptions,
}

impl StorageOptions {
    /// With the object ring's replica count.
    pub fn protection(&self) -> (Protection, usize) {
        let default = match self.device.len() {
            disks @ (3 | 4) => ErasureCode::new(disks as u8 - 1, 1).ok(),
            // More disks than fragments serve as handoffs, and 4+2 later spreads over three nodes.
            disks @ 5.. => ErasureCode::new(disks.min(6) as u8 - 2, 2).ok(),
            _ => None,
        };
        match (self.replicas, self.erasure.or(default)) {
            (Some(replicas), _) => (Protection::Replicated, replicas.into()),
            (None, Some(code)) => (Protection::Erasure(code), code.fragments()),
            (None, None) => (Protection::Replicated, self.device.len().max(1)),
        }
    }

    pub fn device_count(&self) -> usize {
        match (self.devices, self.device.len()) {
            (Some(devices), _) => devices.into(),
            (None, 0) if self.erasure.is_some() || is_in_image() => self.protection().1,
            (None, 0) => 3,
            (None, paths) => paths,
        }
    }

    pub fn check(&self) -> Result<()> {
        let (devices, (_, replicas)) = (self.device_count(), self.protection());
        ensure!(devices > 0 && replicas > 0, "--devices and --replicas must be at least 1");
        let what = if self.erasure.is_some() { "fragments" } else { "replicas" };
        ensure!(
            replicas <= devices,
            "{replicas} {what} need {}, but there are {devices}. Give more devices, or ask for fewer {what}",
            count(replicas, "device")
        );
        self.classes.check(&self.device)
    }
}

impl Plan {
    /// Checks the devices' folders, and writes the rings.
    pub fn create(&self, folder: &Path, node: &str) -> Result<Vec<DeviceSettings>> {
        let devices = devices(folder, &self.options.device, self.options.device_count().try_into()?)?;
        let slots: Vec<Slot> =
            devices.iter().map(|it| Slot { device: it.name.clone(), path: folder.join(&it.path) }).collect();
        for slot in slots.iter().take(self.options.device.len()) {
            let path = slot.path.display();
            ensure!(
                !slot.has_data(),
                "{path} holds the data of a store. Use its --data directory, or see `kodiak recovery`"
            );
            slot.create_empty()?;
        }
        data::make_folder(&folder.join("rings"))?;
        let rings = [&self.metadata, &self.metadata].into_iter().chain(&self.fast).chain([&self.objects]);
        for ((plan, name), seed) in rings.zip(["account", "container", "object-0", "object-1"]).zip(0..) {
            let mut ring = RingBuilder::new(data::PART_POWER, plan.replicas as f64, 0, seed)?;
            if let Some(class) = &plan.class {
                ring.limit_to_class(Some(class))?;
            }
            for (position, Slot { device, .. }) in slots.iter().enumerate() {
                let mib = (disks::size(&slots, device) >> 20).max(1);
                let weight = if self.options.device.is_empty() { 100.0 } else { mib as f64 / 1024.0 };
                let id = ring.add_device(NewDevice::new(1, 1, node, device).weight(weight))?;
                if let Some(class) = self.classes.get(position) {
                    ring.set_device_class(id, Some(class))?;
                }
            }
            ring.rebalance(0)?;
            let path = folder.join(format!("rings/{name}.ring"));
            ring.save(&path).with_context(|| format!("cannot write the ring {}", path.display()))?;
        }
        Ok(devices)
    }
}

/// Names the devices at `paths`. Without any, they are `subfolders` folders in the data directory.
pub fn devices(folder: &Path, paths: &[PathBuf], subfolders: u16) -> Result<Vec<DeviceSettings>> {
    if paths.is_empty() {
        let names = data::device_names(subfolders).into_iter();
        return Ok(names.map(|name| DeviceSettings { path: name.clone().into(), name }).collect());
    }
    let (folder, mut devices) = (data::resolve(folder), Vec::<DeviceSettings>::new());
    for (name, path) in data::device_names(paths.len().try_into()?).into_iter().zip(paths) {
        let (shown, own) = (path.display(), data::resolve(path));
        ensure!(
            !folder.starts_with(&own),
            "--device {shown} contains the data directory: choose another --data"
        );
        for other in devices.iter().map(|other| data::resolve(&other.path)) {
            let overlaps = own.starts_with(&other) || other.starts_with(&own);
            ensure!(
                !overlaps,
                "--device {shown} overlaps {}: give each device its own directory",
                other.display()
            );
        }
        disks::refuse_pattern(path)?;
        disks::warn_if_unmounted(path, &folder);
        devices.push(DeviceSettings { name, path: std::path::absolute(path)? });
    }
    Ok(devices)
}

/// The `[index]` section for `--index`, whose folder this creates.
pub fn index(path: Option<&Path>, devices: &[PathBuf]) -> Result<Option<IndexSettings>> {
    let Some(path) = path else { return Ok(None) };
    let is_on_device = devices.iter().any(|device| data::resolve(path).starts_with(data::resolve(device)));
    ensure!(!is_on_device, "--index {} is inside a device: choose another directory", path.display());
    if !path.exists() {
        crate::output::complain(format_args!(
            "Warning: creating {}, which does not exist. Is its disk mounted?",
            path.display()
        ));
    }
    data::make_folder(path)?;
    let mut settings = IndexSettings::default();
    settings.path = Some(std::path::absolute(path)?);
    Ok(Some(settings))
}
