//! Imports an OVA, which is a tar archive with an OVF descriptor and disks, as a server.
//!
//! 1. [`Ova::open`] reads the descriptor. [`ProxmoxGuest`] takes the place of one.
//! 2. [`Cloud::plan_import`](crate::Cloud::plan_import) chooses the hardware and lists what changes.
//! 3. [`Cloud::import_ova`](crate::Cloud::import_ova) uploads the disks as images and creates the server.
//! 4. [`Cloud::finish_import`](crate::Cloud::finish_import) waits for the server and deletes the images.
//!
//! The archive is untrusted. It is read once, as a stream, and nothing is written to a file. Its names are only
//! compared with each other. The image service inspects each disk, and refuses one that refers to another file.

mod archive;
mod descriptor;
mod import;
mod limits;
mod manifest;
mod nics;
mod plan;
mod proxmox;
mod xml;

use std::fmt::Display;

use bytes::Bytes;
use futures_util::stream::BoxStream;

pub use import::{Imported, Upload};
pub use plan::{DISK_BUSES, NIC_MODELS, Options, Plan};
pub use proxmox::{ProxmoxDisk, ProxmoxGuest};

use crate::{Error, Result};
use archive::{Archive, Entry};
use descriptor::Machine;
use manifest::Manifest;

/// The descriptor must end within this many bytes of the archive. The dashboard's preview sends no more.
pub const HEAD: u64 = 4 << 20;

/// The content of a file.
pub type Data = BoxStream<'static, Result<Bytes>>;

/// An archive that has been read up to the end of its descriptor.
pub struct Ova {
    archive: Archive,
    machine: Machine,
    manifest: Manifest,
    /// The disk files that the archive has had so far.
    found: Vec<String>,
}

impl Ova {
    /// Reads at most the first 4 MiB.
    pub async fn open(data: Data) -> Result<Ova> {
        let mut archive = Archive::new(data);
        let mut manifest = Manifest::default();
        let mut skipped = Vec::new();
        while let Some(entry) = archive.next_file().await? {
            if archive.position().saturating_add(entry.size) > HEAD {
                break;
            }
            if entry.has_extension(".ovf") {
                let machine = Machine::parse(&xml::parse(&archive.read_all(HEAD).await?)?)?;
                if machine.disks.iter().flat_map(|disk| &disk.file).any(|file| skipped.contains(file)) {
                    break;
                }
                return Ok(Ova { archive, machine, manifest, found: Vec::new() });
            }
            if entry.has_extension(".mf") {
                manifest.read(&mut archive).await?;
            }
            skipped.push(entry.name);
        }
        Err(invalid("it does not start with an .ovf file of less than 4 MiB. Pack that before the disks"))
    }

    /// Reads the rest, and checks that it has every disk in full and matches its manifest.
    pub async fn verify(mut self) -> Result<()> {
        while let Some((_, entry)) = self.next_disk().await? {
            let mut hashers = self.manifest.hashers();
            while let Some(piece) = self.archive.read().await? {
                hashers.iter_mut().for_each(|hasher| hasher.update(&piece));
            }
            self.manifest.record(&entry.name, hashers)?;
        }
        Ok(())
    }

    /// Skips to the next disk file, and returns it with the disk's index. At the end, a missing disk is an error.
    async fn next_disk(&mut self) -> Result<Option<(usize, Entry)>> {
        while let Some(entry) = self.archive.next_file().await? {
            let index = self.machine.disks.iter().position(|disk| disk.file.as_ref() == Some(&entry.name));
            let Some(index) = index else {
                if entry.has_extension(".mf") {
                    self.manifest.read(&mut self.archive).await?;
                }
                continue;
            };
            if self.found.contains(&entry.name) || entry.size == 0 {
                return Err(invalid(format!("{:?} is empty or occurs twice", entry.name)));
            }
            self.found.push(entry.name.clone());
            return Ok(Some((index, entry)));
        }
        match self.machine.disks.iter().flat_map(|disk| &disk.file).find(|file| !self.found.contains(*file)) {
            Some(file) => Err(invalid(format!("the disk {file:?} is not in the archive"))),
            None => Ok(None),
        }
    }

    /// Discards the rest. A browser shows no response until it has sent its whole file.
    pub async fn discard(self) {
        self.archive.discard().await;
    }
}

fn invalid(reason: impl Display) -> Error {
    Error::invalid(format!("Cannot import the machine: {reason}."))
}

/// Makes text from the archive short and safe to print on a terminal.
fn printable(text: &str) -> String {
    text.trim().chars().take(255).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// Normalizes a file's name, and refuses one that points outside the archive.
fn file_name(path: &str) -> Result<String> {
    let name = printable(path.trim_start_matches("./"));
    let is_absolute = name.starts_with(['/', '\\']) || name.contains(":/") || name.contains(":\\");
    if is_absolute || name.split(['/', '\\']).any(|part| part == "..") {
        return Err(invalid(format!("the path {name:?} points outside the archive")));
    }
    Ok(name)
}
