//! A folder in memory, for files that must outlive this process and never reach a disk.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;

use crate::Host;
use crate::error::{Context, Result};
use crate::folder::MOUNT_POINT;

const SHARED_MEMORY: &str = "/dev/shm";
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
            return self.shared_memory_folder().await;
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

    /// Every user can create names in `/dev/shm`, so the folder's name is random and its owner identifies it. `/run` would
    /// be private, but it is small and the system fails when it is full.
    async fn shared_memory_folder(&self) -> Result<PathBuf> {
        let root = self.folder().root();
        let own = fs::metadata(root).context(format!("read {}", root.display()))?;
        // Several hosts can share a machine.
        let prefix = format!("kodiak-{}-{}-", own.dev(), own.ino());
        let find = || find_own_folder(&prefix).context(format!("list {SHARED_MEMORY}"));
        if let Some(path) = find()? {
            return Ok(path);
        }
        let _lock = self.folder().lock().await?;
        if let Some(path) = find()? {
            return Ok(path);
        }
        let random = fs::read_to_string("/proc/sys/kernel/random/uuid").context("read a random name")?;
        let path = PathBuf::from(format!("{SHARED_MEMORY}/{prefix}{}", random.trim()));
        DirBuilder::new().mode(0o700).create(&path).context(format!("create {}", path.display()))?;
        Ok(path)
    }
}

fn find_own_folder(prefix: &str) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(SHARED_MEMORY)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()) {
            continue;
        }
        // This does not follow a symbolic link.
        let found = match entry.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found?,
        };
        if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;
    use crate::{Settings, SystemSettings};

    #[tokio::test]
    async fn a_system_host_keeps_one_folder_whatever_took_its_earlier_name() {
        let folder = tempfile::tempdir().unwrap();
        let system = Some(SystemSettings::default());
        let settings = Settings { folder: folder.path().into(), system, ..Settings::default() };
        let open = async || Host::new(settings.clone()).memory_folder().await.unwrap();
        // Removing the folder is what a reboot does.
        let earlier = open().await;
        fs::remove_dir(&earlier).unwrap();
        symlink(folder.path(), &earlier).unwrap();
        let (first, second) = tokio::join!(open(), open());
        fs::remove_file(&earlier).unwrap();
        assert!(first == second && first != earlier && first == open().await);
        assert_eq!(first.metadata().unwrap().mode() & 0o777, 0o700);

        // Only root can give a folder to another user.
        if rustix::process::geteuid().is_root() {
            chown(&first, Some(65534), None).unwrap();
            let third = open().await;
            assert_ne!(third, first);
            fs::remove_dir(third).unwrap();
        }
        fs::remove_dir(first).unwrap();
    }
}
