//! Identifies file systems. Btrfs subvolumes and ZFS datasets have their own device numbers, but share their disks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, major, makedev, statx};
use sha2::{Digest, Sha256};

/// A device number that is the same for all paths of one file system or pool.
pub fn file_system_of(path: &Path) -> std::io::Result<u64> {
    let own = path.metadata()?.dev();
    Ok(if major(own) == 0 { pool_of(path).unwrap_or(own) } else { own })
}

fn pool_of(path: &Path) -> Option<u64> {
    let mount = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id;
    let table = std::fs::read("/proc/self/mountinfo").ok()?;
    let prefix = format!("{mount} ");
    pool_in(String::from_utf8_lossy(&table).lines().find(|line| line.starts_with(&prefix))?)
}

/// The type and the source of a mount follow a lone dash. See proc_pid_mountinfo(5).
fn pool_in(line: &str) -> Option<u64> {
    let mut fields = line.split_once(" - ")?.1.split(' ');
    match (fields.next()?, fields.next()?) {
        // A container may lack the device file.
        ("btrfs", source) => Some(Path::new(source).metadata().map_or(number_for(source), |it| it.rdev())),
        ("zfs", dataset) => dataset.split('/').next().map(number_for),
        _ => None,
    }
}

fn number_for(name: &str) -> u64 {
    let digest = Sha256::digest(name);
    makedev(0, u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]))
}

#[cfg(test)]
mod tests {
    use super::pool_in;

    #[test]
    fn the_datasets_of_a_pool_are_one_file_system() {
        let of = |mount| pool_in(&format!("40 1 0:50 / /mnt rw shared:3 - {mount} rw"));
        assert_eq!(of("zfs tank"), of("zfs tank/a/b"));
        assert_ne!(of("zfs tank/a"), of("zfs other/a"));
        assert_eq!(of("tmpfs tmpfs"), None);
    }
}
