//! QEMU's copy-on-write format: `docs/interop/qcow2.txt` there.

use super::{Refusal, big};

/// Incompatible features that are harmless: dirty, corrupt, compression type, extended L2 entries. What is missing among
/// them is the external data file.
const HARMLESS: u64 = 0b1_1011;
const EXTERNAL_DATA: u64 = 0b100;

/// The disk's size.
pub fn check(head: &[u8]) -> Result<u64, Refusal> {
    let version = big(head, 4, 4)?;
    if !matches!(version, 2 | 3) {
        return Err(format!("qcow2 version {version} is not supported"));
    }
    if big(head, 8, 8)? != 0 || big(head, 16, 4)? != 0 {
        return Err("the image has a backing file".into());
    }
    let features = if version == 3 { big(head, 72, 8)? } else { 0 };
    if features & EXTERNAL_DATA != 0 {
        return Err("the image has an external data file".into());
    }
    if features & !HARMLESS != 0 {
        return Err(format!("the image has unknown features {features:#x}"));
    }
    big(head, 24, 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_names_other_files_is_refused() {
        let mut head = vec![0; 512];
        head[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        head[24..32].copy_from_slice(&(1_u64 << 30).to_be_bytes());
        assert_eq!(check(&head), Ok(1 << 30));
        for (at, value) in [(15, 1), (19, 1), (79, 4), (79, 32), (72, 1), (7, 1), (7, 4)] {
            let mut bad = head.clone();
            bad[at] = value;
            assert!(check(&bad).is_err(), "{value} at {at}");
        }
        assert!(check(&head[..60]).is_err());
        // Version 2 has no features there.
        (head[7], head[79]) = (2, 4);
        assert_eq!(check(&head), Ok(1 << 30));
    }
}
