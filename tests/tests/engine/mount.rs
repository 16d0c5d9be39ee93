//! Small real file systems, so that RocksDB runs out of space and inodes too.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use kodiak_service::testing::skip;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tempfile::TempDir;

const IN_NAMESPACE: &str = "KODIAK_MOUNT_NAMESPACE";

/// Runs the calling test again in a mount namespace. That needs no root, and a killed test leaves no mount behind.
pub fn in_namespace(test: impl FnOnce()) {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        tracing_subscriber::fmt::init();
        // An assertion in one of the engine's threads would otherwise look like a failed device.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::process::abort();
        }));
        return test();
    }

    let folder = TempDir::with_prefix("kodiak-engine-").unwrap();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]).env(IN_NAMESPACE, "1").env("TMPDIR", folder.path());
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return skip("cannot create a mount namespace");
    }

    let thread = std::thread::current();
    let arguments = ["--exact", thread.name().unwrap(), "--nocapture"];
    let output = unshare().arg(std::env::current_exe().unwrap()).args(arguments).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    print!("{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains(" 1 passed"));
}

/// A tmpfs, and the files that another program keeps on it.
pub struct Mount {
    folder: TempDir,
    filler: File,
}

impl Mount {
    pub fn new(bytes: u64) -> Mount {
        let folder = tempfile::tempdir().unwrap();
        let options = format!("size={bytes},nr_inodes=1500");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(folder.path()).status();
        assert!(mounted.unwrap().success());

        let filler = File::create(folder.path().join("filler")).unwrap();
        Mount { folder, filler }
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The folder of the device that has this file system to itself.
    pub fn device(&self) -> PathBuf {
        self.path().join("device")
    }

    pub fn available(&self) -> u64 {
        let stat = statvfs(self.path()).unwrap();
        stat.f_bavail * stat.f_frsize
    }

    pub fn free_inodes(&self) -> u64 {
        statvfs(self.path()).unwrap().f_favail
    }

    /// Lets the other program take all but this many bytes.
    pub fn leave(&self, bytes: u64) {
        let len = self.filler.metadata().unwrap().len();
        // The device can take some of the space in the meantime.
        while let excess @ 1.. = self.available().saturating_sub(bytes) {
            match fallocate(&self.filler, FallocateFlags::empty(), len, excess) {
                Err(rustix::io::Errno::NOSPC) => {}
                taken => return taken.unwrap(),
            }
        }
    }

    pub fn return_space(&self) {
        self.filler.set_len(0).unwrap();
    }

    /// Lets the other program take the inodes that are free now.
    pub fn take_inodes(&self) {
        let folder = self.path().join("inodes");
        fs::create_dir_all(&folder).unwrap();
        let taken = fs::read_dir(&folder).unwrap().count() as u64;
        for number in taken..taken + self.free_inodes() {
            if let Err(error) = File::create(folder.join(number.to_string())) {
                return assert_eq!(error.kind(), ErrorKind::StorageFull);
            }
        }
    }

    pub fn return_inodes(&self) {
        fs::remove_dir_all(self.path().join("inodes")).unwrap();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}
