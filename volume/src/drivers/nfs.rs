//! Volumes as files on a share of NFS, which is mounted if it is not yet.

use std::path::Path;

use kodiak_service::{Error, Result};

use super::FileDriver;
use super::commands::run;

/// Opens a share, `HOST:/PATH`, at a folder. Machines that have the same one keep their volumes in folders of their own
/// there, by their names.
pub async fn open(
    (share, options): (&str, Option<&str>),
    folder: &Path,
    machine: &str,
) -> Result<FileDriver> {
    std::fs::create_dir_all(folder).map_err(Error::internal)?;
    let folder = folder.canonicalize().map_err(Error::internal)?;
    match mounted(&std::fs::read_to_string("/proc/self/mounts").map_err(Error::internal)?, &folder) {
        Some(there) if there == share => {}
        Some(other) => {
            let text = format!("{other} is mounted at {}, but {share} was expected.", folder.display());
            return Err(Error::invalid(text));
        }
        None => {
            let at = folder.to_string_lossy();
            // A server that does not answer is complained of at once.
            let options = format!("retry=0{}", options.map(|more| format!(",{more}")).unwrap_or_default());
            run("mount", &["-t", "nfs", "-o", &options, share, &at]).await?;
        }
    }
    FileDriver::open(&folder.join(machine)).map_err(Error::internal)
}

/// What is mounted at a folder, by the lines of `/proc/mounts`.
fn mounted<'a>(mounts: &'a str, folder: &Path) -> Option<&'a str> {
    // Spaces and the like are octal there.
    let escaped = |text: &str| text.replace("\\040", " ").replace("\\134", "\\");
    let mut all = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        Some((words.next()?, words.next()?))
    });
    // The last one is on top of the others.
    all.rfind(|(_, at)| Path::new(&escaped(at)) == folder).map(|(what, _)| what)
}

#[cfg(test)]
mod tests {
    use super::super::contract;
    use super::*;

    #[test]
    fn what_is_mounted_is_found() {
        let mounts =
            "proc /proc proc rw 0 0\nnas:/a /mnt/a\\040b nfs4 rw 0 0\nnas:/b /mnt/a\\040b nfs4 rw 0 0\n";
        assert_eq!(mounted(mounts, Path::new("/mnt/a b")), Some("nas:/b"));
        assert_eq!(mounted(mounts, Path::new("/mnt")), None);
    }

    #[tokio::test]
    #[ignore = "needs a share, $KODIAK_TEST_NFS: make guest"]
    async fn disks_on_a_share() {
        let share = std::env::var("KODIAK_TEST_NFS").unwrap();
        let folder = tempfile::tempdir().unwrap();
        contract::holds(&open((&share, None), folder.path(), "one").await.unwrap(), true).await;
        // It is mounted already.
        assert!(open((&share, None), folder.path(), "two").await.is_ok());
        assert!(open(("another:/share", None), folder.path(), "one").await.is_err());
        run("umount", &[&folder.path().to_string_lossy()]).await.unwrap();
    }
}
