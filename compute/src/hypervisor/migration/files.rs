//! Sends and receives a guest's files, without their holes.
//!
//! The receiver asks for files by kind and chooses their names itself. A file begins with a message that holds its
//! length, or `null` if it does not exist. Extents follow in ascending order, and then a checksum.
//!
//! | Bytes | Content |
//! | --- | --- |
//! | 8 | The extent's offset, big-endian |
//! | 4 | Its length, big-endian, at most 1 MiB. 0 ends the extents |
//! | length | Its data |
//! | 32 | After the last extent: BLAKE3 of all of the above |

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kodiak_service::{Error, Result};
use rustix::fs::{FsWord, SeekFrom, fstatfs, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::super::blocking;
use super::super::disks::{self, Files};
use super::super::domain::device_index;
use super::super::error::{fault, from_io, remove};
use super::wire::{Peer, malformed};

const EXTENT_BYTES: u64 = 1 << 20;
const HEADER_BYTES: usize = 12;
/// Blocks of zeros of this size stay holes on the receiver.
const BLOCK_BYTES: usize = 64 << 10;
/// The kernel's number for every FUSE file system.
const FUSE: FsWord = 0x6573_5546;
/// The most that a config drive, the UEFI variables or the tables of a small qcow2 file take.
pub const SMALL_FILE_BYTES: u64 = 64 << 20;

/// A file of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Root,
    /// An ephemeral disk, by its device name.
    Blank(String),
    Rescue,
    ConfigDrive,
    Nvram,
}

impl Part {
    pub fn path(&self, files: &Files, generation: i64) -> Result<PathBuf> {
        Ok(match self {
            Part::Root => files.disk(generation, disks::ROOT),
            Part::Blank(device) => {
                device_index(device)?;
                files.disk(generation, &format!("{device}.raw"))
            }
            Part::Rescue => files.rescue(),
            Part::ConfigDrive => files.config_drive(),
            Part::Nvram => files.nvram(),
        })
    }
}

/// Removes every file that a migration brings. It blocks.
pub fn remove_all(files: &Files) -> Result<()> {
    let log = files.console_log();
    [files.disks(), files.rescue(), files.config_drive(), files.nvram(), log.with_extension("log.0"), log]
        .iter()
        .try_for_each(|path| remove(path))
}

fn header(offset: u64, length: u64) -> Vec<u8> {
    [&offset.to_be_bytes()[..], &(length as u32).to_be_bytes()].concat()
}

/// GlusterFS reports holes late, or with sharding not at all, and any FUSE file system may be GlusterFS.
fn reports_holes(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.f_type != FUSE && matches!(seek(file, SeekFrom::Data(0)), Ok(_) | Err(Errno::NXIO)))
}

/// The header and data of the first extent at or after `from`, and where it ends. An extent of zeros has no bytes.
fn next_extent(file: &File, from: u64, size: u64, has_holes: bool) -> io::Result<Option<(Vec<u8>, u64)>> {
    let (start, hole) = match has_holes.then(|| seek(file, SeekFrom::Data(from))) {
        None => (from, size),
        Some(Err(Errno::NXIO)) => return Ok(None),
        Some(start) => (start?, seek(file, SeekFrom::Hole(start?))?),
    };
    let end = hole.min(start + EXTENT_BYTES).min(size);
    if end <= start {
        return Ok(None);
    }
    let mut extent = vec![0; HEADER_BYTES + (end - start) as usize];
    extent[..HEADER_BYTES].copy_from_slice(&header(start, end - start));
    file.read_exact_at(&mut extent[HEADER_BYTES..], start)?;
    if extent[HEADER_BYTES..].chunks(BLOCK_BYTES).all(is_zeros) {
        extent.clear();
    }
    Ok(Some((extent, end)))
}

fn is_zeros(block: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    block == &ZEROS[..block.len()]
}

pub async fn send(peer: &mut Peer, path: &Path) -> Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return peer.send(&None::<u64>).await,
        opened => Arc::new(opened.map_err(from_io("open", path))?),
    };
    let size = file.metadata().map_err(from_io("read", path))?.len();
    let has_holes = reports_holes(&file).map_err(from_io("read", path))?;
    peer.send(&Some(size)).await?;
    peer.between_files = false;
    let (mut checksum, mut position) = (blake3::Hasher::new(), 0);
    loop {
        let (file, path) = (file.clone(), path.to_owned());
        let next =
            blocking(move || next_extent(&file, position, size, has_holes).map_err(from_io("read", &path)));
        let Some((extent, end)) = next.await? else { break };
        checksum.update(&extent);
        peer.write(&extent).await?;
        position = end;
    }
    let last = header(size, 0);
    checksum.update(&last);
    peer.write(&[&last[..], checksum.finalize().as_bytes()].concat()).await?;
    peer.between_files = true;
    Ok(())
}

/// Writes a file of at most `limit` bytes to `path`, without syncing it. Returns false if the sender has none.
pub async fn receive(peer: &mut Peer, path: &Path, limit: u64) -> Result<bool> {
    let Some(size) = peer.receive::<Option<u64>>().await? else { return Ok(false) };
    if size > limit {
        let name = path.file_name().unwrap_or_default().display();
        return Err(fault(format!(
            "The other host's {name} has {size} bytes, and at most {limit} fit this server. Disks cannot shrink."
        )));
    }
    let file = File::create(path).and_then(|file| file.set_len(size).map(|()| file));
    let file = Arc::new(file.map_err(from_io("create", path))?);
    let (mut checksum, mut position) = (blake3::Hasher::new(), 0);
    loop {
        let header = peer.read(HEADER_BYTES).await?;
        checksum.update(&header);
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let (offset, length) = (number(&header[..8]), number(&header[8..]));
        if length == 0 {
            break;
        }
        if length > EXTENT_BYTES || offset < position || offset.saturating_add(length) > size {
            return Err(malformed(format!("{length} bytes at offset {offset} of a file of {size} bytes")));
        }
        let data = peer.read(length as usize).await?;
        checksum.update(&data);
        let (file, path) = (file.clone(), path.to_owned());
        blocking(move || write_sparsely(&file, offset, &data).map_err(from_io("write", &path))).await?;
        position = offset + length;
    }
    if peer.read(blake3::OUT_LEN).await? != checksum.finalize().as_bytes() {
        return Err(Error::Unavailable("A file from the other host failed its checksum.".into()));
    }
    Ok(true)
}

fn write_sparsely(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    for (index, block) in data.chunks(BLOCK_BYTES).enumerate() {
        if !is_zeros(block) {
            file.write_all_at(block, offset + (index * BLOCK_BYTES) as u64)?;
        }
    }
    Ok(())
}

/// Syncs those of the files and folders that exist. It blocks.
pub fn sync(paths: &[PathBuf]) -> Result<()> {
    for path in paths {
        if disks::exists(path)? {
            File::open(path).and_then(|file| file.sync_all()).map_err(from_io("sync", path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn encoded(path: &Path) -> Vec<u8> {
        let (near, mut far) = tokio::io::duplex(8 << 20);
        send(&mut Peer::new(Box::new(near)), path).await.unwrap();
        let mut bytes = Vec::new();
        far.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    async fn decode(bytes: &[u8], path: &Path, limit: u64) -> Result<bool> {
        let (near, mut far) = tokio::io::duplex(8 << 20);
        far.write_all(bytes).await.unwrap();
        drop(far);
        receive(&mut Peer::new(Box::new(near)), path, limit).await
    }

    #[tokio::test]
    async fn holes_are_neither_sent_nor_filled() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        assert!(!decode(&encoded(&from).await, &to, 0).await.unwrap() && !to.exists());
        let file = File::create(&from).unwrap();
        file.set_len(32 << 20).unwrap();
        file.write_all_at(&vec![7; (1 << 20) + 5], 4097).unwrap();
        file.write_all_at(&vec![0; 2 << 20], 8 << 20).unwrap();
        file.write_all_at(b"late", 20 << 20).unwrap();
        let bytes = encoded(&from).await;
        assert!(bytes.len() < 4 << 20);
        assert!(decode(&bytes, &to, 32 << 20).await.unwrap());
        assert!(std::fs::read(&from).unwrap() == std::fs::read(&to).unwrap());
        assert!(to.metadata().unwrap().blocks() * 512 < 2 << 20);
    }

    #[test]
    fn without_reported_holes_all_data_is_sent_and_no_zeros() {
        let (file, size) = (tempfile::tempfile().unwrap(), (8 << 20) + 5);
        file.write_all_at(b"a", (2 << 20) - 1).unwrap();
        file.write_all_at(b"z", size - 1).unwrap();
        let (mut sent, mut position) = (Vec::new(), 0);
        while let Some((extent, end)) = next_extent(&file, position, size, false).unwrap() {
            sent.extend(extent.last().map(|last| (position, end, *last)));
            position = end;
        }
        assert_eq!(sent, [(1 << 20, 2 << 20, b'a'), (8 << 20, size, b'z')]);
    }

    #[tokio::test]
    async fn a_file_that_is_too_long_cut_or_changed_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        std::fs::write(&from, "content").unwrap();
        let bytes = encoded(&from).await;
        assert_eq!(&bytes[..31], b"\0\0\0\x08{\"Ok\":7}\0\0\0\0\0\0\0\0\0\0\0\x07content");
        assert!(decode(&bytes, &to, 6).await.is_err());
        for at in 0..bytes.len() {
            assert!(decode(&bytes[..at], &to, 7).await.is_err(), "cut at {at}");
            let mut changed = bytes.clone();
            changed[at] ^= 0x40;
            assert!(decode(&changed, &to, 7).await.is_err(), "changed at {at}");
        }
    }

    #[test]
    fn a_device_name_cannot_name_another_file() {
        assert!(Part::Blank("vdb/../../../x".into()).path(&Files("/guest".into()), 1).is_err());
    }
}
