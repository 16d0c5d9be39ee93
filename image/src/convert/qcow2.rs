//! Where the clusters of a qcow2 are: `docs/interop/qcow2.txt` of QEMU. Pure.

use kodiak_service::Result;

use super::{Cluster, Disk, LARGEST_DIRECTORY, Packing, broken};

/// Bytes of the shortest header, which is that of version 2.
pub const MIN_HEADER: u64 = 72;
/// Where offsets are in entries of tables.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const PACKED: u64 = 1 << 62;
const ZERO: u64 = 1;
const EXTENDED: u64 = 1 << 4;
/// Subclusters require clusters of at least 16 KiB.
const EXTENDED_BITS: u64 = 14;

/// What is needed to find clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Bytes of the disk.
    pub size: u64,
    pub l1_offset: u64,
    pub l1_entries: u64,
    /// Whether clusters are compressed by zstd, not by deflate.
    pub is_zstd: bool,
    bits: u32,
    /// Whether each L2 entry is followed by the bitmaps of its subclusters (`extended_l2=on`).
    is_extended: bool,
}

fn number(bytes: &[u8], at: usize, length: usize) -> u64 {
    let bytes = bytes.get(at..at + length).unwrap_or_default();
    bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

impl Header {
    /// Refuses what cannot be converted.
    pub fn parse(bytes: &[u8]) -> Result<Header> {
        let header = Header::parse_layout(bytes)?;
        if number(bytes, 32, 4) != 0 {
            return Err(broken("qcow2 encryption is not supported"));
        }
        Ok(header)
    }

    /// Also accepts an encrypted file, whose tables are not encrypted.
    pub fn parse_layout(bytes: &[u8]) -> Result<Header> {
        let (version, bits) = (number(bytes, 4, 4), number(bytes, 20, 4));
        let features = if version > 2 { number(bytes, 72, 8) } else { 0 };
        let is_extended = features & EXTENDED != 0;
        let least = if is_extended { EXTENDED_BITS } else { 9 };
        if !bytes.starts_with(b"QFI\xfb") || !(least..=21).contains(&bits) {
            return Err(broken("the qcow2 header is missing or invalid"));
        }
        let header = Header {
            size: number(bytes, 24, 8),
            l1_entries: number(bytes, 36, 4),
            l1_offset: number(bytes, 40, 8),
            is_zstd: version > 2 && number(bytes, 100, 4) > 104 && number(bytes, 104, 1) == 1,
            bits: u32::try_from(bits).unwrap_or_default(),
            is_extended,
        };
        if header.l1_entries * 8 > LARGEST_DIRECTORY {
            return Err(broken("the L1 table is too large"));
        }
        Ok(header)
    }

    /// The disk, whose first table has these bytes.
    pub fn disk(self, first: &[u8]) -> Disk {
        let cluster = 1 << self.bits;
        let tables = first.as_chunks::<8>().0.iter().map(|entry| number(entry, 0, 8) & OFFSET).collect();
        let says = Box::new(move |entry: &[u8]| self.says(entry));
        let width = if self.is_extended { 16 } else { 8 };
        Disk { size: self.size, cluster, tables, entries: cluster / width as u64, width, says }
    }

    /// What an entry of a second table says.
    fn says(self, bytes: &[u8]) -> Cluster {
        let entry = number(bytes, 0, 8);
        if entry & PACKED != 0 {
            let place = 62 - (self.bits - 8);
            let at = entry & ((1 << place) - 1);
            let sectors = (entry & (PACKED - 1)) >> place;
            let packing = if self.is_zstd { Packing::Zstd } else { Packing::Deflate };
            return Cluster::Packed { at, length: (sectors + 1) * 512 - at % 512, packing };
        }
        match entry & OFFSET {
            0 => Cluster::Zero,
            // Without a backing file, an unallocated subcluster reads as zeros, whatever its zero bit says.
            at if self.is_extended => match u32::try_from(number(bytes, 12, 4)).unwrap_or_default() {
                u32::MAX => Cluster::At(at),
                present => Cluster::Partial { at, present },
            },
            _ if entry & ZERO != 0 => Cluster::Zero,
            at => Cluster::At(at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Vec<u8> {
        let mut bytes = vec![0; 112];
        bytes[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        (bytes[23], bytes[39], bytes[46], bytes[103], bytes[104]) = (16, 2, 3, 112, 1);
        bytes[24..32].copy_from_slice(&(1_u64 << 30).to_be_bytes());
        bytes
    }

    #[test]
    fn clusters_are_where_the_tables_say() {
        let header = Header::parse(&header()).unwrap();
        assert_eq!(
            (header.size, header.l1_entries, header.l1_offset, header.is_zstd),
            (1 << 30, 2, 768, true)
        );
        let packed = PACKED | 3 << 54 | 0x1_0003;
        let found =
            [0, 0x8000_0000_0005_0000, 0x5_0001, packed].map(|entry| header.says(&entry.to_be_bytes()));
        let packed = Cluster::Packed { at: 0x1_0003, length: 4 * 512 - 3, packing: Packing::Zstd };
        assert_eq!(found, [Cluster::Zero, Cluster::At(0x5_0000), Cluster::Zero, packed]);
    }

    #[test]
    fn extended_entries_have_a_bitmap_of_subclusters() {
        let mut bytes = header();
        bytes[79] = 16;
        let disk = Header::parse(&bytes).unwrap().disk(&[]);
        assert_eq!((disk.entries, disk.width), (4096, 16));
        let says =
            |entry: u64, bitmap: u64| (disk.says)(&[entry.to_be_bytes(), bitmap.to_be_bytes()].concat());
        assert_eq!(says(0x5_0000, 0xffff_ffff), Cluster::At(0x5_0000));
        assert_eq!(says(0x5_0000, 0b10 << 32 | 0b101), Cluster::Partial { at: 0x5_0000, present: 0b101 });
        assert_eq!(says(0, 0xffff_ffff << 32), Cluster::Zero);
        bytes[23] = 13;
        assert!(Header::parse(&bytes).is_err());
    }

    #[test]
    fn what_cannot_be_converted_is_refused() {
        for (at, value) in [(0, 0), (23, 30), (35, 1), (36, 255)] {
            let mut bytes = header();
            bytes[at] = value;
            assert!(Header::parse(&bytes).is_err(), "{value} at {at}");
        }
    }
}
