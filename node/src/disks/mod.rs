//! Finds the disks under the devices.

mod drives;
pub(crate) mod indexes;
pub(crate) mod locations;
pub(crate) mod pools;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, ensure};
use kodiak_cluster::disk::Slot;
use rustix::fs::{major, makedev, minor};

use self::pools::file_system_of;
use crate::config::data;
use crate::output::complain;

/// The device numbers of the disks under a file system, or the file system's own if none is known.
pub(crate) fn under(file_system: u64) -> BTreeSet<u64> {
    let entry = format!("/sys/dev/block/{}:{}", major(file_system), minor(file_system));
    whole_disks(Path::new(&entry)).unwrap_or_else(|| [file_system].into())
}

/// Follows partitions, and mappings such as LVM, LUKS and RAID, from a block device's sysfs entry.
fn whole_disks(entry: &Path) -> Option<BTreeSet<u64>> {
    let entry = entry.canonicalize().ok()?;
    if entry.join("partition").exists() {
        return whole_disks(entry.parent()?);
    }

    let mut disks = BTreeSet::new();
    for source in entry.join("slaves").read_dir().into_iter().flatten().flatten() {
        disks.extend(whole_disks(&source.path())?);
    }
    if disks.is_empty() {
        let number = std::fs::read_to_string(entry.join("dev")).ok()?;
        let (major, minor) = number.trim().split_once(':')?;
        disks.insert(makedev(major.parse().ok()?, minor.parse().ok()?));
    }
    Some(disks)
}

/// The file system of a path, or of its nearest parent that exists.
pub(crate) fn file_system(path: &Path) -> Option<u64> {
    data::resolve(path).ancestors().find_map(|path| file_system_of(path).ok())
}

/// The disks under a path, or under its nearest parent that exists.
pub(crate) fn of_path(path: &Path) -> BTreeSet<u64> {
    file_system(path).map(under).unwrap_or_default()
}

/// Whether any disk under a path rotates, if the kernel knows that of all of them.
pub fn rotates(path: &Path) -> Option<bool> {
    let flag = |disk: u64| {
        let file = format!("/sys/dev/block/{}:{}/queue/rotational", major(disk), minor(disk));
        Some(std::fs::read_to_string(file).ok()?.trim() == "1")
    };
    let flags: Vec<bool> = of_path(path).into_iter().map(flag).collect::<Option<_>>()?;
    flags.into_iter().max()
}

/// The disk of each device, from the file system of each. Devices that have any disk in common get the same one.
pub fn of_devices(file_systems: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    let disks: Vec<_> = file_systems.values().copied().map(under).collect();
    file_systems.keys().cloned().zip(lowest_connected(&disks)).collect()
}

/// For each set, the lowest number that a chain of overlapping sets leads to.
pub(crate) fn lowest_connected(sets: &[BTreeSet<u64>]) -> Vec<u64> {
    let lowest = |mut own: BTreeSet<u64>| {
        while let Some(other) = sets.iter().find(|other| !other.is_disjoint(&own) && !other.is_subset(&own)) {
            own.extend(other);
        }
        own.first().copied().unwrap_or_default()
    };
    sets.iter().cloned().map(lowest).collect()
}

/// A device's folder inside the data directory is created at its first start.
pub fn nearest_existing(slot: &Slot) -> Option<(&Path, u64)> {
    slot.path.ancestors().find_map(|path| Some((path, file_system_of(path).ok()?)))
}

/// The size of a device's file system in bytes, divided among the devices on it.
pub fn size(slots: &[Slot], name: &str) -> u64 {
    capacity(slots, name, Some(0))
}

/// Like [`size`], without the reserve. `reserve` is the setting `storage.reserve`.
pub fn capacity(slots: &[Slot], name: &str, reserve: Option<u64>) -> u64 {
    let Some((path, own)) = slots.iter().find(|slot| slot.device == name).and_then(nearest_existing) else {
        return 0;
    };
    let sharing = slots.iter().filter_map(nearest_existing).filter(|(_, other)| *other == own).count();
    let usable = rustix::fs::statvfs(path)
        .map(|it| (it.f_blocks.saturating_sub(it.f_bfree) + it.f_bavail) * it.f_frsize);
    kodiak_storage_node::Node::capacity_of(usable.unwrap_or(0), reserve) / sharing.max(1) as u64
}

/// Refuses a missing path that was meant to name several disks. It would become one new folder on the system's disk.
pub fn refuse_pattern(path: &Path) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    let shown = path.display().to_string();
    ensure!(!shown.contains(['*', '?']), "{shown} matches no directory. Are the disks mounted?");
    ensure!(
        !shown.contains('{') && !shown.contains(",/"),
        "{shown} is not a directory, and Kodiak does not expand lists. Give each path separately"
    );
    Ok(())
}

/// Prints a warning if a path outside the data directory is missing, or looks like an empty mount point.
pub fn warn_if_unmounted(path: &Path, folder: &Path) {
    let file_system = |path: &Path| path.metadata().ok().map(|it| it.dev());
    // A container does not own a volume's root, so its device is a new folder in the volume.
    let volume = path.parent().filter(|_| crate::process::is_in_image()).and_then(file_system);
    let problem = match file_system(path).or(volume) {
        _ if data::resolve(path).starts_with(data::resolve(folder)) => return,
        None => "does not exist",
        own if own == file_system(Path::new("/")) => "is on the root file system",
        Some(_) => return,
    };
    complain(format_args!("Warning: {} {problem}. Is its disk mounted?", path.display()));
}

/// Prints a warning for each disk that holds several devices.
pub fn warn_if_shared(slots: &[Slot]) {
    let mut by_disk: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    let file_systems = slots.iter().filter_map(|slot| Some((slot.device.clone(), nearest_existing(slot)?.1)));
    for (device, disk) in of_devices(&file_systems.collect()) {
        by_disk.entry(disk).or_default().push(device);
    }
    for names in by_disk.values().filter(|names| names.len() > 1) {
        let (count, names) = (names.len(), names.join(", "));
        complain(format_args!(
            "Warning: devices {names} share a disk. Its failure counts as that of {count} disks."
        ));
    }
}

/// Prints a warning if a new device is on one of `disks`, which are by device name. Touches no other device.
pub fn warn_if_taken(new: &Slot, disks: &BTreeMap<String, u64>) {
    let own = nearest_existing(new).map(|(_, file_system)| under(file_system)).unwrap_or_default();
    if let Some((other, _)) = disks.iter().find(|(name, disk)| **name != new.device && own.contains(*disk)) {
        complain(format_args!(
            "Warning: devices {other} and {} share a disk, and fail together.",
            new.device
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_and_logical_volumes_lead_to_their_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let at = |path: &str| sysfs.path().join(path);
        for (name, number) in
            [("sda", "8:0"), ("sda/sda1", "8:1"), ("sdb", "8:16"), ("dm-0", "253:0"), ("md0", "9:0")]
        {
            std::fs::create_dir_all(at(name).join("slaves")).unwrap();
            std::fs::write(at(name).join("dev"), format!("{number}\n")).unwrap();
        }
        std::fs::write(at("sda/sda1/partition"), "1\n").unwrap();
        for (link, source) in
            [("dm-0/slaves/sda1", "sda/sda1"), ("md0/slaves/sda", "sda"), ("md0/slaves/sdb", "sdb")]
        {
            std::os::unix::fs::symlink(at(source), at(link)).unwrap();
        }
        let found =
            ["sda/sda1", "dm-0", "md0", "unknown"].map(|name| whole_disks(&at(name)).map(Vec::from_iter));
        let [sda, sdb] = [makedev(8, 0), makedev(8, 16)];
        assert_eq!(found, [Some(vec![sda]), Some(vec![sda]), Some(vec![sda, sdb]), None]);
    }

    #[test]
    fn volumes_that_span_a_common_disk_fail_together() {
        let sets = [vec![3], vec![1, 2], vec![4, 5], vec![2, 3]].map(BTreeSet::from_iter);
        assert_eq!(lowest_connected(&sets), [1, 1, 4, 1]);
    }
}
