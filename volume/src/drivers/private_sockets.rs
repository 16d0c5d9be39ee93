//! Private sockets: one symbolic link to a volume's socket for each attachment that asks for it.
//!
//! All clients of a volume share one export. A client that knows only its own link cannot reconnect once the link is gone.
//! A link needs no process, so clients of `qemu-nbd` still work while Kodiak is down.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// No longer than `.sock`, so that the path fits into a socket address too.
const SUFFIX: &str = ".link";

/// The links in the exports folder. Every change is on stable storage when it returns.
pub struct PrivateSockets {
    folder: PathBuf,
}

/// The file name of an attachment's socket.
pub fn private_socket_name(attachment: &str) -> String {
    format!("{attachment}{SUFFIX}")
}

impl PrivateSockets {
    pub fn new(folder: &Path) -> PrivateSockets {
        PrivateSockets { folder: folder.to_owned() }
    }

    /// The volume of each attachment that has a link.
    pub fn list(&self) -> io::Result<BTreeMap<String, String>> {
        let mut links = BTreeMap::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(attachment) = name.to_str().and_then(|name| name.strip_suffix(SUFFIX)) else { continue };
            let target = fs::read_link(entry.path())?;
            let volume = target.file_stem().unwrap_or_default().to_string_lossy();
            links.insert(attachment.to_owned(), volume.into_owned());
        }
        Ok(links)
    }

    pub fn add(&self, attachment: &str, volume: &str) -> io::Result<()> {
        match symlink(format!("{volume}.sock"), self.folder.join(private_socket_name(attachment))) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => File::open(&self.folder)?.sync_all(),
        }
    }

    pub fn remove(&self, attachment: &str) -> io::Result<()> {
        match fs::remove_file(self.folder.join(private_socket_name(attachment))) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => File::open(&self.folder)?.sync_all(),
        }
    }
}
