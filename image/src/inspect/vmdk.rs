//! VMware's format: a sparse extent with a text inside that says what the disk is made of. Only disks that are made of this
//! one file are taken.

use super::{Refusal, little, part};

const SECTOR: usize = 512;
/// Where the text begins, sectors.
const TEXT: u64 = 1;
/// In the place of the grain directory's sector: it is in a footer.
pub const AT_END: u64 = u64::MAX;
const KINDS: [&str; 2] = ["monolithicsparse", "streamoptimized"];
/// Sectors of a grain: 128, unless somebody wants it otherwise.
const GRAINS: std::ops::RangeInclusive<u64> = 8..=4096;
/// Grains of a table.
const ENTRIES: u64 = 512;
const NO_PARENT: &str = "ffffffff";

/// The disk's size.
pub fn check(head: &[u8], tail: &[u8]) -> Result<u64, Refusal> {
    if !head.starts_with(b"KDMV") {
        return Err("only single-file VMDK images with an embedded descriptor are supported".into());
    }
    let (first, length) = (little(head, 28, 8)?, little(head, 36, 8)?);
    if first != TEXT {
        return Err("the descriptor is at an unexpected offset".into());
    }
    let length = usize::try_from(length).unwrap_or(usize::MAX).saturating_mul(SECTOR);
    let text = part(head, SECTOR, length).map_err(|_| "the descriptor is too long".to_owned())?;
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    // On Windows, VMware writes file names in the local code page.
    descriptor(&String::from_utf8_lossy(text))?;
    if little(head, 56, 8)? == AT_END {
        footer(head, tail)?;
    }
    sizes(head).map(|[size, ..]| size)
}

/// Bytes of the disk and of a grain, and grains of a table.
pub fn sizes(header: &[u8]) -> Result<[u64; 3], Refusal> {
    let (grain, entries) = (little(header, 20, 8)?, little(header, 44, 4)?);
    if !grain.is_power_of_two() || !GRAINS.contains(&grain) || entries != ENTRIES {
        return Err(format!("invalid VMDK grain table: {entries} entries, {grain} sectors per grain"));
    }
    let size = little(header, 12, 8)?.checked_mul(SECTOR as u64).ok_or("the disk is too large")?;
    Ok([size, grain * SECTOR as u64, entries])
}

/// What is said in the footer must not differ from what was checked.
fn footer(head: &[u8], tail: &[u8]) -> Result<(), Refusal> {
    let copy = part(tail, SECTOR, SECTOR)?;
    // Signature, version, flags, capacity, sizes of grains and tables, and the descriptor's place.
    if copy[..8] != head[..8] || copy[12..48] != head[12..48] || little(copy, 56, 8)? == AT_END {
        return Err("the footer does not match the header".into());
    }
    Ok(())
}

fn descriptor(text: &str) -> Result<(), Refusal> {
    let (mut kind, mut extents) = (None, 0);
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let lower = line.to_ascii_lowercase();
        if ["rw ", "rdonly ", "noaccess "].iter().any(|access| lower.starts_with(access)) {
            extents += 1;
            let is_own = lower.split_whitespace().nth(2) == Some("sparse");
            if !is_own || lower.contains(['/', '\\']) {
                return Err("an extent is in another file".into());
            }
            continue;
        }
        let (name, value) = lower.split_once('=').ok_or("the descriptor has an unrecognized line")?;
        let value = value.trim().trim_matches('"');
        match name.trim() {
            "createtype" => kind = Some(value.to_owned()),
            "parentcid" if value != NO_PARENT => return Err("the image depends on a parent image".into()),
            "parentfilenamehint" => return Err("the image depends on a parent image".into()),
            _ => {}
        }
    }
    match kind {
        Some(kind) if KINDS.contains(&kind.as_str()) && extents == 1 => Ok(()),
        Some(kind) => Err(format!("VMDK type {kind} with {extents} extents is not supported")),
        None => Err("the descriptor has no createType".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "# Disk DescriptorFile\nversion=1\nCID=1234abcd\nparentCID=ffffffff\n\
        createType=\"monolithicSparse\"\n\n# Extent description\nRW 2048 SPARSE \"a.vmdk\"\n\
        ddb.virtualHWVersion = \"4\"\n";

    fn image(text: &str) -> Vec<u8> {
        let mut head = vec![0; 64 << 10];
        head[..8].copy_from_slice(b"KDMV\x01\0\0\0");
        head[12..20].copy_from_slice(&2048_u64.to_le_bytes());
        (head[20], head[28], head[36], head[45]) = (128, 1, 20, 2);
        head[SECTOR..SECTOR + text.len()].copy_from_slice(text.as_bytes());
        head
    }

    #[test]
    fn a_disk_of_one_file_is_taken_and_all_others_are_not() {
        assert_eq!(check(&image(GOOD), &[]), Ok(2048 * 512));
        for (is, was) in [
            ("monolithicFlat", "monolithicSparse"),
            ("RW 2048 FLAT", "RW 2048 SPARSE"),
            ("/etc/passwd", "a.vmdk"),
            ("parentCID=00000001", "parentCID=ffffffff"),
            ("parentFileNameHint=\"b\"", "version=1"),
            ("RW 1 SPARSE \"b.vmdk\"", "version=1"),
            ("nonsense", "version=1"),
        ] {
            assert!(check(&image(&GOOD.replace(was, is)), &[]).is_err(), "{is}");
        }
        assert!(check(GOOD.as_bytes(), &[]).is_err());
    }

    #[test]
    fn absurd_sizes_are_refused() {
        // Of grains, of tables, of the disk, and of the text.
        for (at, value) in
            [(20, 0), (20, 4), (20, 129), (22, 1), (27, 1), (45, 1), (47, 255), (19, 128), (43, 1)]
        {
            let mut absurd = image(GOOD);
            absurd[at] = value;
            assert!(check(&absurd, &[]).is_err(), "{value} at {at}");
        }
    }

    #[test]
    fn a_footer_has_to_say_the_same() {
        let mut head = image(&GOOD.replace("monolithicSparse", "streamOptimized"));
        head[56..64].fill(0xff);
        let mut tail = [vec![0; SECTOR], head[..SECTOR].to_vec(), vec![0; SECTOR]].concat();
        assert!(check(&head, &tail).is_err());
        tail[SECTOR + 56..SECTOR + 64].fill(1);
        assert_eq!(check(&head, &tail), Ok(2048 * 512));
        tail[SECTOR + 28] = 9;
        assert!(check(&head, &tail).is_err());
    }
}
