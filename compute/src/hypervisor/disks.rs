//! A guest's local disks. Every function here blocks, except the check of an image.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use kodiak_service::nbd::Exports;
use kodiak_service::{Error, Result};
use rustix::fs::{Mode, OFlags};

use super::error::{fault, from_io, remove, run};
use super::records::create_folder;
use crate::model::devices::ROOT_DEVICE;
use crate::model::guest::{BaseImage, BlankDisk, Guest, RootDisk};

/// Offsets in a qcow2 header.
const BACKING_FILE_AT: usize = 8;
const SIZE_AT: u64 = 24;
const ENCRYPTION_AT: usize = 32;
const VERSION_AT: usize = 7;
const INCOMPATIBLE_FEATURES_AT: usize = 79;
const EXTERNAL_DATA_FILE: u8 = 0b100;

pub const ROOT: &str = "root.qcow2";

/// The names in a guest's folder.
#[derive(Clone, Debug)]
pub struct Files(pub PathBuf);

impl Files {
    pub fn disks(&self) -> PathBuf {
        self.0.join("disks")
    }

    pub fn kept(&self) -> PathBuf {
        self.0.join("kept-disks")
    }

    pub fn disk(&self, generation: i64, name: &str) -> PathBuf {
        self.disks().join(format!("{generation}.{name}"))
    }

    pub fn root(&self, guest: &Guest) -> PathBuf {
        self.disk(generation(guest), ROOT)
    }

    pub fn blank(&self, guest: &Guest, disk: &BlankDisk) -> PathBuf {
        // A resize can move the swap disk to another device.
        let name = if disk.swap { "swap" } else { &disk.device };
        self.disk(generation(guest), &format!("{name}.raw"))
    }

    pub fn rescue(&self) -> PathBuf {
        self.0.join("rescue.qcow2")
    }

    pub fn config_drive(&self) -> PathBuf {
        self.0.join("config-drive.iso")
    }

    /// The variables of the UEFI firmware.
    pub fn nvram(&self) -> PathBuf {
        self.0.join("nvram.fd")
    }

    pub fn console_log(&self) -> PathBuf {
        self.0.join("console.log")
    }

    /// Holds the blocks that the guest overwrites during a snapshot.
    pub fn snapshot_scratch(&self) -> PathBuf {
        self.0.join("snapshot-scratch.qcow2")
    }

    /// Work in progress, which is renamed once it is complete.
    pub fn temporary(&self) -> PathBuf {
        self.0.join("temporary")
    }
}

pub fn generation(guest: &Guest) -> i64 {
    guest.root.as_ref().map_or(0, |root| root.generation)
}

/// The size in bytes that the guest sees.
pub fn root_size(root: &RootDisk) -> u64 {
    root.size.max(root.image.virtual_size)
}

/// QEMU's name for the image's format. Other formats, such as VMDK, can refer to files of the host.
pub fn image_format(image: &BaseImage) -> Result<&str> {
    match image.format.as_str() {
        format @ ("raw" | "qcow2") => Ok(format),
        format => Err(Error::invalid(format!(
            "Image {} has the disk format {format:?}. Servers boot from raw and qcow2 images only.",
            image.id
        ))),
    }
}

/// Refuses a qcow2 image that would make QEMU open another file.
pub async fn check_image(images: &dyn Exports, image: &BaseImage) -> Result<()> {
    if image.is_iso() || image_format(image)? != "qcow2" {
        return Ok(());
    }
    let device = images.open(&image.id).await?;
    let header = device.read(0..device.size().min(512)).await?.concat();
    let Some(problem) = header_problem(&header) else { return Ok(()) };
    Err(Error::invalid(format!(
        "Image {} {problem}. Convert it with qemu-img and upload it again.",
        image.id
    )))
}

fn header_problem(header: &[u8]) -> Option<&'static str> {
    if header.len() <= INCOMPATIBLE_FEATURES_AT || !header.starts_with(b"QFI\xfb") {
        Some("is not in the qcow2 format")
    } else if header[BACKING_FILE_AT..][..8] != [0; 8] {
        Some("has a backing file")
    } else if header[VERSION_AT] >= 3 && header[INCOMPATIBLE_FEATURES_AT] & EXTERNAL_DATA_FILE != 0 {
        Some("has an external data file")
    } else {
        None
    }
}

/// Refuses an overlay from another host that refers to other files, or holds a disk of more than `size` bytes.
pub fn check_overlay(path: &Path, size: u64) -> Result<()> {
    let mut header = Vec::new();
    let read = File::open(path).and_then(|file| file.take(512).read_to_end(&mut header));
    read.map_err(from_io("read", path))?;
    let problem = match header_problem(&header) {
        Some(problem) => problem,
        None if header[ENCRYPTION_AT..][..4] != [0; 4] => "is encrypted",
        // Big-endian numbers compare like their bytes.
        None if header[SIZE_AT as usize..][..8] > size.next_multiple_of(512).to_be_bytes()[..] => {
            "is larger than the server's disk"
        }
        None => return Ok(()),
    };
    Err(fault(format!("The disk from the other host {problem}. Check the server's files on that host.")))
}

/// Moves UEFI variables from libvirt's own folder, where an earlier definition had them.
pub fn adopt_nvram(files: &Files, old: &Path) -> Result<()> {
    if exists(old)? && !exists(&files.nvram())? {
        create(files, &files.nvram(), |temporary| {
            fs::copy(old, temporary).map(drop).map_err(from_io("copy", old))
        })?;
    }
    remove(old)
}

/// Replaces the local disks with empty ones, for a live migration to fill.
pub fn prepare_empty(files: &Files, guest: &Guest) -> Result<()> {
    remove(&files.disks())?;
    remove(&files.rescue())?;
    prepare_overlays(files, guest)?;
    for disk in &guest.blank_disks {
        create(files, &files.blank(guest, disk), |temporary| {
            File::create(temporary)
                .and_then(|file| file.set_len(disk.size))
                .map_err(from_io("create", temporary))
        })?;
    }
    Ok(())
}

/// Whether there is a root disk of this generation, or an older one that an interrupted rebuild has yet to replace.
pub fn has_root(files: &Files, generation: i64) -> Result<bool> {
    let folder = files.disks();
    if !exists(&folder)? {
        return Ok(false);
    }

    for entry in fs::read_dir(&folder).map_err(from_io("list", &folder))? {
        let file = entry.map_err(from_io("list", &folder))?.file_name();
        let number = file.to_str().and_then(|file| file.split_once(".root.")?.0.parse::<i64>().ok());
        if number.is_some_and(|number| number <= generation) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Creates the disks that are missing, grows those that are too small, and removes those of other generations.
pub fn prepare(files: &Files, guest: &Guest) -> Result<()> {
    // A new root disk gets new UEFI variables. The old ones may lack the keys for Secure Boot.
    if guest.root.as_ref().is_some_and(|root| !root.keeps_nvram) && !exists(&files.root(guest))? {
        remove(&files.nvram())?;
    }
    prepare_overlays(files, guest)?;
    prepare_others(files, guest)
}

fn prepare_overlays(files: &Files, guest: &Guest) -> Result<()> {
    let folder = files.disks();
    create_folder(&folder).map_err(from_io("create", &folder))?;
    if let Some(root) = &guest.root {
        prepare_overlay(files, &files.root(guest), root_size(root))?;
    }
    match &guest.rescue {
        Some(image) => prepare_overlay(files, &files.rescue(), image.virtual_size),
        None => remove(&files.rescue()),
    }
}

/// Prepares the blank disks, and removes the disks of other generations.
pub fn prepare_others(files: &Files, guest: &Guest) -> Result<()> {
    let folder = files.disks();
    for disk in &guest.blank_disks {
        if !disk.swap && guest.root.as_ref().is_none_or(|root| root.keeps_ephemeral) {
            adopt_ephemeral(files, generation(guest), &disk.device)?;
        }
        prepare_blank(files, &files.blank(guest, disk), disk)?;
    }
    // The root disk has been moved into a volume.
    if guest.root.is_none() && guest.volumes.iter().any(|disk| disk.device == ROOT_DEVICE) {
        remove(&files.root(guest))?;
    }
    for entry in fs::read_dir(&folder).map_err(from_io("list", &folder))? {
        let entry = entry.map_err(from_io("list", &folder))?;
        if !entry.file_name().to_string_lossy().starts_with(&format!("{}.", generation(guest))) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Gives a generation that lacks an ephemeral disk the newest one of any other.
///
/// A rollback raises the generation. A move of the root disk into a volume sets it back to 0.
pub fn adopt_ephemeral(files: &Files, generation: i64, device: &str) -> Result<()> {
    let name = format!("{device}.raw");
    let current = files.disk(generation, &name);
    let folder = files.disks();
    if exists(&current)? || !exists(&folder)? {
        return Ok(());
    }

    let mut newest: Option<i64> = None;
    for entry in fs::read_dir(&folder).map_err(from_io("list", &folder))? {
        let file = entry.map_err(from_io("list", &folder))?.file_name();
        let number = file.to_str().and_then(|file| file.strip_suffix(&name)?.strip_suffix('.'));
        newest = newest.max(number.and_then(|number| number.parse().ok()));
    }
    newest.map_or(Ok(()), |old| rename(&files.disk(old, &name), &current))
}

/// The overlay does not name its backing image: the domain XML does.
fn prepare_overlay(files: &Files, path: &Path, size: u64) -> Result<()> {
    let size = size.next_multiple_of(512);
    let qemu_img = |action, path: &Path| {
        run(Command::new("qemu-img").args([action, "-f", "qcow2"]).arg(path).arg(size.to_string()))
    };
    if !exists(path)? {
        return create(files, path, |temporary| qemu_img("create", temporary));
    }
    if overlay_size(path)? < size { qemu_img("resize", path) } else { Ok(()) }
}

/// The size of the disk in an overlay. QEMU can write the header, so one that names another file is refused: QEMU's
/// tools would open that file outside the sandbox.
pub fn overlay_size(path: &Path) -> Result<u64> {
    let (mut header, mut size) = ([0; 512], [0; 8]);
    File::open(path).and_then(|file| file.read_exact_at(&mut header, 0)).map_err(from_io("read", path))?;
    if let Some(problem) = header_problem(&header) {
        return Err(fault(format!("The disk {} {problem}. Rebuild the server.", path.display())));
    }
    size.copy_from_slice(&header[SIZE_AT as usize..][..8]);
    Ok(u64::from_be_bytes(size))
}

/// Creates the scratch file for a snapshot of `overlay`.
pub fn create_scratch(files: &Files, overlay: &Path) -> Result<()> {
    prepare_overlay(files, &files.snapshot_scratch(), overlay_size(overlay)?)
}

fn prepare_blank(files: &Files, path: &Path, disk: &BlankDisk) -> Result<()> {
    let set_size = |path: &Path| {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|file| file.set_len(disk.size)).map_err(from_io("resize", path))
    };
    if exists(path)? {
        let current = fs::metadata(path).map_err(from_io("read", path))?.len();
        // Swap holds nothing between boots, so it is replaced when its size changes.
        if !disk.swap || current == disk.size {
            return if current < disk.size { set_size(path) } else { Ok(()) };
        }
    }
    create(files, path, |temporary| {
        set_size(temporary)?;
        if disk.swap {
            return run(Command::new("mkswap").arg(temporary));
        }
        let options = ["-qF", "-L", "ephemeral0", "-E", "lazy_itable_init,lazy_journal_init,root_owner=0:0"];
        run(Command::new("mkfs.ext4").args(options).arg(temporary))
    })
}

/// Copies the disks, unless an earlier call did. The disks may have grown since then.
pub fn keep(files: &Files) -> Result<()> {
    if exists(&files.kept())? || !exists(&files.disks())? {
        return Ok(());
    }
    create(files, &files.kept(), |temporary| {
        run(Command::new("cp").args(["-a", "--reflink=auto"]).arg(files.disks()).arg(temporary))?;
        let sync = || fs::read_dir(temporary)?.try_for_each(|entry| File::open(entry?.path())?.sync_all());
        sync().map_err(from_io("sync", temporary))
    })
}

pub fn restore(files: &Files) -> Result<()> {
    if !exists(&files.kept())? {
        return Ok(());
    }
    remove(&files.disks())?;
    rename(&files.kept(), &files.disks())
}

pub fn drop_kept(files: &Files) -> Result<()> {
    remove(&files.temporary())?;
    if exists(&files.kept())? {
        // A copy that is half deleted must never be restored.
        rename(&files.kept(), &files.temporary())?;
    }
    remove(&files.temporary())
}

/// Makes `path` appear only once `build` has completed it.
pub fn create(files: &Files, path: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let temporary = files.temporary();
    remove(&temporary)?;
    build(&temporary)?;
    File::open(&temporary).and_then(|file| file.sync_all()).map_err(from_io("sync", &temporary))?;
    rename(&temporary, path)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    let sync_parent = |()| to.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all());
    fs::rename(from, to).and_then(sync_parent).map_err(from_io("create", to))
}

/// Whether files in `folder` can bypass the page cache.
///
/// A guest may change a buffer while it is written. Before Linux 6.14, Btrfs then stores a wrong checksum, and refuses
/// to read the block.
pub fn allows_direct_io(folder: &Path) -> bool {
    const BTRFS: u32 = 0x9123_683e;
    if rustix::fs::statfs(folder).is_ok_and(|it| it.f_type as u32 == BTRFS) {
        return false;
    }

    let (probe, flags) = (folder.join("direct-io"), OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC);
    let is_allowed = rustix::fs::open(&probe, flags | OFlags::DIRECT, Mode::WUSR).is_ok();
    // A failed open can create the file too. One that stays does no harm.
    let _ = fs::remove_file(probe);
    is_allowed
}

/// Unlike `Path::exists`, this does not take a read error for a missing disk.
pub fn exists(path: &Path) -> Result<bool> {
    path.try_exists().map_err(from_io("read", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_root_disk_of_this_or_an_earlier_generation_counts() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files(folder.path().into());
        assert!(!has_root(&files, 2).unwrap());

        fs::create_dir(files.disks()).unwrap();
        for (generation, name, counts) in
            [(2, "vdb.raw", false), (3, ROOT, false), (2, ROOT, true), (1, ROOT, true), (2, "root.raw", true)]
        {
            fs::write(files.disk(generation, name), "").unwrap();
            assert_eq!(has_root(&files, 2).unwrap(), counts, "{generation}.{name}");
            fs::remove_file(files.disk(generation, name)).unwrap();
        }
    }

    #[test]
    fn the_ephemeral_disk_of_any_generation_outlasts_the_local_root_disk() {
        for generation in [0, 12] {
            let folder = tempfile::tempdir().unwrap();
            let files = Files(folder.path().into());
            fs::create_dir(files.disks()).unwrap();
            fs::write(files.disk(9, "vdb.raw"), "stale").unwrap();
            fs::write(files.disk(generation, "vdb.raw"), "kept").unwrap();
            let disk = BlankDisk { device: "vdb".into(), size: 4, swap: false };
            let guest = Guest { blank_disks: vec![disk.clone()], ..Guest::bare("1".into(), 0) };

            prepare(&files, &guest).unwrap();

            assert_eq!(fs::read_to_string(files.blank(&guest, &disk)).unwrap(), "kept");
            assert_eq!(fs::read_dir(files.disks()).unwrap().count(), 1);
        }
    }
}
