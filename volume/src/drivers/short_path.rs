//! A short path for a folder of Unix sockets, whose addresses are limited to 107 bytes (unix(7)).
//!
//! Clients and `qemu-nbd` outlive this process, so the path must stay the same across restarts. That rules out
//! `/proc/self/fd` and `$TMPDIR`. Guests do not see the node's `/run`. A deep folder therefore gets a symbolic link in `/tmp`.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// Leaves room for `/UUID.sock`.
const MAX_FOLDER: usize = 107 - 42;

/// The path by which the sockets in a folder are addressed.
pub struct ShortPath {
    target: PathBuf,
    link: Option<PathBuf>,
}

impl ShortPath {
    /// `folder` must be canonical. Call [`ShortPath::ensure`] before each use.
    pub fn new(folder: &Path) -> ShortPath {
        let user = rustix::process::geteuid().as_raw();
        ShortPath::with_links_in(folder, Path::new(&format!("/tmp/kodiak-sockets-{user}")))
    }

    fn with_links_in(folder: &Path, links: &Path) -> ShortPath {
        let bytes = folder.as_os_str().as_encoded_bytes();
        let link = (bytes.len() > MAX_FOLDER).then(|| links.join(&blake3::hash(bytes).to_hex()[..20]));
        ShortPath { target: folder.to_owned(), link }
    }

    /// The folder itself if that is short enough, or else the link.
    pub fn path(&self) -> &Path {
        self.link.as_deref().unwrap_or(&self.target)
    }

    /// Creates the link if it is missing. A cleaner of `/tmp` may remove it at any time.
    pub fn ensure(&self) -> io::Result<()> {
        let Some(link) = &self.link else { return Ok(()) };
        create_link(link, &self.target).map_err(|error| {
            let (target, link) = (self.target.display(), link.display());
            io::Error::other(format!(
                "{target} is too long for Unix sockets, and the link {link} cannot be used: {error}. Set \
                 volume.exports to a path of at most {MAX_FOLDER} characters"
            ))
        })
    }
}

fn create_link(link: &Path, target: &Path) -> io::Result<()> {
    let links = link.parent().ok_or(ErrorKind::InvalidInput)?;
    allow_existing(fs::DirBuilder::new().mode(0o700).create(links))?;
    // Another user who controls this folder could redirect clients and read secrets.
    let found = fs::symlink_metadata(links)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!("{} is not a private directory of this user", links.display())));
    }
    if fs::symlink_metadata(link).is_err() {
        remove_dangling(links)?;
        allow_existing(symlink(target, link))?;
    }
    match fs::read_link(link)? {
        found if found == target => Ok(()),
        found => Err(io::Error::other(format!("it points to {}", found.display()))),
    }
}

fn allow_existing(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Removes the links of deleted data folders.
fn remove_dangling(links: &Path) -> io::Result<()> {
    for entry in fs::read_dir(links)? {
        let link = entry?.path();
        if matches!(link.try_exists(), Ok(false)) {
            // Another process may be doing the same.
            let _ = fs::remove_file(link);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    fn deep_folder(root: &Path, letter: &str) -> PathBuf {
        let folder = root.join(letter.repeat(120));
        fs::create_dir(&folder).unwrap();
        folder
    }

    #[test]
    fn a_socket_in_a_deep_folder_is_reachable_also_after_the_link_was_removed() {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let (folder, links) = (deep_folder(root.path(), "a"), root.path().join("links"));
        let name = format!("{}.sock", uuid::Uuid::nil());
        let short = ShortPath::with_links_in(&folder, &links);
        short.ensure().unwrap();
        let _listener = UnixListener::bind(short.path().join(&name)).unwrap();
        assert!(folder.join(&name).exists());
        fs::remove_dir_all(&links).unwrap();
        ShortPath::with_links_in(&folder, &links).ensure().unwrap();
        UnixStream::connect(short.path().join(&name)).unwrap();

        fs::remove_dir_all(&folder).unwrap();
        ShortPath::with_links_in(&deep_folder(root.path(), "b"), &links).ensure().unwrap();
        assert_eq!(fs::read_dir(&links).unwrap().count(), 1);
    }

    #[test]
    fn a_short_folder_keeps_its_path() {
        let folder = PathBuf::from(format!("/{}", "a".repeat(MAX_FOLDER - 1)));
        assert_eq!(ShortPath::new(&folder).path(), folder);
    }

    #[test]
    fn a_folder_of_links_that_others_can_write_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let links = root.path().join("links");
        fs::create_dir(&links).unwrap();
        fs::set_permissions(&links, fs::Permissions::from_mode(0o777)).unwrap();
        let error = ShortPath::with_links_in(&deep_folder(root.path(), "a"), &links).ensure().unwrap_err();
        assert!(error.to_string().contains("Set volume.exports"), "{error}");
    }
}
