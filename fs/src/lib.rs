//! Atomic, durable replacement of small files.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file that follows the umask.
pub const SHARED: u32 = 0o666;

/// Replaces a file. Readers see the old or the new content, also after a crash, and the new one after `Ok`.
///
/// The draft is `.NAME.new` in the same folder. Its name is fixed so that crashes leave at most one behind.
///
/// # Errors
/// When a step fails. The file then has either content.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
    let draft = path.with_file_name(OsString::from_iter([".".as_ref(), name, ".new".as_ref()]));
    let mut file = create_locked(&draft, mode)?;
    let replaced =
        file.write_all(content).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&draft, path));
    replaced.inspect_err(|_| _ = fs::remove_file(&draft))?;
    drop(file);
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

/// Waits for other writers. A draft that exists is never reused, because it may have another owner or be a link.
fn create_locked(draft: &Path, mode: u32) -> io::Result<File> {
    loop {
        let (opened, is_new) = match File::options().write(true).create_new(true).mode(mode).open(draft) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && !draft.is_symlink() => {
                (File::options().read(true).write(true).open(draft), false)
            }
            created => (created, true),
        };
        let file = match opened {
            Err(error) if !is_new && error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        file.lock()?;
        match fs::symlink_metadata(draft) {
            Ok(named) if named.ino() != file.metadata()?.ino() => {}
            Ok(_) if is_new => return Ok(file),
            Ok(_) => fs::remove_file(draft)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_never_mix_their_contents() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("state");
        std::thread::scope(|scope| {
            for byte in 1..=4u8 {
                scope.spawn(move || {
                    for _ in 0..20 {
                        replace(path, &vec![byte; 1000 * usize::from(byte)], PRIVATE).unwrap();
                        let read = fs::read(path).unwrap();
                        assert_eq!(read, vec![read[0]; 1000 * usize::from(read[0])]);
                    }
                });
            }
        });
    }

    #[test]
    fn no_draft_outlasts_a_failure_or_passes_on_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let (key, occupied) = (folder.path().join("key"), folder.path().join("occupied"));
        fs::write(folder.path().join(".key.new"), "left by a crash").unwrap();
        replace(&key, b"new", PRIVATE).unwrap();
        assert_eq!(
            (fs::read(&key).unwrap(), key.metadata().unwrap().mode() & 0o777),
            (b"new".into(), PRIVATE)
        );
        fs::create_dir(&occupied).unwrap();
        replace(&occupied, b"new", PRIVATE).unwrap_err();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }
}
