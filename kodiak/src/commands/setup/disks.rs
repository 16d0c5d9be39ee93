//! Checks, formats and mounts the disks that the operator has named.
//!
//! A disk is mounted at a directory that is named after the UUID of its file system. That directory is created before
//! the file system, and only root can create it. A repeated run thereby recognises a disk that it has formatted, and
//! never formats it again.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytesize::ByteSize;
use kodiak_cluster::disk::IDENTITY;
use kodiak_node::config::settings::Settings;
use kodiak_node::output::say;
use rustix::fs::{major, minor};

use super::account::{Account, capture, tool};

const MOUNTS: &str = "/srv/kodiak-disks";
const FSTAB: &str = "/etc/fstab";
/// A dead disk must not stop the boot, but Kodiak must wait for the others.
const MOUNT_OPTIONS: &str = "noatime,nofail,x-systemd.before=kodiak.service,x-systemd.device-timeout=30s";
/// The size of one log segment.
const MIN_SIZE: ByteSize = ByteSize::gib(1);

pub enum Disk {
    Directory(PathBuf),
    /// A block device with nothing on it.
    Blank {
        device: PathBuf,
        size: ByteSize,
    },
    /// A block device that an earlier run has formatted.
    Formatted {
        device: PathBuf,
        uuid: String,
    },
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Disk::Directory(path) => write!(f, "the directory {}", path.display()),
            Disk::Blank { device, size } => {
                write!(f, "FORMAT {} ({size}) with ext4, and add it to {FSTAB}", device.display())
            }
            Disk::Formatted { device, .. } => {
                write!(f, "{}, which an earlier run has formatted", device.display())
            }
        }
    }
}

/// Refuses any path that is not safe to use. It changes nothing.
pub fn inspect_all(paths: &[PathBuf], account: &Account) -> Result<Vec<Disk>> {
    let mut disks = Vec::new();
    let mut seen = Vec::new();
    for path in paths {
        let disk =
            inspect(path, account).with_context(|| format!("cannot use the disk {}", path.display()))?;

        let file = path.metadata()?;
        let identity = if file.is_dir() { (file.dev(), file.ino()) } else { (file.rdev(), 0) };
        ensure!(!seen.contains(&identity), "the disk {} is named twice", path.display());
        seen.push(identity);
        disks.push(disk);
    }
    Ok(disks)
}

fn inspect(path: &Path, account: &Account) -> Result<Disk> {
    let path = path.canonicalize()?;
    let file = path.metadata()?;
    if file.is_dir() {
        require_unused(&path)?;
        ensure!(!account.folder.starts_with(&path), "it contains the data directory");
        let parent = path.parent().unwrap_or(&path);
        let is_reachable = capture(account.switch(&[]).args(["test", "-x"]).arg(parent)).is_ok();
        ensure!(is_reachable, "the user {} cannot enter {}", account.name, parent.display());
        return Ok(Disk::Directory(path));
    }
    ensure!(file.file_type().is_block_device(), "it is neither a block device nor a directory");

    if let Some(uuid) = formatted_earlier(&path) {
        require_unused(&Path::new(MOUNTS).join(&uuid))?;
        return Ok(Disk::Formatted { device: path, uuid });
    }
    let size = require_blank(&path)?;
    Ok(Disk::Blank { device: path, size })
}

/// An interrupted run may have left the identity file. `cluster init` and `cluster join` check whose it is.
fn require_unused(folder: &Path) -> Result<()> {
    for entry in folder.read_dir()? {
        let name = entry?.file_name();
        ensure!(
            name == "lost+found" || name == IDENTITY,
            "it is not empty: it has {}. If you are sure that nothing in it is needed, empty {}",
            name.display(),
            folder.display()
        );
    }
    Ok(())
}

fn formatted_earlier(device: &Path) -> Option<String> {
    let printed =
        capture(tool("blkid").args(["--probe", "--match-tag", "UUID", "--output", "value"]).arg(device));
    let uuid = printed.ok()?.trim().to_owned();
    let is_uuid = uuid.len() == 36 && uuid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    (is_uuid && Path::new(MOUNTS).join(&uuid).is_dir()).then_some(uuid)
}

/// Returns the size of a block device that has no mount, partition, holder or signature.
fn require_blank(device: &Path) -> Result<ByteSize> {
    let number = device_number(device)?;
    let sysfs = Path::new("/sys/dev/block").join(&number);
    let read = |name: &str| {
        fs::read_to_string(sysfs.join(name))
            .with_context(|| format!("cannot read {}/{name}", sysfs.display()))
    };

    if let Some(place) = mount_points(&number)?.first() {
        bail!("it is mounted at {place}. To keep its file system, name an empty directory on it instead");
    }
    for entry in sysfs.read_dir()? {
        let entry = entry?;
        ensure!(
            !entry.path().join("partition").exists(),
            "it has the partition {}",
            entry.file_name().display()
        );
    }
    if let Some(holder) = sysfs.join("holders").read_dir()?.next() {
        bail!("it is a part of {}", holder?.file_name().display());
    }
    ensure!(read("ro")?.trim() == "0", "it is read-only");

    // This also fails for swap, and for a mount in another namespace.
    let exclusive = OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(device);
    drop(exclusive.context("it is in use")?);

    let found = capture(tool("wipefs").args(["--no-act", "--noheadings", "--output", "TYPE"]).arg(device))?;
    if let Some(kind) = found.split_whitespace().next() {
        bail!(
            "it has a signature ({kind}). If you are sure that nothing on it is needed, erase that with `wipefs --all {}`",
            device.display()
        );
    }

    // Sysfs counts sectors of 512 bytes, whatever the device's own are.
    let size = ByteSize(read("size")?.trim().parse::<u64>()? * 512);
    ensure!(size >= MIN_SIZE, "it has {size}, and a disk needs at least {MIN_SIZE}");
    Ok(size)
}

/// `MAJOR:MINOR`.
fn device_number(device: &Path) -> Result<String> {
    let number = device.metadata()?.rdev();
    Ok(format!("{}:{}", major(number), minor(number)))
}

fn mount_points(number: &str) -> Result<Vec<String>> {
    let table = fs::read_to_string("/proc/self/mountinfo").context("cannot read the mounts")?;
    let mounts = table.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, _, device, _, place, ..] if device == number => Some(place.to_owned()),
        _ => None,
    });
    Ok(mounts.collect())
}

/// Whether the directory or block device that the operator has named holds a device of this node.
pub fn is_used_by(settings: &Settings, disk: &Path) -> bool {
    let Ok(named) = disk.metadata() else { return false };
    let mut devices = settings.storage.devices.iter().filter_map(|device| device.path.metadata().ok());
    devices.any(|device| match named.is_dir() {
        true => (device.dev(), device.ino()) == (named.dev(), named.ino()),
        false => device.dev() == named.rdev(),
    })
}

/// The blank physical disks of this machine, to propose.
pub fn blank() -> Vec<(PathBuf, ByteSize)> {
    let entries = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let physical = entries.filter(|entry| entry.path().join("device").exists());
    let devices = physical.map(|entry| Path::new("/dev").join(entry.file_name()));
    let mut blank: Vec<_> =
        devices.filter_map(|device| require_blank(&device).ok().map(|size| (device, size))).collect();
    blank.sort();
    blank
}

impl Disk {
    /// Returns the directory for the node's device, which belongs to the user.
    pub fn prepare(&self, account: &Account) -> Result<PathBuf> {
        let folder = match self {
            Disk::Directory(path) => path.clone(),
            Disk::Blank { device, .. } => {
                let uuid = format(device).with_context(|| format!("cannot format {}", device.display()))?;
                mount(device, &uuid)?
            }
            Disk::Formatted { device, uuid } => mount(device, uuid)?,
        };
        require_unused(&folder).with_context(|| format!("cannot use the disk at {}", folder.display()))?;
        account.take(&folder)?;
        Ok(folder)
    }
}

/// Returns the UUID of the new file system.
fn format(device: &Path) -> Result<String> {
    // The plan may have waited for its confirmation for a long time.
    require_blank(device)?;
    say!("Formatting {}...", device.display());

    let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned();
    fs::DirBuilder::new().recursive(true).mode(0o755).create(Path::new(MOUNTS).join(&uuid))?;
    rustix::fs::syncfs(File::open(MOUNTS)?)?;

    // Kodiak keeps a reserve of its own, so root needs none.
    capture(tool("mkfs.ext4").args(["-q", "-m", "0", "-L", "kodiak", "-U", &uuid]).arg(device))?;
    Ok(uuid)
}

/// Mounts the file system now and at every boot.
fn mount(device: &Path, uuid: &str) -> Result<PathBuf> {
    let place = Path::new(MOUNTS).join(uuid);
    add_to_fstab(uuid, &place).with_context(|| format!("cannot add {} to {FSTAB}", device.display()))?;

    if place.metadata()?.dev() != device.metadata()?.rdev() {
        capture(tool("mount").args(["-t", "ext4", "-o", "noatime"]).arg(device).arg(&place))
            .with_context(|| format!("cannot mount {} at {}", device.display(), place.display()))?;
    }
    Ok(place)
}

/// It only appends, so that a crash cannot lose the other entries.
fn add_to_fstab(uuid: &str, place: &Path) -> Result<()> {
    let source = format!("UUID={uuid}");
    let mut file = OpenOptions::new().create(true).append(true).open(FSTAB)?;
    let before = String::from_utf8_lossy(&fs::read(FSTAB)?).into_owned();
    if before.lines().any(|line| line.split_whitespace().next() == Some(&source)) {
        return Ok(());
    }

    let separator = if before.is_empty() || before.ends_with('\n') { "" } else { "\n" };
    file.write_all(format!("{separator}{source} {} ext4 {MOUNT_OPTIONS} 0 2\n", place.display()).as_bytes())?;
    Ok(file.sync_all()?)
}
