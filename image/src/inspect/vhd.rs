//! Virtual PC's format. A dynamic disk begins with a copy of its footer, a fixed one has it only at its end.

use super::{Refusal, big, part};

/// Blocks have 2 MiB, unless somebody wants it otherwise.
const LARGEST_BLOCK: u64 = 256 << 20;

/// The disk's size, from the footer.
pub fn check(head: &[u8], footer: &[u8]) -> Result<Option<u64>, Refusal> {
    if !footer.starts_with(b"conectix") {
        return Err("the VHD footer is missing".into());
    }
    dynamic(head, footer)?;
    big(footer, 48, 8).map(Some)
}

/// The second header, which only a dynamic disk has.
pub fn dynamic<'a>(head: &'a [u8], footer: &[u8]) -> Result<Option<&'a [u8]>, Refusal> {
    match big(footer, 60, 4)? {
        2 => return Ok(None),
        3 => {}
        _ => return Err("the image depends on a parent image".into()),
    }
    let header = part(head, usize::try_from(big(footer, 16, 8)?).unwrap_or(usize::MAX), 1024)?;
    let (blocks, block) = (big(header, 28, 4)?, big(header, 32, 4)?);
    let is_sane = block.is_power_of_two() && (4096..=LARGEST_BLOCK).contains(&block);
    if !header.starts_with(b"cxsparse") || !is_sane || big(footer, 48, 8)? > blocks * block {
        return Err(format!("invalid VHD dynamic disk header ({blocks} blocks of {block} bytes)"));
    }
    Ok(Some(header))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_differs_from_another_one_is_refused() {
        let mut footer = vec![0; 512];
        footer[..8].copy_from_slice(b"conectix");
        footer[48..56].copy_from_slice(&77_u64.to_be_bytes());
        for (kind, size) in [(2, Some(77)), (3, None), (4, None), (0, None)] {
            footer[63] = kind;
            assert_eq!(check(&footer, &footer).ok().flatten(), size);
        }
        assert!(check(&[], &[0; 512]).is_err());
    }

    #[test]
    fn a_dynamic_disk_has_as_many_blocks_as_it_needs() {
        let mut head = vec![0; 2048];
        head[..8].copy_from_slice(b"conectix");
        (head[22], head[52], head[63]) = (2, 1, 3);
        head[512..520].copy_from_slice(b"cxsparse");
        (head[512 + 31], head[512 + 33]) = (8, 32);
        assert_eq!(check(&head, &head), Ok(Some(16 << 20)));
        for (at, value) in
            [(16, 1), (23, 1), (49, 1), (512 + 31, 7), (512 + 32, 32), (512 + 33, 33), (512, 0)]
        {
            let mut absurd = head.clone();
            absurd[at] = value;
            assert!(check(&absurd, &absurd).is_err(), "{value} at {at}");
        }
    }
}
