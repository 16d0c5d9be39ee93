//! Hyper-V's format: a table of regions says where the metadata is, and a table there what it says.

use super::{Refusal, little, part};

/// Where the table of regions is.
pub const TABLE: u64 = 192 << 10;
/// Its size.
pub const TABLE_SIZE: u64 = 64 << 10;
/// Of the metadata, its table included: QEMU reads no more.
pub const METADATA_SIZE: u64 = 128 << 10;

/// The region that says what the disk is like.
pub const METADATA: u128 = 0x8b7ca206_4790_4b9a_b8fe_575f050f886e;
/// The region that says where its blocks are.
pub const BLOCKS: u128 = 0x2dc27766_f623_4200_9d64_115e9bfd4a08;
/// The item with the size of a block.
pub const FILE_PARAMETERS: u128 = 0xcaa16737_fa36_4d43_b3b6_33f0aa44e76b;
/// The one with the size of the disk.
pub const DISK_SIZE: u128 = 0x2fa54224_cd1b_4876_b211_5dbed83bf4b8;
/// The one with that of a sector.
pub const SECTOR_SIZE: u128 = 0x8141bf1d_a96f_4709_ba47_f233a8faab5f;
const HAS_PARENT: u64 = 0b10;
const BLOCK_SIZES: std::ops::RangeInclusive<u64> = 1 << 20..=256 << 20;
const ENTRY: usize = 32;
const MOST: usize = 2047;

/// Where a region begins.
pub fn region(table: &[u8], id: u128) -> Result<u64, Refusal> {
    if !table.starts_with(b"regi") {
        return Err("the VHDX region table is missing".into());
    }
    let entry = find(table, 16, little(table, 8, 4)?, id)?;
    little(table, entry + 16, 8)
}

/// The disk's size.
pub fn check(metadata: &[u8]) -> Result<Option<u64>, Refusal> {
    if !metadata.starts_with(b"metadata") {
        return Err("the VHDX metadata table is missing".into());
    }
    let parameters = item(metadata, FILE_PARAMETERS)?;
    if little(metadata, parameters + 4, 4)? & HAS_PARENT != 0 {
        return Err("the image depends on a parent image".into());
    }
    let (block, sector) =
        (little(metadata, parameters, 4)?, little(metadata, item(metadata, SECTOR_SIZE)?, 4)?);
    if !block.is_power_of_two() || !BLOCK_SIZES.contains(&block) || !matches!(sector, 512 | 4096) {
        return Err(format!("invalid VHDX block size {block} or sector size {sector}"));
    }
    little(metadata, item(metadata, DISK_SIZE)?, 8).map(Some)
}

/// Where an item of the metadata is.
pub fn item(metadata: &[u8], id: u128) -> Result<usize, Refusal> {
    let entry = find(metadata, ENTRY, little(metadata, 10, 2)?, id)?;
    usize::try_from(little(metadata, entry + 16, 4)?).map_err(|_| far())
}

fn far() -> Refusal {
    "the VHDX metadata offset is out of range".into()
}

/// Where the entry with an id is.
fn find(table: &[u8], first: usize, count: u64, wanted: u128) -> Result<usize, Refusal> {
    let count = usize::try_from(count).unwrap_or(usize::MAX).min(MOST);
    for at in (0..count).map(|number| first + number * ENTRY) {
        if guid(part(table, at, 16)?) == wanted {
            return Ok(at);
        }
    }
    Err(format!("the required VHDX entry {wanted:x} is missing"))
}

/// The first three parts have their least byte first.
fn guid(bytes: &[u8]) -> u128 {
    const ORDER: [usize; 16] = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
    ORDER.iter().fold(0, |sum, at| sum << 8 | u128::from(bytes[*at]))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    fn bytes(id: u128) -> Vec<u8> {
        let id = id.to_be_bytes();
        [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15].map(|at: usize| id[at]).to_vec()
    }

    /// The table of regions and the metadata of a disk with blocks of 32 MiB.
    pub fn example(size: u64) -> (Vec<u8>, Vec<u8>) {
        let mut table = vec![0; TABLE_SIZE as usize];
        table[..4].copy_from_slice(b"regi");
        table[8] = 2;
        for (entry, (id, at)) in [(BLOCKS, 1_u64 << 20), (METADATA, 3 << 20)].into_iter().enumerate() {
            table[16 + entry * ENTRY..][..16].copy_from_slice(&bytes(id));
            table[32 + entry * ENTRY..][..8].copy_from_slice(&at.to_le_bytes());
        }
        let mut items = vec![0; METADATA_SIZE as usize];
        items[..8].copy_from_slice(b"metadata");
        items[10] = 3;
        let places = [(FILE_PARAMETERS, 65_536_u32), (DISK_SIZE, 65_544), (SECTOR_SIZE, 65_552)];
        for (number, (id, at)) in places.into_iter().enumerate() {
            let entry = ENTRY * (number + 1);
            items[entry..entry + 16].copy_from_slice(&bytes(id));
            items[entry + 16..entry + 20].copy_from_slice(&at.to_le_bytes());
        }
        (items[65_539], items[65_553]) = (2, 2);
        items[65_544..65_552].copy_from_slice(&size.to_le_bytes());
        (table, items)
    }

    #[test]
    fn the_size_is_found_by_way_of_the_tables_and_parents_are_refused() {
        let (table, items) = example(9 << 30);
        assert_eq!(region(&table, METADATA), Ok(3 << 20));
        assert_eq!(check(&items), Ok(Some(9 << 30)));
        // A parent; blocks and sectors that there are not; an item that is elsewhere.
        for (at, value) in
            [(65_540, 2), (65_539, 0), (65_539, 3), (65_539, 32), (65_553, 1), (ENTRY + 19, 255)]
        {
            let mut bad = items.clone();
            bad[at] = value;
            assert!(check(&bad).is_err(), "{value} at {at}");
        }
        assert!(check(&items[..100]).is_err() && region(&table[..20], METADATA).is_err());
        // As many regions as nobody has.
        let mut endless = table;
        endless[8..12].fill(255);
        assert!(region(&endless, FILE_PARAMETERS).is_err());
    }
}
