//! The host's folder, which the daemons see as `/run`.
//!
//! | Subfolder | Contents |
//! | --- | --- |
//! | `pids` | One record for each daemon |
//! | `log` | The daemons' output |
//! | `state` | OVN's durable databases, and libvirt's definitions, saved memory and cache |
//! | `live` | Sockets and databases that end with the namespace |
//! | `shared` | Sockets between Kodiak and QEMU |
//! | `relay` | The socket on which a joined host reaches the southbound database |

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use crate::error::{Context, Result};

/// Where the folder is mounted for the daemons. It keeps their socket paths short, however deep the folder is.
pub(crate) const MOUNT_POINT: &str = "/run";
/// The longest path that fits in `sockaddr_un`.
pub(crate) const MAX_SOCKET_PATH: usize = 107;
const LOCK_POLL: Duration = Duration::from_millis(20);

/// The two paths of one Unix socket that both Kodiak and QEMU use.
#[derive(Clone, Debug)]
pub struct SharedSocket {
    /// Valid in this process only.
    pub outside: PathBuf,
    /// Valid for libvirt and QEMU.
    pub inside: PathBuf,
}

#[derive(Debug)]
pub(crate) struct Folder {
    root: PathBuf,
    handle: OnceLock<File>,
}

impl Folder {
    pub fn new(root: &Path) -> Folder {
        Folder { root: std::path::absolute(root).unwrap_or_else(|_| root.into()), handle: OnceLock::new() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn join(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.root.join(relative)
    }

    /// Creates a subfolder, and its parents, for the owner only.
    pub fn create(&self, relative: &str) -> Result<()> {
        let path = self.join(relative);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.context(format!("create {}", path.display()))
    }

    pub fn write(&self, relative: &str, content: &str) -> Result<()> {
        let path = self.join(relative);
        fs::write(&path, content).context(format!("write {}", path.display()))
    }

    /// Writes a file so that a reader sees either the old or the new content, also after a power loss.
    pub fn replace(&self, relative: &str, content: &str) -> Result<()> {
        let path = self.join(relative);
        kodiak_fs::replace(&path, content.as_bytes(), kodiak_fs::SHARED)
            .context(format!("write {}", path.display()))
    }

    /// Reads a file if it exists.
    pub fn read(&self, relative: &str) -> Result<Option<String>> {
        let path = self.join(relative);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).context(format!("read {}", path.display())),
        }
    }

    /// Removes a subfolder if it exists.
    pub fn remove(&self, relative: &str) -> Result<()> {
        let path = self.join(relative);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.context(format!("remove {}", path.display())),
        }
    }

    /// A path to a socket that this process can bind or connect to, even if the real path is too long.
    pub fn socket(&self, relative: &str) -> PathBuf {
        let path = self.join(relative);
        if path.as_os_str().len() <= MAX_SOCKET_PATH {
            return path;
        }
        if self.handle.get().is_none()
            && self.create("").is_ok()
            && let Ok(handle) = File::open(&self.root)
        {
            self.handle.get_or_init(|| handle);
        }
        // If the folder cannot be opened, using the real path reports an error.
        self.handle
            .get()
            .map_or(path, |handle| format!("/proc/self/fd/{}/{relative}", handle.as_raw_fd()).into())
    }

    /// Excludes other tasks and processes from starting or stopping daemons until the file is dropped.
    pub async fn lock(&self) -> Result<File> {
        self.create("")?;
        let path = self.join("lock");
        let file = File::create(&path).context(format!("open {}", path.display()))?;
        loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL).await,
                locked => return locked.map(|()| file).context(format!("lock {}", path.display())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_socket_in_a_deep_folder_can_be_bound_and_reached() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::new(&temporary.path().join("deep".repeat(40)));
        let _listener = UnixListener::bind(folder.socket("a.sock")).unwrap();
        assert!(folder.join("a.sock").exists());
        UnixStream::connect(Folder::new(folder.root()).socket("a.sock")).unwrap();
    }
}
