//! Where the clusters of VDI, VHD, VHDX and VMDK are. Pure: whoever calls it has read the headers.

use super::{Cluster, Disk, LARGEST_DIRECTORY, Packing, SECTOR};
use crate::inspect::{Refusal, big, little, part, vhd, vhdx, vmdk as sparse};

/// An entry of a table: a number whose least byte is the first.
fn number(entry: &[u8]) -> u64 {
    entry.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// VirtualBox's: one table of blocks.
pub fn vdi(head: &[u8]) -> Result<Disk, Refusal> {
    const ZEROS: u64 = 0xffff_fffe;
    let (table, data) = (little(head, 0x154, 4)?, little(head, 0x158, 4)?);
    let (size, cluster) = (little(head, 0x170, 8)?, little(head, 0x178, 4)?);
    let says = move |entry: &[u8]| match number(entry) {
        ZEROS.. => Cluster::Zero,
        block => Cluster::At(data + block * cluster),
    };
    let entries = size.div_ceil(cluster);
    Ok(Disk { size, cluster, tables: vec![table], entries, width: 4, says: Box::new(says) })
}

/// Virtual PC's: one table too, or none.
pub fn vhd(head: &[u8], footer: &[u8]) -> Result<Disk, Refusal> {
    const ZEROS: u64 = 0xffff_ffff;
    let size = big(footer, 48, 8)?;
    let Some(header) = vhd::dynamic(head, footer)? else {
        // All of it is before the footer, which is in the place of a table.
        let says = Box::new(|_: &[u8]| Cluster::At(0));
        return Ok(Disk { size, cluster: size, tables: vec![size], entries: 1, width: 1, says });
    };
    let (table, cluster) = (big(header, 16, 8)?, big(header, 32, 4)?);
    // Each block begins with a bit for each of its sectors.
    let bits = (cluster / SECTOR / 8).next_multiple_of(SECTOR);
    let says = move |entry: &[u8]| match big(entry, 0, 4) {
        Ok(ZEROS) | Err(_) => Cluster::Zero,
        Ok(sector) => Cluster::At(sector * SECTOR + bits),
    };
    let entries = size.div_ceil(cluster);
    Ok(Disk { size, cluster, tables: vec![table], entries, width: 4, says: Box::new(says) })
}

/// Where a region of a VHDX begins.
pub fn region(head: &[u8], id: u128) -> Result<u64, Refusal> {
    let table = usize::try_from(vhdx::TABLE).unwrap_or(usize::MAX);
    vhdx::region(head.get(table..).unwrap_or_default(), id)
}

/// Hyper-V's.
pub fn vhdx(head: &[u8], metadata: &[u8]) -> Result<Disk, Refusal> {
    /// Blocks in a lower state have no bytes.
    const THERE: u64 = 6;
    let (one, other) = (part(head, 64 << 10, 64)?, part(head, 128 << 10, 64)?);
    let newest = if little(one, 8, 8)? > little(other, 8, 8)? { one } else { other };
    if newest[48..] != [0; 16] {
        return Err("the VHDX file was not closed cleanly and its log must be replayed".into());
    }
    let item = |id, length| little(metadata, vhdx::item(metadata, id)?, length);
    let (size, cluster) = (item(vhdx::DISK_SIZE, 8)?, item(vhdx::FILE_PARAMETERS, 4)?);
    // After so many entries comes one for disks that rest on others.
    let entries = (item(vhdx::SECTOR_SIZE, 4)? << 23) / cluster;
    let first = region(head, vhdx::BLOCKS)?;
    let (count, stride) = (size.div_ceil(cluster).div_ceil(entries), (entries + 1) * 8);
    if count * 8 > LARGEST_DIRECTORY || first == 0 || first.checked_add(count * stride).is_none() {
        return Err(format!("invalid VHDX block table at offset {first} for a {size}-byte disk"));
    }
    let says = |entry: &[u8]| match number(entry) {
        entry if entry & 7 < THERE => Cluster::Zero,
        entry => Cluster::At(entry >> 20 << 20),
    };
    let tables = (0..count).map(|table| first + table * stride).collect();
    Ok(Disk { size, cluster, tables, entries, width: 8, says: Box::new(says) })
}

/// Whether the header of a VMDK that counts is at its end.
pub fn has_footer(head: &[u8]) -> bool {
    little(head, 56, 8) == Ok(sparse::AT_END)
}

/// Where a VMDK says where its tables are, and how many bytes that takes.
pub fn directory(header: &[u8]) -> Result<(u64, u64), Refusal> {
    let [size, grain, entries] = sparse::sizes(header)?;
    let at =
        little(header, 56, 8)?.checked_mul(SECTOR).ok_or("the grain directory offset is out of range")?;
    let length = size.div_ceil(grain * entries) * 4;
    if length > LARGEST_DIRECTORY {
        return Err(format!("the grain directory of a {size}-byte disk is too large"));
    }
    Ok((at, length))
}

/// VMware's, whose header and directory these are.
pub fn vmdk(header: &[u8], directory: &[u8]) -> Result<Disk, Refusal> {
    const HAS_ZEROS: u64 = 1 << 2;
    const IS_PACKED: u64 = 1 << 16;
    /// Which grain it is, and how long.
    const MARKER: u64 = 12;
    let ([size, cluster, entries], flags) = (sparse::sizes(header)?, little(header, 8, 4)?);
    let says = move |entry: &[u8]| match number(entry) * SECTOR {
        0 => Cluster::Zero,
        SECTOR if flags & HAS_ZEROS != 0 => Cluster::Zero,
        // What cannot be compressed becomes a little longer.
        at if flags & IS_PACKED != 0 => {
            Cluster::Packed { at: at + MARKER, length: cluster * 2, packing: Packing::Zlib }
        }
        at => Cluster::At(at),
    };
    let tables = directory.as_chunks::<4>().0.iter().map(|entry| number(entry) * SECTOR).collect();
    Ok(Disk { size, cluster, tables, entries, width: 4, says: Box::new(says) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn with(length: usize, numbers: &[(usize, &[u8])]) -> Vec<u8> {
        let mut bytes = vec![0; length];
        numbers.iter().for_each(|(at, number)| bytes[*at..at + number.len()].copy_from_slice(number));
        bytes
    }

    fn shape(disk: &Disk) -> (u64, u64, &[u64], u64) {
        (disk.size, disk.cluster, &disk.tables, disk.entries)
    }

    #[test]
    fn vdi_has_one_table() {
        let (size, block) = ((5 * MIB + 512).to_le_bytes(), (1_u32 << 20).to_le_bytes());
        let disk = vdi(&with(512, &[(0x155, &[2]), (0x159, &[4]), (0x170, &size), (0x178, &block)])).unwrap();
        assert_eq!(shape(&disk), (5 * MIB + 512, MIB, &[512][..], 6));
        assert_eq!((disk.says)(&[3, 0, 0, 0]), Cluster::At(1024 + 3 * MIB));
        assert_eq!((disk.says)(&[255; 4]), Cluster::Zero);
    }

    #[test]
    fn vhd_has_a_bitmap_before_each_block() {
        let footer = with(512, &[(0, b"conectix"), (22, &[2]), (48, &(5 * MIB).to_be_bytes()), (63, &[3])]);
        let header = with(1024, &[(0, b"cxsparse"), (22, &[6]), (31, &[3]), (33, &[32])]);
        let disk = vhd(&[footer.clone(), header].concat(), &footer).unwrap();
        assert_eq!(shape(&disk), (5 * MIB, 2 * MIB, &[1536][..], 3));
        assert_eq!((disk.says)(&[0, 0, 0, 8]), Cluster::At(9 * 512));
        assert_eq!((disk.says)(&[255; 4]), Cluster::Zero);
    }

    #[test]
    fn vhdx_has_other_entries_among_those_of_blocks() {
        let (table, metadata) = vhdx::tests::example(2 << 40);
        let head = [vec![0; 192 << 10], table].concat();
        let disk = vhdx(&head, &metadata).unwrap();
        // Blocks of 32 MiB, of which 128 have an entry for their bitmaps.
        assert_eq!((disk.size, disk.cluster, disk.entries, disk.tables.len()), (2 << 40, 32 * MIB, 128, 512));
        assert_eq!(disk.tables[..2], [MIB, MIB + 129 * 8]);
        assert_eq!((disk.says)(&(7 * MIB + 6).to_le_bytes()), Cluster::At(7 * MIB));
        assert_eq!((disk.says)(&(7 * MIB + 2).to_le_bytes()), Cluster::Zero);
        let mut logged = head;
        (logged[(64 << 10) + 8], logged[(64 << 10) + 50]) = (9, 1);
        assert!(vhdx(&logged, &metadata).is_err());
    }

    #[test]
    fn directories_are_bounded_whatever_the_header_declares() {
        let (table, metadata) = vhdx::tests::example(1 << 62);
        assert!(vhdx(&[vec![0; 192 << 10], table].concat(), &metadata).is_err());
        let (mut table, metadata) = vhdx::tests::example(2 << 40);
        table[32..40].fill(255);
        assert!(vhdx(&[vec![0; 192 << 10], table].concat(), &metadata).is_err());
        let capacity = (1_u64 << 54).to_le_bytes();
        assert!(directory(&with(512, &[(12, &capacity), (20, &[8]), (45, &[2]), (56, &[21])])).is_err());
    }

    #[test]
    fn vmdk_has_a_directory_of_tables() {
        let (capacity, grain) = ((70 * MIB / 512).to_le_bytes(), [128]);
        let mut header = with(512, &[(12, &capacity), (20, &grain), (45, &[2]), (56, &[21])]);
        assert_eq!((directory(&header), has_footer(&header)), (Ok((21 * 512, 12)), false));
        let disk = vmdk(&header, &[26, 0, 0, 0, 0, 0, 0, 0, 30, 0, 0, 0]).unwrap();
        assert_eq!(shape(&disk), (70 * MIB, 65_536, &[26 * 512, 0, 30 * 512][..], 512));
        assert_eq!((disk.says)(&[128, 0, 0, 0]), Cluster::At(65_536));
        assert_eq!((disk.says)(&[0; 4]), Cluster::Zero);
        header[10] = 1;
        let packed = Cluster::Packed { at: 65_548, length: 131_072, packing: Packing::Zlib };
        assert_eq!((vmdk(&header, &[]).unwrap().says)(&[128, 0, 0, 0]), packed);
    }
}
