//! What bytes are, whatever is claimed of them, and whether a host may open them.
//!
//! Some formats can name other files: a backing file, an extent, a parent. A host that opens such an image would read its
//! own files into a guest. So those are refused here, where no host has seen them yet. Knows nothing of requests.

mod qcow2;
pub mod vhd;
pub mod vhdx;
pub mod vmdk;

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_service::chunks::Reader;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result, words};

/// Bytes from the beginning that tell the format.
pub const HEAD: usize = 64 << 10;
/// Bytes at the end: the footers of VMDK and VHD.
const TAIL: u64 = 1536;
/// Where ISO 9660 begins.
const ISO: usize = 32 << 10;
const VMDK_ADVICE: &str = "Check that the copy is complete. If your disk has several files or snapshots, merge them with \
    `qemu-img convert -O qcow2 DISK.vmdk disk.qcow2`, and upload the result with --disk-format qcow2";

words! {
    /// A format that is known by its bytes.
    pub enum Format {
        /// None of the others.
        Raw = "raw",
        /// QEMU's.
        Qcow2 = "qcow2",
        /// QEMU's second one, which is not taken.
        Qed = "qed",
        /// VMware's.
        Vmdk = "vmdk",
        /// Virtual PC's.
        Vhd = "vhd",
        /// Hyper-V's.
        Vhdx = "vhdx",
        /// VirtualBox's.
        Vdi = "vdi",
        /// A file system of optical discs.
        Iso = "iso",
        /// Virtuozzo's.
        Ploop = "ploop",
    }
}

/// Why an image is not taken.
pub type Refusal = String;

impl Format {
    /// What begins so.
    pub fn of(head: &[u8]) -> Format {
        let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|bytes| bytes.starts_with(magic));
        let magics: [(usize, &[u8], Format); 12] = [
            (0, b"QFI\xfb", Format::Qcow2),
            (0, b"QED\0", Format::Qed),
            (0, b"KDMV", Format::Vmdk),
            (0, b"COWD", Format::Vmdk),
            (0, b"# Disk DescriptorFile", Format::Vmdk),
            (0, b"conectix", Format::Vhd),
            (0, b"vhdxfile", Format::Vhdx),
            (0x40, b"\x7f\x10\xda\xbe", Format::Vdi),
            (0, b"WithoutFreeSpace", Format::Ploop),
            (0, b"WithouFreSpacExt", Format::Ploop),
            (ISO + 1, b"CD001", Format::Iso),
            (ISO + 1, b"NSR0", Format::Iso),
        ];
        let found = magics.into_iter().find(|(at, magic, _)| has(*at, magic));
        found.map_or(Format::Raw, |(_, _, format)| format)
    }

    /// Whether an image may claim this `disk_format`. Formats without a mark of their own (`ami`) are raw bytes, and so is
    /// a disc that is claimed to be a disk.
    pub fn may_be(self, claimed: &str) -> bool {
        match (self, Format::called(claimed)) {
            // The footer decides: see `inspect`.
            (Format::Raw, Some(Format::Vhd)) => true,
            (Format::Raw | Format::Iso, None | Some(Format::Raw)) => true,
            (_, claimed) => claimed == Some(self),
        }
    }
}

/// Refuses bytes that begin otherwise than is claimed.
pub fn check_head(head: &[u8], claimed: &str) -> Result<(), Refusal> {
    match Format::of(head) {
        found if found.may_be(claimed) => Ok(()),
        found => Err(format!(
            "Image disk_format {claimed} does not match stream data {}. {}",
            found.word(),
            mismatch_advice(found, claimed)
        )),
    }
}

fn mismatch_advice(found: Format, claimed: &str) -> String {
    match found {
        Format::Raw if claimed == "vmdk" => {
            "An ESXi -flat.vmdk file is a raw disk: upload it with --disk-format raw.".into()
        }
        Format::Raw => "If the file is a raw disk, upload it with --disk-format raw.".into(),
        Format::Qed => "Convert it with `qemu-img convert -O qcow2`.".into(),
        _ => format!("Upload it with --disk-format {}.", found.word()),
    }
}

/// Stored data that is read without the chunk cache, since an inspection reads each header once.
pub struct Uncached(pub Reader);

#[async_trait]
impl Device for Uncached {
    fn size(&self) -> u64 {
        self.0.size()
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.0.read(range).try_collect().await
    }
}

/// The size of the disk that an image holds; refused if a host must not open it.
pub async fn inspect(image: &dyn Device, claimed: &str) -> Result<u64> {
    let head = read(image, 0, HEAD as u64).await?;
    check_head(&head, claimed).map_err(Error::Unsupported)?;
    let tail = read(image, image.size().saturating_sub(TAIL), TAIL).await?;
    let checked = match Format::of(&head) {
        Format::Vhdx => {
            let table = read(image, vhdx::TABLE, vhdx::TABLE_SIZE).await?;
            match vhdx::region(&table, vhdx::METADATA) {
                Ok(at) => vhdx::check(&read(image, at, vhdx::METADATA_SIZE).await?),
                Err(refusal) => Err(refusal),
            }
        }
        Format::Raw if claimed == Format::Vhd.word() => {
            vhd::check(&[], &tail[tail.len().saturating_sub(512)..])
        }
        // A hybrid ISO has partitions after its file system, and they belong to the disk.
        Format::Iso if claimed != Format::Iso.word() => Ok(None),
        format => check(format, &head, &tail),
    };
    let refused = |refusal| Error::Unsupported(format!("Image failed safety checks: {refusal}."));
    Ok(checked.map_err(refused)?.unwrap_or(image.size()))
}

/// Up to `length` bytes: fewer where the file ends.
pub async fn read(image: &dyn Device, at: u64, length: u64) -> Result<Vec<u8>> {
    let end = at.saturating_add(length).min(image.size());
    Ok(if at < end { image.read(at..end).await?.concat() } else { Vec::new() })
}

/// The size of the disk. `None` if the file itself is the disk.
fn check(format: Format, head: &[u8], tail: &[u8]) -> Result<Option<u64>, Refusal> {
    match format {
        Format::Raw => Ok(None),
        Format::Ploop => ploop(head).map(Some),
        Format::Qcow2 => qcow2::check(head).map(Some),
        Format::Vmdk => {
            vmdk::check(head, tail).map(Some).map_err(|refusal| format!("{refusal}. {VMDK_ADVICE}"))
        }
        Format::Vhd => vhd::check(head, head),
        Format::Vdi => vdi(head).map(Some),
        Format::Iso => Ok(iso(head)),
        Format::Qed | Format::Vhdx => Err(format!("the {} format is not supported", format.word())),
    }
}

fn vdi(head: &[u8]) -> Result<u64, Refusal> {
    if !matches!(little(head, 0x4c, 4)?, 1 | 2) {
        return Err("the image depends on a parent image".into());
    }
    let (size, block, blocks) = (little(head, 0x170, 8)?, little(head, 0x178, 4)?, little(head, 0x180, 4)?);
    // QEMU knows no others.
    if block != 1 << 20 || size > block * blocks {
        return Err(format!("invalid VDI layout: {blocks} blocks of {block} bytes for a {size}-byte disk"));
    }
    Ok(size)
}

fn ploop(head: &[u8]) -> Result<u64, Refusal> {
    // The older signature has a sector count of 32 bits.
    let width = if head.starts_with(b"WithoutFreeSpace") { 4 } else { 8 };
    little(head, 36, width)?.checked_mul(512).ok_or_else(|| "the disk is too large".into())
}

fn iso(head: &[u8]) -> Option<u64> {
    let is_primary = head.get(ISO) == Some(&1);
    let (blocks, size) = (little(head, ISO + 80, 4).ok()?, little(head, ISO + 128, 2).ok()?);
    is_primary.then(|| blocks * size)
}

/// Some bytes of a header.
pub fn part(bytes: &[u8], at: usize, length: usize) -> Result<&[u8], Refusal> {
    bytes.get(at..at.saturating_add(length)).ok_or_else(|| "the image header is truncated".into())
}

/// A number of at most 8 bytes, the least first.
pub fn little(bytes: &[u8], at: usize, length: usize) -> Result<u64, Refusal> {
    Ok(part(bytes, at, length)?.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

/// A number of at most 8 bytes, the greatest first.
pub fn big(bytes: &[u8], at: usize, length: usize) -> Result<u64, Refusal> {
    Ok(part(bytes, at, length)?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut head = vec![0; HEAD];
        head[at..at + bytes.len()].copy_from_slice(bytes);
        head
    }

    #[test]
    fn bytes_have_to_be_what_is_claimed() {
        let (qcow2, iso) = (with(0, b"QFI\xfb\0\0\0\x03"), with(ISO, b"\x01CD001"));
        for (head, claimed, fits) in [
            (&qcow2, "qcow2", true),
            (&qcow2, "raw", false),
            (&qcow2, "ami", false),
            (&qcow2, "vmdk", false),
            (&iso, "iso", true),
            (&iso, "raw", true),
            (&iso, "qcow2", false),
            (&vec![7; 100], "raw", true),
            (&vec![7; 100], "aki", true),
            (&vec![7; 100], "qcow2", false),
            (&Vec::new(), "raw", true),
        ] {
            assert_eq!(check_head(head, claimed).is_ok(), fits, "{claimed}: {:?}", Format::of(head));
        }
    }

    #[test]
    fn sizes_are_read_and_what_rests_on_others_is_refused() {
        let mut disk = with(0x40, b"\x7f\x10\xda\xbe");
        disk[0x170..0x178].copy_from_slice(&(5_u64 << 30).to_le_bytes());
        (disk[0x4c], disk[0x17a], disk[0x181]) = (1, 16, 20);
        assert_eq!(check(Format::of(&disk), &disk, &[]), Ok(Some(5 << 30)));
        for (at, value) in [(0x17a, 0), (0x17a, 32), (0x17b, 255), (0x181, 19), (0x177, 16)] {
            let mut absurd = disk.clone();
            absurd[at] = value;
            assert!(check(Format::Vdi, &absurd, &[]).is_err(), "{value} at {at:#x}");
        }
        disk[0x4c] = 4;
        assert!(check(Format::of(&disk), &disk, &[]).is_err());
        assert!(check(Format::Vdi, &disk[..0x100], &[]).is_err());
        let mut disc = with(ISO, b"\x01CD001");
        disc[ISO + 80..ISO + 84].copy_from_slice(&300_u32.to_le_bytes());
        disc[ISO + 128..ISO + 130].copy_from_slice(&2048_u16.to_le_bytes());
        assert_eq!(check(Format::of(&disc), &disc, &[]), Ok(Some(300 * 2048)));
    }
}
