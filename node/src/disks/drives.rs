//! Reads the model and the serial number of the physical disks under a file system.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use super::whole_disks;
use crate::report::Drive;

/// A disk's firmware chooses these texts.
const MAX_CHARACTERS: usize = 80;
/// The unit serial number page of SCSI starts with its type and length.
const VPD_HEADER_BYTES: usize = 4;

/// `root` holds `sys` and `run`. It can block: virtio asks the disk itself for its serial number.
pub(super) fn under(root: &Path, file_system: u64) -> Vec<Drive> {
    let entry = root.join("sys/dev/block").join(number(file_system));
    let members = btrfs_members(root, &entry).unwrap_or_else(|| vec![entry]);
    let disks: BTreeSet<u64> = members.iter().filter_map(|member| whole_disks(member)).flatten().collect();
    disks.into_iter().filter_map(|disk| identify(root, &number(disk))).collect()
}

fn number(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

/// The mount table names only one of the block devices of a btrfs file system.
fn btrfs_members(root: &Path, entry: &Path) -> Option<Vec<PathBuf>> {
    let entry = entry.canonicalize().ok()?;
    let file_systems = root.join("sys/fs/btrfs").read_dir().ok()?.flatten();
    let mut lists = file_systems.filter_map(|it| it.path().join("devices").read_dir().ok()).map(|devices| {
        Vec::from_iter(devices.flatten().filter_map(|device| device.path().canonicalize().ok()))
    });
    lists.find(|members| members.contains(&entry))
}

fn identify(root: &Path, number: &str) -> Option<Drive> {
    let entry = root.join("sys/dev/block").join(number).canonicalize().ok()?;
    let records = fs::read(root.join(format!("run/udev/data/b{number}"))).unwrap_or_default();
    let records = String::from_utf8_lossy(&records);
    let udev = |key: &str| {
        let prefix = format!("E:{key}=");
        clean(records.lines().find_map(|line| line.strip_prefix(&prefix))?.as_bytes())
    };
    let sysfs = |file: &str| clean(&fs::read(entry.join(file)).ok()?);
    let unit_serial = || clean(fs::read(entry.join("device/vpd_pg80")).ok()?.get(VPD_HEADER_BYTES..)?);

    // sysfs cuts the model of a SATA disk after 16 characters, and udev replaces its spaces.
    let model = udev("ID_MODEL").map(|it| it.replace('_', " ")).or_else(|| sysfs("device/model"));
    // For a SAS disk, ID_SERIAL_SHORT is its WWN, and not the serial number on its label.
    let serial = udev("ID_SCSI_SERIAL")
        .or_else(unit_serial)
        .or_else(|| udev("ID_SERIAL_SHORT"))
        .or_else(|| sysfs("device/serial"))
        .or_else(|| sysfs("serial"));
    // sysfs has "!" for each slash in a name.
    let path = format!("/dev/{}", entry.file_name()?.to_string_lossy().replace('!', "/"));
    Some(Drive { path, model, serial })
}

/// `None` for a blank text.
fn clean(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes).replace(char::is_control, " ");
    Some(text.trim().chars().take(MAX_CHARACTERS).collect::<String>()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::makedev;

    use super::*;
    use crate::report::Location;

    fn machine() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let place = |path: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        let devices =
            [("sda", "8:0"), ("sda/sda1", "8:1"), ("sdb", "8:16"), ("nvme0n1", "259:0"), ("vda", "254:0")];
        for (name, number) in devices.into_iter().chain([("loop0", "7:0"), ("md0", "9:0"), ("dm-0", "253:0")])
        {
            fs::write(place(&format!("sys/block/{name}/dev")), number).unwrap();
            symlink(place(&format!("sys/block/{name}")), place(&format!("sys/dev/block/{number}"))).unwrap();
        }
        for (file, content) in [
            ("sys/block/sda/sda1/partition", "1\n"),
            ("sys/block/sda/device/model", "WDC WD40EFRX-68N\n"),
            (
                "run/udev/data/b8:0",
                "S:disk/by-id/ata\nE:ID_MODEL=WDC_WD40EFRX-68N32N0\nE:ID_SERIAL_SHORT=WD-1\n",
            ),
            ("sys/block/sdb/device/model", "ST4000NM0023    \n"),
            ("sys/block/sdb/device/vpd_pg80", "\0\x7f\0\x28    Z1Z2\0\0"),
            ("run/udev/data/b8:16", "E:ID_SERIAL_SHORT=5000c50057a1b2c3\n"),
            ("sys/block/nvme0n1/device/model", "Samsung\x1b SSD 980   \n"),
            ("sys/block/nvme0n1/device/serial", "S64A   \n"),
            ("sys/block/vda/serial", "volume-1"),
        ] {
            fs::write(place(file), content).unwrap();
        }
        for (link, device) in [
            ("sys/block/md0/slaves/sda1", "sda/sda1"),
            ("sys/block/md0/slaves/sdb", "sdb"),
            ("sys/block/dm-0/slaves/md0", "md0"),
            ("sys/fs/btrfs/id/devices/vda", "vda"),
            ("sys/fs/btrfs/id/devices/loop0", "loop0"),
        ] {
            symlink(place(&format!("sys/block/{device}")), place(link)).unwrap();
        }
        root
    }

    #[test]
    fn every_kind_of_block_device_leads_to_the_labels_of_its_disks() {
        let root = machine();
        let described = |major, minor| {
            Location { drives: under(root.path(), makedev(major, minor)), ..Location::default() }
                .describe(false)
        };

        let sata = "WDC WD40EFRX-68N32N0, serial number WD-1, /dev/sda";
        assert_eq!(described(8, 1), sata);
        assert_eq!(described(253, 0), format!("{sata}; ST4000NM0023, serial number Z1Z2, /dev/sdb"));
        assert_eq!(described(259, 0), "Samsung  SSD 980, serial number S64A, /dev/nvme0n1");
        assert_eq!(
            described(254, 0),
            "unknown model, serial number unknown, /dev/loop0; unknown model, serial number volume-1, /dev/vda"
        );
        assert_eq!(described(0, 50), "unknown disk");
    }
}
