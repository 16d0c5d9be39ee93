//! Finds the disks under the devices.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kodiak_cluster::disk::Slot;
use rustix::fs::{major, makedev, minor};

use crate::config::data;
use crate::output::complain;

/// The device number of the disk under a file system, or the file system's own if no single disk is known.
pub fn under(file_system: u64) -> u64 {
    let entry = format!("/sys/dev/block/{}:{}", major(file_system), minor(file_system));
    whole_disk(Path::new(&entry)).unwrap_or(file_system)
}

/// Follows partitions, and mappings such as LVM and LUKS that have one source, from a block device's sysfs entry.
fn whole_disk(entry: &Path) -> Option<u64> {
    let entry = entry.canonicalize().ok()?;
    let sources: Vec<_> = entry.join("slaves").read_dir().into_iter().flatten().flatten().collect();
    match &sources[..] {
        [only] => whole_disk(&only.path()),
        _ if entry.join("partition").exists() => whole_disk(entry.parent()?),
        _ => {
            let number = std::fs::read_to_string(entry.join("dev")).ok()?;
            let (major, minor) = number.trim().split_once(':')?;
            Some(makedev(major.parse().ok()?, minor.parse().ok()?))
        }
    }
}

/// A device's folder inside the data directory is created at its first start.
pub fn nearest_existing(slot: &Slot) -> Option<(&Path, u64)> {
    slot.path.ancestors().find_map(|path| Some((path, path.metadata().ok()?.dev())))
}

/// The size of a device's file system in bytes, divided among the devices on it.
pub fn size(slots: &[Slot], name: &str) -> u64 {
    let Some((path, own)) = slots.iter().find(|slot| slot.device == name).and_then(nearest_existing) else {
        return 0;
    };
    let sharing = slots.iter().filter_map(nearest_existing).filter(|(_, other)| *other == own).count();
    let usable = rustix::fs::statvfs(path)
        .map(|it| (it.f_blocks.saturating_sub(it.f_bfree) + it.f_bavail) * it.f_frsize);
    usable.unwrap_or(0) / sharing.max(1) as u64
}

/// Prints a warning if a path outside the data directory is missing, or looks like an empty mount point.
pub fn warn_if_unmounted(path: &Path, folder: &Path) {
    let file_system = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let problem = match file_system(path) {
        _ if data::resolve(path).starts_with(data::resolve(folder)) => return,
        None => "does not exist",
        own if own == file_system(Path::new("/")) => "is on the root file system",
        Some(_) => return,
    };
    complain(format_args!("Warning: {} {problem}. Is its disk mounted?", path.display()));
}

/// Prints a warning for each disk that holds several devices.
pub fn warn_if_shared(slots: &[Slot]) {
    let mut by_disk: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for (slot, (_, file_system)) in slots.iter().filter_map(|slot| Some((slot, nearest_existing(slot)?))) {
        by_disk.entry(under(file_system)).or_default().push(&slot.device);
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
    let own = nearest_existing(new).map(|(_, file_system)| under(file_system));
    if let Some((other, _)) = disks.iter().find(|(name, disk)| **name != new.device && Some(**disk) == own) {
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
        let found = ["sda/sda1", "dm-0", "md0", "unknown"].map(|name| whole_disk(&at(name)));
        assert_eq!(found, [Some(makedev(8, 0)), Some(makedev(8, 0)), Some(makedev(9, 0)), None]);
    }
}
