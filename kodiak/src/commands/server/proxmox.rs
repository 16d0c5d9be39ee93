//! Finds and opens the files of a Proxmox guest for `kodiak server import`.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use kodiak_launch::ova::{ProxmoxDisk, ProxmoxGuest};

const MAX_CONFIG: u64 = 1 << 20;

/// A value of `--disk`.
#[derive(Clone, Debug)]
pub struct DiskFile {
    slot: String,
    path: PathBuf,
}

impl std::str::FromStr for DiskFile {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<DiskFile, Self::Err> {
        let (slot, path) = text.split_once('=').ok_or("name the disk too, as in scsi0=wiki.qcow2")?;
        Ok(DiskFile { slot: slot.to_owned(), path: path.into() })
    }
}

pub fn is_config(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("conf"))
}

/// Only Proxmox's own tool reads a `vzdump` archive.
pub fn refuse_backup(file: &Path) -> Result<()> {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let readers =
        [(".vma", "cat"), (".vma.zst", "zstd -dc"), (".vma.gz", "gzip -dc"), (".vma.lzo", "lzop -dc")];
    let Some((_, reader)) = readers.into_iter().find(|(ending, _)| name.ends_with(ending)) else {
        return Ok(());
    };
    let quoted = file.to_string_lossy().replace('\'', r"'\''");
    bail!(
        "{} is a vzdump archive. Unpack it on a Proxmox host, and import the result:\n  \
         {reader} '{quoted}' | vma extract - guest\n  kodiak server import guest/qemu-server.conf",
        file.display()
    )
}

/// Returns the guest, and each of its disks with its length.
pub fn open(config: &Path, given: &[DiskFile]) -> Result<(ProxmoxGuest, Vec<(u64, File)>)> {
    let mut text = String::new();
    File::open(config)
        .and_then(|file| file.take(MAX_CONFIG).read_to_string(&mut text))
        .with_context(|| format!("cannot read {} as UTF-8 text", config.display()))?;
    ensure!(
        (text.len() as u64) < MAX_CONFIG,
        "{} is too large for a guest's configuration",
        config.display()
    );
    let guest = ProxmoxGuest::parse(&text)?;

    let slots: Vec<&str> = guest.disks().iter().map(|disk| disk.slot.as_str()).collect();
    for (position, DiskFile { slot, .. }) in given.iter().enumerate() {
        ensure!(
            slots.contains(&slot.as_str()),
            "the guest has no disk {slot}. Its disks are: {}",
            slots.join(", ")
        );
        ensure!(given[..position].iter().all(|it| it.slot != *slot), "--disk names {slot} twice");
    }

    let open = |disk: &ProxmoxDisk| match given.iter().find(|it| it.slot == disk.slot) {
        Some(chosen) => open_disk(disk, &chosen.path),
        None => open_disk(disk, &find_beside(config, disk)?),
    };
    let files = guest.disks().iter().map(open).collect::<Result<_>>()?;
    Ok((guest, files))
}

/// Looks for the name that `vma extract` gives the disk, and for that of its volume.
fn find_beside(config: &Path, disk: &ProxmoxDisk) -> Result<PathBuf> {
    let ProxmoxDisk { slot, volume, .. } = disk;
    let name = volume.rsplit([':', '/']).next().unwrap_or_default();
    let names =
        [format!("disk-drive-{slot}.raw"), name.to_owned(), format!("{name}.qcow2"), format!("{name}.raw")];
    let found: Vec<PathBuf> =
        names.iter().map(|name| config.with_file_name(name)).filter(|path| path.is_file()).collect();
    match found.as_slice() {
        [path] => Ok(path.clone()),
        [] => bail!("the disk {slot} ({volume}) is not beside {}. Add --disk {slot}=FILE", config.display()),
        _ => bail!("several files could be the disk {slot}. Choose one with --disk {slot}=FILE"),
    }
}

fn open_disk(disk: &ProxmoxDisk, path: &Path) -> Result<(u64, File)> {
    let measure = |mut file: File| {
        // A block device has no length in its metadata.
        let length = file.seek(SeekFrom::End(0))?;
        file.rewind().map(|()| (length, file))
    };
    let (length, file) =
        File::open(path).and_then(measure).with_context(|| format!("cannot read {}", path.display()))?;

    let is_raw = path.extension().is_some_and(|extension| extension == "raw");
    ensure!(
        !is_raw || length >= disk.size,
        "{} has {length} bytes, but the disk {} has {}. Copy it again",
        path.display(),
        disk.slot,
        disk.size
    );
    Ok((length, file))
}
