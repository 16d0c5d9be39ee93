//! A folder in memory, for files that must outlive this process and never reach a disk.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;

use crate::Host;
use crate::error::{Context, Error, Result};
use crate::folder::MOUNT_POINT;

/// `$1/files` exists only in the mounted file system.
const MOUNT: &str = r#"
    [ ! -d "$1/files" ] || exit 0
    mkdir -p "$1"
    mount -n -t tmpfs -o mode=700 kodiak "$1"
    mkdir "$1/files""#;

impl Host {
    /// A private folder on a memory file system. It lasts at least as long as this host's guests do, and ends with the
    /// machine at the latest. Open files at once: the path can change.
    pub async fn memory_folder(&self) -> Result<PathBuf> {
        if self.is_system() {
            return self.shared_memory_folder();
        }
        // In `/dev/shm`, logind would delete an ordinary user's files at logout.
        let (namespace, mount_point) = (self.namespace()?, format!("{MOUNT_POINT}/live/memory"));
        let path = PathBuf::from(format!("/proc/{}/root{mount_point}/files", namespace.member.pid));
        if !path.exists() {
            let _lock = self.folder().lock().await?;
            namespace.script("mount", MOUNT, &[&mount_point]).await?;
        }
        Ok(path)
    }

    /// Several hosts can share a machine, so the name has the inode of this one's folder.
    fn shared_memory_folder(&self) -> Result<PathBuf> {
        let root = self.folder().root();
        let own = fs::metadata(root).context(format!("read {}", root.display()))?;
        let path = PathBuf::from(format!("/dev/shm/kodiak-{}", own.ino()));
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created.context(format!("create {}", path.display()))?,
        }
        let found = fs::symlink_metadata(&path).context(format!("read {}", path.display()))?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0
        {
            let problem = format!("{} is not a private folder of this user; remove it", path.display());
            return Err(Error::Prerequisite(problem));
        }
        Ok(path)
    }
}
