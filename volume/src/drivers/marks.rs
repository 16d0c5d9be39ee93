//! Whether a file is what it was, without reading it.
//!
//! The file systems below change an inode's times when a write begins, so times that are the same say that the bytes are. That
//! fails where
//!
//! - several writes have one time, since clocks tick: a file that has only just changed has no mark;
//! - a program has the file in its memory and goes on writing to it: the times change with the first write after a sync, so
//!   there is one before they are believed;
//! - a write has begun long ago and not ended. Who copies a file that is used waits for it, since these file systems let nobody
//!   clone a file, or look for its holes, meanwhile: so one looks before the copy, and again after it;
//! - a machine, or a disk of it, goes away before the times are on the disk, and the bytes are: no mark outlives the mount, nor
//!   the boot.

use std::fs::{self, File};
use std::io;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use rustix::fs::{AtFlags, StatxFlags, StatxTimestamp, fstatfs, statx};

/// Numbers by which the kernel knows ext4, XFS and btrfs.
const KNOWN: [i64; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
/// How old the last change has to be. Old inodes of ext4 count whole seconds.
const SETTLED: Duration = Duration::from_secs(2);
/// `STATX_MNT_ID_UNIQUE`, Linux 6.8: the number of a mount that no later one gets. Kernels that do not know it give no marks.
const MOUNT: u32 = 0x4000;

/// That of a file at a time. The same again, at any time and of any file, says that the bytes are the same.
pub fn mark(file: &File, now: Timestamp) -> io::Result<Option<String>> {
    if look(file, now)?.is_none() {
        return Ok(None);
    }
    match file.sync_all() {
        Ok(()) => look(file, now),
        // A backup of what cannot be written any more is wanted all the more.
        Err(_) => Ok(None),
    }
}

fn look(file: &File, now: Timestamp) -> io::Result<Option<String>> {
    let about =
        statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS | StatxFlags::from_bits_retain(MOUNT))?;
    let times = [about.stx_mtime, about.stx_ctime];
    let settled = times.iter().all(|time| micros(time) <= now.before(SETTLED));
    if !settled || about.stx_mask & MOUNT == 0 || !KNOWN.contains(&fstatfs(file)?.f_type) {
        return Ok(None);
    }
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let [written, changed] = times.map(|time| format!("{}.{:09}", time.tv_sec, time.tv_nsec));
    let (mount, inode, size) = (about.stx_mnt_id, about.stx_ino, about.stx_size);
    Ok(Some(format!("file {} {mount} {inode} {size} {written} {changed}", boot.trim())))
}

fn micros(time: &StatxTimestamp) -> Timestamp {
    Timestamp(time.tv_sec.saturating_mul(1_000_000).saturating_add(i64::from(time.tv_nsec / 1000)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    /// As if nobody had written for a while.
    fn later() -> Timestamp {
        Timestamp::now().after(Duration::from_secs(60))
    }

    #[test]
    fn a_mark_changes_with_the_file_and_comes_only_when_it_has_settled() {
        // /tmp may be in memory, where times say less.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = folder.path().join("a");
        let now = Timestamp::now();
        fs::write(&path, "some bytes").unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        assert_eq!(mark(&file, now).unwrap(), None);
        let first = mark(&file, later()).unwrap().expect("/var/tmp on ext4, XFS or btrfs, and Linux 6.8");
        assert_eq!(fs::read(&path).unwrap(), b"some bytes");
        assert_eq!(mark(&File::open(&path).unwrap(), later()).unwrap().as_ref(), Some(&first));
        let mut marks = vec![first];
        // The same bytes, but who knows that.
        let mut changed = |change: &dyn Fn()| {
            // Until the clock has ticked.
            let before = file.metadata().unwrap().modified().unwrap();
            while fs::metadata(&path).unwrap().modified().unwrap() == before {
                change();
            }
            let new = mark(&file, later()).unwrap().unwrap();
            assert!(!marks.contains(&new), "{new}");
            marks.push(new);
        };
        changed(&|| file.write_all_at(b"some", 0).unwrap());
        changed(&|| file.set_len(file.metadata().unwrap().len() + 1).unwrap());
        // Another file in its place, with the times of the old one as far as anybody can set them.
        let old = file.metadata().unwrap().modified().unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, "some bytes").unwrap();
        let new = File::options().write(true).open(&path).unwrap();
        new.set_modified(old).unwrap();
        assert!(!marks.contains(&mark(&new, later()).unwrap().unwrap()));
    }

    #[test]
    fn what_is_no_file_of_a_known_file_system_has_none() {
        assert_eq!(mark(&File::open("/proc/self/status").unwrap(), later()).unwrap(), None);
    }
}
