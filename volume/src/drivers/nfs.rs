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
        Some(there) if is_same_share(there, share) => {}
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
    let mut all = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        Some((words.next()?, words.next()?))
    });
    // The last one is on top of the others.
    all.rfind(|(_, at)| Path::new(&unescaped(at)) == folder).map(|(what, _)| what)
}

/// Decodes a field of `/proc/mounts`.
fn unescaped(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\043", "#").replace("\\134", "\\")
}

/// Whether a source in `/proc/mounts` is the configured share. The kernel adds and removes slashes.
fn is_same_share(mounted: &str, configured: &str) -> bool {
    fn parts(share: &str) -> Vec<&str> {
        // An IPv6 address has colons of its own.
        let separator = if share.starts_with('[') { "]:" } else { ":" };
        let (host, path) = share.split_once(separator).unwrap_or((share, ""));
        std::iter::once(host).chain(path.split('/').filter(|part| !part.is_empty())).collect()
    }
    parts(&unescaped(mounted)) == parts(configured)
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

    #[test]
    fn a_share_is_recognised_however_the_kernel_spells_it() {
        for (mounted, configured, same) in [
            ("nas:/a", "nas:/a/", true),
            ("nas://a/b", "nas:/a//b", true),
            ("nas:/a", "nas:a", true),
            ("nas:/a\\040b", "nas:/a b", true),
            ("[fd00::1]:/a", "[fd00::1]:a/", true),
            ("[fd00::1]:/a", "[fd00::2]:/a", false),
            ("nas:/a/b", "nas:/ab", false),
            ("nas:/a", "other:/a", false),
        ] {
            assert_eq!(is_same_share(mounted, configured), same, "{mounted} and {configured}");
        }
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
