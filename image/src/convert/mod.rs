//! Makes a raw image of a disk in another format, on the way in: then no host has to. What is read was checked by `inspect`
//! before.

mod formats;
mod qcow2;

use bytes::Bytes;
use flate2::{Decompress, FlushDecompress, Status};
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use tokio::sync::mpsc;
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};

use crate::inspect::{self, Format, Refusal, vhdx};

/// What can be converted.
pub const FORMATS: [Format; 5] = [Format::Qcow2, Format::Vmdk, Format::Vdi, Format::Vhd, Format::Vhdx];
/// Bytes from the beginning in which all headers are.
const HEAD: u64 = 256 << 10;
const SECTOR: u64 = 512;
/// Pieces on their way to whoever stores them, …
const AHEAD: usize = 16;
/// … and bytes of the largest.
const PIECE: u64 = 1 << 20;
/// Memory that a compressed cluster may ask for, as a power of two: none has more than 2 MiB.
const WINDOW: u32 = 23;
/// Bytes of the largest table that lists other tables. QEMU has the same limit for qcow2.
const LARGEST_DIRECTORY: u64 = 32 << 20;
/// Bytes of an allocation table that are in memory at once. A VHD header can declare a table of gigabytes.
const TABLE_PART: u64 = 2 << 20;
/// Subclusters of a qcow2 cluster.
const SUBCLUSTERS: u64 = 32;

/// How a disk lies in a file: in clusters, whose places are in tables.
pub struct Disk {
    /// Bytes.
    pub size: u64,
    /// Bytes of a cluster.
    cluster: u64,
    /// Where the tables are, in the order of what they are about; 0: that is zeros.
    tables: Vec<u64>,
    /// Entries of a table, …
    entries: u64,
    /// … bytes of each, …
    width: usize,
    /// … and what they say.
    says: Says,
}

type Says = Box<dyn Fn(&[u8]) -> Cluster + Send + Sync>;

/// Where the bytes of a cluster are.
#[derive(Debug, PartialEq, Eq)]
enum Cluster {
    /// Nowhere.
    Zero,
    /// At this place of the file.
    At(u64),
    /// As `At`, but only the subclusters whose bit is set. The others are zeros.
    Partial { at: u64, present: u32 },
    /// There, compressed, in at most so many bytes.
    Packed { at: u64, length: u64, packing: Packing },
}

impl Cluster {
    fn start(&self) -> Option<u64> {
        match self {
            Cluster::Zero => None,
            Cluster::At(at) | Cluster::Partial { at, .. } | Cluster::Packed { at, .. } => Some(*at),
        }
    }
}

/// How a cluster is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Packing {
    Deflate,
    /// The same, with a header.
    Zlib,
    Zstd,
}

impl Disk {
    /// The disk in an image of one of the [`FORMATS`].
    pub async fn open(image: &dyn Device, format: Format) -> Result<Disk> {
        let head = read(image, 0, HEAD).await?;
        let disk = match format {
            Format::Qcow2 => {
                let header = qcow2::Header::parse(&head)?;
                Ok(header.disk(&read(image, header.l1_offset, header.l1_entries * 8).await?))
            }
            Format::Vmdk => {
                let header = if formats::has_footer(&head) { end(image, 2 * SECTOR).await? } else { head };
                let (at, length) = formats::directory(&header).map_err(broken)?;
                formats::vmdk(&header, &read(image, at, length).await?)
            }
            Format::Vdi => formats::vdi(&head),
            Format::Vhd if head.starts_with(b"conectix") => formats::vhd(&head, &head),
            Format::Vhd => formats::vhd(&head, &end(image, SECTOR).await?),
            Format::Vhdx => {
                let at = formats::region(&head, vhdx::METADATA).map_err(broken)?;
                formats::vhdx(&head, &read(image, at, vhdx::METADATA_SIZE).await?)
            }
            _ => Err("the source format is not supported".into()),
        };
        disk.map_err(broken)
    }

    /// Refuses a table that is cut off. Returns the cluster that lies last in the file, and its bytes of the disk.
    async fn last_cluster(&self, image: &dyn Device) -> Result<(Cluster, u64)> {
        let mut last = (Cluster::Zero, 0);
        let mut left = self.size;
        for table in self.tables.iter().copied() {
            let mut covered = left.min(self.entries.saturating_mul(self.cluster));
            left -= covered;
            let entries = covered.div_ceil(self.cluster.max(1));
            let length = if table == 0 { 0 } else { entries * self.width as u64 };

            for start in (0..length).step_by(TABLE_PART as usize) {
                let part =
                    read_exact(image, table.saturating_add(start), TABLE_PART.min(length - start)).await?;
                for cluster in part.chunks_exact(self.width).map(&self.says) {
                    let size = covered.min(self.cluster);
                    covered -= size;
                    if cluster.start() > last.0.start() {
                        last = (cluster, size);
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        Ok(last)
    }

    async fn check_end(&self, image: &dyn Device, format: Format) -> Result<()> {
        let (cluster, size) = self.last_cluster(image).await?;
        let has = |at: u64, length: u64| at.saturating_add(length) <= image.size();
        let is_complete = match cluster {
            Cluster::Zero => true,
            // A valid qcow2 file may end inside its last cluster, whose rest reads as zeros.
            Cluster::At(at) if format == Format::Qcow2 => has(at, 1),
            Cluster::At(at) => has(at, size),
            Cluster::Partial { at, present } => {
                let subcluster = self.cluster / SUBCLUSTERS;
                let last = (0..size.div_ceil(subcluster)).rfind(|number| present >> number & 1 == 1);
                has(at + last.unwrap_or(0) * subcluster, 1)
            }
            // The length is only an upper bound, so the decoder has to decide.
            Cluster::Packed { at, length, packing } => {
                has(at, length) || unpack(&inspect::read(image, at, length).await?, size, packing).is_ok()
            }
        };
        if is_complete { Ok(()) } else { Err(truncated()) }
    }

    /// Its bytes, in their order.
    pub fn read(self, image: impl Device) -> mpsc::Receiver<Result<Bytes>> {
        let (pieces, coming) = mpsc::channel(AHEAD);
        tokio::spawn(async move { self.write(&image, pieces).await });
        coming
    }

    /// Sends the disk's bytes in order. An error is the last item.
    pub async fn write(&self, image: &dyn Device, pieces: mpsc::Sender<Result<Bytes>>) {
        let zeros = Bytes::from(vec![0; usize::try_from(PIECE).unwrap_or_default()]);
        let output = Output { image, pieces, zeros };
        if let Err(error) = output.write(self).await {
            // Whoever has gone away does not want to know.
            let _ = output.pieces.send(Err(error)).await;
        }
    }
}

/// Refuses a file that lacks a part of a table or a cluster. It reads only the tables and the last cluster.
pub async fn check_complete(image: &dyn Device, format: Format) -> Result<()> {
    if format != Format::Qcow2 {
        return Disk::open(image, format).await?.check_end(image, format).await;
    }

    let head = read_exact(image, 0, image.size().clamp(qcow2::MIN_HEADER, SECTOR)).await?;
    // Glance accepts a header without a valid layout.
    let Ok(header) = qcow2::Header::parse_layout(&head) else { return Ok(()) };
    let l1_table = read_exact(image, header.l1_offset, header.l1_entries * 8).await?;
    header.disk(&l1_table).check_end(image, format).await
}

async fn read_exact(image: &dyn Device, at: u64, length: u64) -> Result<Vec<u8>> {
    let bytes = inspect::read(image, at, length).await?;
    if bytes.len() as u64 == length { Ok(bytes) } else { Err(truncated()) }
}

fn truncated() -> Error {
    Error::Unsupported("The disk file is truncated. Copy it again.".into())
}

/// A disk's bytes on their way to whoever stores them.
struct Output<'a> {
    image: &'a dyn Device,
    pieces: mpsc::Sender<Result<Bytes>>,
    /// The same ones again and again.
    zeros: Bytes,
}

impl Output<'_> {
    async fn write(&self, disk: &Disk) -> Result<()> {
        let mut left = disk.size;
        for at in &disk.tables {
            if left == 0 {
                break;
            }
            let length = left.min(disk.entries.saturating_mul(disk.cluster));
            match *at {
                0 => self.zero(length).await?,
                at => self.table(disk, at, length).await?,
            }
            left -= length;
        }
        if left == 0 { Ok(()) } else { Err(broken("the allocation tables do not cover the whole disk")) }
    }

    /// The first `left` bytes of what the table at `at` describes.
    async fn table(&self, disk: &Disk, mut at: u64, mut left: u64) -> Result<()> {
        while left > 0 {
            let bytes = left.div_ceil(disk.cluster).saturating_mul(disk.width as u64).min(TABLE_PART);
            for entry in read(self.image, at, bytes).await?.chunks_exact(disk.width) {
                let length = left.min(disk.cluster);
                match (disk.says)(entry) {
                    Cluster::Zero => self.zero(length).await?,
                    Cluster::At(at) => self.copy(at, length).await?,
                    Cluster::Partial { at, present } => {
                        self.subclusters(at, present, disk.cluster / SUBCLUSTERS, length).await?;
                    }
                    Cluster::Packed { at, length: most, packing } => {
                        let packed = inspect::read(self.image, at, most).await?;
                        self.send(unpack(&packed, length, packing)?.into()).await?;
                    }
                }
                left -= length;
            }
            at += bytes;
        }
        Ok(())
    }

    /// The first `length` bytes of a cluster whose subclusters have `size` bytes each.
    async fn subclusters(&self, at: u64, present: u32, size: u64, length: u64) -> Result<()> {
        for number in 0..length.div_ceil(size) {
            let start = number * size;
            let length = size.min(length - start);
            match present >> number & 1 {
                0 => self.zero(length).await?,
                _ => self.copy(at + start, length).await?,
            }
        }
        Ok(())
    }

    async fn send(&self, bytes: Bytes) -> Result<()> {
        self.pieces.send(Ok(bytes)).await.map_err(|_| broken("the conversion was cancelled"))
    }

    async fn zero(&self, mut length: u64) -> Result<()> {
        while length > 0 {
            let some = length.min(PIECE);
            self.send(self.zeros.slice(..usize::try_from(some).map_err(Error::internal)?)).await?;
            length -= some;
        }
        Ok(())
    }

    async fn copy(&self, mut at: u64, length: u64) -> Result<()> {
        let there = self.image.size().saturating_sub(at).min(length);
        if there == 0 {
            return Err(broken("an offset points past the end of the file"));
        }
        let end = at + there;
        while at < end {
            let next = end.min(at + PIECE);
            for bytes in self.image.read(at..next).await? {
                self.send(bytes).await?;
            }
            at = next;
        }
        // The last cluster of a file may be cut off where only zeros follow.
        self.zero(length - there).await
    }
}

fn broken(why: impl Into<Refusal>) -> Error {
    Error::Unsupported(format!("Cannot convert the image to raw: {}.", why.into()))
}

/// The sector that begins so many bytes before the end.
async fn end(image: &dyn Device, before: u64) -> Result<Vec<u8>> {
    read(image, image.size().saturating_sub(before), SECTOR).await
}

/// So many bytes; zeros where the file has ended.
async fn read(image: &dyn Device, at: u64, length: u64) -> Result<Vec<u8>> {
    let mut bytes = inspect::read(image, at, length).await?;
    if bytes.is_empty() && length > 0 {
        return Err(broken("an offset points past the end of the file"));
    }
    bytes.resize(usize::try_from(length).map_err(Error::internal)?, 0);
    Ok(bytes)
}

/// So many bytes of a compressed cluster: some formats pack no more than the disk has, others a whole one at its end too.
fn unpack(packed: &[u8], size: u64, packing: Packing) -> Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(size).map_err(Error::internal)?];
    if packing == Packing::Zstd {
        return unpack_zstd(packed, bytes);
    }
    let mut decoder = Decompress::new(packing == Packing::Zlib);
    let status = decoder.decompress(packed, &mut bytes, FlushDecompress::Finish);
    match status {
        Ok(Status::StreamEnd | Status::Ok | Status::BufError) if decoder.total_out() == size => Ok(bytes),
        _ => Err(broken("a compressed cluster is corrupt")),
    }
}

fn unpack_zstd(packed: &[u8], mut bytes: Vec<u8>) -> Result<Vec<u8>> {
    let mut decoder = Decoder::new().map_err(Error::internal)?;
    decoder.set_parameter(DParameter::WindowLogMax(WINDOW)).map_err(Error::internal)?;
    let size = bytes.len();
    let mut output = OutBuffer::around(bytes.as_mut_slice());
    let mut input = InBuffer::around(packed);
    while output.pos() < size {
        let before = (input.pos(), output.pos());
        decoder.run(&mut input, &mut output).map_err(|_| broken("a compressed cluster is corrupt"))?;
        if before == (input.pos(), output.pos()) {
            return Err(broken("a compressed cluster is truncated"));
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use flate2::Compression;
    use flate2::write::{DeflateEncoder, ZlibEncoder};
    use kodiak_service::chunks::{ChunkSettings, Chunks};
    use kodiak_service::testing::{MemoryObjects, on_each_database};

    use super::*;

    /// Clusters of 512 bytes: the header, both tables, one as it is, and one that is compressed.
    fn image() -> Vec<u8> {
        let mut bytes = vec![0; 512 * 4];
        bytes[..8].copy_from_slice(b"QFI\xfb\0\0\0\x02");
        (bytes[23], bytes[39], bytes[46]) = (9, 1, 2);
        bytes[24..32].copy_from_slice(&1700_u64.to_be_bytes());
        bytes[512..520].copy_from_slice(&1024_u64.to_be_bytes());
        bytes[1536..].fill(7);
        let mut packed = DeflateEncoder::new(Vec::new(), Compression::best());
        packed.write_all(&[9; 512]).unwrap();
        for (entry, says) in [1536, 0, 1 << 62 | 2048].into_iter().enumerate() {
            bytes[1024 + entry * 8..][..8].copy_from_slice(&u64::to_be_bytes(says));
        }
        bytes.extend(packed.finish().unwrap());
        bytes
    }

    async fn converted(chunks: &Chunks, image: Vec<u8>, format: Format) -> Result<Vec<u8>> {
        let mut writer = chunks.write().await?;
        writer.push(image.into()).await?;
        let written = writer.finish().await?;
        let image = chunks.peek(&written).random().await?;
        let mut pieces = Disk::open(&image, format).await?.read(image);
        let mut whole = Vec::new();
        while let Some(piece) = pieces.recv().await {
            whole.extend(piece?);
        }
        Ok(whole)
    }

    #[tokio::test]
    async fn a_disk_is_what_its_clusters_say() {
        on_each_database(async |db| {
            let objects = Arc::new(MemoryObjects::default());
            let chunks = Chunks::open(ChunkSettings::default(), db, objects).await.unwrap();
            let whole = converted(&chunks, image(), Format::Qcow2).await.unwrap();
            assert!(whole == [vec![7; 512], vec![0; 512], vec![9; 512], vec![0; 164]].concat());
            for (at, value) in [(1030, 0x70), (2050, 0xff), (39, 0)] {
                let mut bad = image();
                bad[at] = value;
                let refused = converted(&chunks, bad, Format::Qcow2).await;
                assert!(matches!(refused, Err(Error::Unsupported(_))), "{at}");
            }
            // What is fixed is there as it is, before the footer.
            let mut fixed = [vec![5; 3 << 20], b"conectix".to_vec(), vec![0; 504]].concat();
            fixed[(3 << 20) + 48..][..8].copy_from_slice(&(3_u64 << 20).to_be_bytes());
            fixed[(3 << 20) + 63] = 2;
            assert!(converted(&chunks, fixed, Format::Vhd).await.unwrap() == vec![5; 3 << 20]);
        })
        .await;
    }

    #[test]
    fn clusters_are_unpacked_whole_and_in_little_memory() {
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::fast());
        zlib.write_all(&[0; 65_536]).unwrap();
        let zstd = zstd::bulk::compress(&[0; 65_536], 1).unwrap();
        for (mut packed, packing) in [(zlib.finish().unwrap(), Packing::Zlib), (zstd, Packing::Zstd)] {
            packed.extend([1; 100]);
            assert!(unpack(&packed, 65_536, packing).unwrap() == [0; 65_536]);
            assert!(unpack(&packed, 1000, packing).unwrap() == [0; 1000]);
            assert!(unpack(&packed[..8], 65_536, packing).is_err());
        }
        // The same byte 512 times, and what it says it needs for that: a KiB, or 128 MiB.
        let frame = |window| [0x28, 0xb5, 0x2f, 0xfd, 0, window, 3, 16, 0, 7];
        assert_eq!(unpack(&frame(0), 512, Packing::Zstd).unwrap(), [7; 512]);
        assert!(unpack(&frame(17 << 3), 512, Packing::Zstd).is_err());
    }
}
