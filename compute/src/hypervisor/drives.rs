//! Chooses the bus, slot and boot order of a guest's CD drives.

use super::hardware::Hardware;
use super::xml::{Element, element};
use crate::model::guest::{BaseImage, Guest, VolumeDisk};
use crate::model::hardware::{Bus, Features};

const IDE_SLOTS: u32 = 4;
const SATA_PORTS: u32 = 6;

pub enum Medium<'a> {
    ConfigDrive,
    Image(&'a BaseImage),
    Volume(&'a VolumeDisk),
}

/// When the firmware tries a drive, compared with the first disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Boot {
    Before,
    After(u32),
    Never,
}

pub struct Drive<'a> {
    pub medium: Medium<'a>,
    pub bus: Bus,
    slot: u32,
    boot: Boot,
}

/// In boot order.
pub struct Drives<'a>(pub Vec<Drive<'a>>);

impl<'a> Drives<'a> {
    /// `disks` has the positions that disks take on the image's `hw_disk_bus`.
    pub fn new(
        guest: &'a Guest,
        (hardware, features): (&Hardware<'_>, &Features),
        has_config_drive: bool,
        disks: &[u32],
    ) -> Drives<'a> {
        let built_in = if hardware.is_q35() { Bus::Sata } else { Bus::Ide };
        // Every installer has a driver for the built-in bus. Debian's cloud kernel has no SATA driver.
        let lacks_virtio = features.windows || matches!(hardware.disk_bus, "sata" | "ide");
        let config_bus = if features.is_current && lacks_virtio { built_in } else { Bus::Scsi };
        let (config_bus, disc_bus) =
            (features.cdrom_bus.unwrap_or(config_bus), features.cdrom_bus.unwrap_or(built_in));
        let mut wanted =
            Vec::from_iter(has_config_drive.then_some((Medium::ConfigDrive, config_bus, Boot::Never)));
        let root = guest.root.iter().map(|root| (&root.image, Boot::After(0)));
        for (image, boot) in root.chain(guest.rescue.iter().map(|image| (image, Boot::Before))) {
            wanted.extend(image.is_iso().then_some((Medium::Image(image), disc_bus, boot)));
        }
        for volume in &guest.volumes {
            let Some(disc) = guest.discs.get(&volume.id) else { continue };
            let boot = match disc.boot_index {
                Some(0) if guest.rescue.is_none() => Boot::Before,
                index => index.map_or(Boot::Never, Boot::After),
            };
            wanted.push((Medium::Volume(volume), disc.bus.unwrap_or(disc_bus), boot));
        }
        let mut drives: Vec<Drive<'a>> = Vec::new();
        for (medium, bus, boot) in wanted {
            let is_free = |bus: Bus, slot: u32| {
                let has_disk = bus != Bus::Scsi && bus.word() == hardware.disk_bus && disks.contains(&slot);
                !has_disk && drives.iter().all(|drive| (drive.bus, drive.slot) != (bus, slot))
            };
            // Disks fill IDE from the front. A drive that finds no slot there goes on SATA.
            let ide = (0..IDE_SLOTS).rev().filter(|_| bus == Bus::Ide && !hardware.is_q35());
            let other = if bus == Bus::Scsi { Bus::Scsi } else { Bus::Sata };
            let mut places = ide.map(|slot| (Bus::Ide, slot)).chain((0..).map(|slot| (other, slot)));
            let place = places.find(|(bus, slot)| is_free(*bus, *slot));
            drives.extend(place.map(|(bus, slot)| Drive { medium, bus, slot, boot }));
        }
        drives.sort_by_key(|drive| drive.boot);
        Drives(drives)
    }

    pub fn first_disk_order(&self) -> usize {
        1 + self.0.iter().filter(|drive| drive.boot == Boot::Before).count()
    }

    /// Each drive with the elements that place it.
    pub fn placed(&self) -> impl Iterator<Item = (&Medium<'a>, Vec<Element>)> {
        self.0.iter().enumerate().map(|(index, drive)| {
            let order = match drive.boot {
                Boot::Before => Some(index + 1),
                Boot::After(_) => Some(index + 2),
                Boot::Never => None,
            };
            let boot = order.map(|order| element("boot").with("order", order));
            (&drive.medium, drive.position().into_iter().chain(boot).collect())
        })
    }
}

impl Drive<'_> {
    /// No disk has one of these names, so a drive takes no `vdX` or `sdX` name from the server.
    fn position(&self) -> Vec<Element> {
        let target = |name: String| element("target").with("dev", name).with("bus", self.bus.word());
        let address = |controller| element("address").with("type", "drive").with("controller", controller);
        let (slot, letter) = (self.slot, |number: u32| char::from(b'a' + (number % 26) as u8));
        match self.bus {
            Bus::Ide => vec![target(format!("hd{}", letter(slot)))],
            Bus::Sata => vec![
                target(format!("sdy{}", letter(slot))),
                address(slot / SATA_PORTS).with("unit", slot % SATA_PORTS),
            ],
            Bus::Scsi => vec![
                target(format!("sdz{}", letter(25 - slot))),
                address(0).with("target", 1).with("unit", slot),
            ],
        }
    }
}
