//! Small JSON files with a checksum, for a device's state outside its log and index.
//!
//! The checksum is the last line: the first 64 bits of the text's BLAKE3 hash, with a space for 0 and a tab for 1.
//! That is white space to a JSON parser, so every release and every tool can read the file. A file without such a
//! line is from an earlier release, and is read unchecked.

use serde::Serialize;
use serde::de::{DeserializeOwned, Error};

const BITS: usize = 64;
/// The line with the newlines on both sides.
const TRAILER_LEN: usize = BITS + 2;
/// Correction tries every bit, which takes too long for larger files.
const MAX_CORRECTED_LEN: usize = 2048;

/// Appends the checksum to a JSON text.
pub fn with_checksum(mut text: Vec<u8>) -> Vec<u8> {
    let trailer = trailer(&text);
    text.extend_from_slice(&trailer);
    text
}

/// The content of a file that holds `value`.
///
/// # Errors
/// When the value has no JSON form.
pub fn to_vec(value: &(impl Serialize + ?Sized)) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(value).map(with_checksum)
}

/// Verifies and parses a file. A single flipped bit in a small file is corrected.
///
/// # Errors
/// When the file is damaged, or is not the JSON form of a `T`.
pub fn from_slice<T: DeserializeOwned>(file: &[u8]) -> serde_json::Result<T> {
    match split(file) {
        Some((text, found)) if found == trailer(text) => serde_json::from_slice(text),
        checked => match (correct(file), checked) {
            (Some(corrected), _) => serde_json::from_slice(&corrected),
            (None, Some(_)) => Err(Error::custom("the file does not match its checksum")),
            (None, None) => serde_json::from_slice(file),
        },
    }
}

fn trailer(text: &[u8]) -> [u8; TRAILER_LEN] {
    let hash = blake3::hash(text);
    let mut trailer = [b'\n'; TRAILER_LEN];
    for (bit, character) in trailer[1..=BITS].iter_mut().enumerate() {
        let is_set = hash.as_bytes()[bit / 8] & (1 << (bit % 8)) != 0;
        *character = if is_set { b'\t' } else { b' ' };
    }
    trailer
}

/// The text and the trailer of a file, if it has one.
fn split(file: &[u8]) -> Option<(&[u8], &[u8])> {
    let (text, trailer) = file.split_at_checked(file.len().checked_sub(TRAILER_LEN)?)?;
    let [b'\n', bits @ .., b'\n'] = trailer else { return None };
    bits.iter().all(|bit| matches!(bit, b' ' | b'\t')).then_some((text, trailer))
}

/// The file with the one bit flipped that makes it match its checksum, if there is such a bit.
fn correct(file: &[u8]) -> Option<Vec<u8>> {
    if file.len() > MAX_CORRECTED_LEN {
        return None;
    }
    let mut candidate = file.to_vec();
    for bit in 0..file.len() * 8 {
        candidate[bit / 8] ^= 1 << (bit % 8);
        if split(&candidate).is_some_and(|(text, found)| found == trailer(text)) {
            return Some(candidate);
        }
        candidate[bit / 8] = file[bit / 8];
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn any_single_flipped_bit_is_corrected() {
        let value = json!({ "offset": 4096 });
        let file = to_vec(&value).unwrap();

        for bit in 0..file.len() * 8 {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(from_slice::<Value>(&flipped).unwrap(), value, "bit {bit}");
        }
    }

    #[test]
    fn other_damage_is_an_error_although_the_text_is_valid_json() {
        for (value, wrong) in [(json!([4096]), b"[7196"), (json!([4096, "x".repeat(3000)]), b"[5096")] {
            let mut file = to_vec(&value).unwrap();
            file[..wrong.len()].copy_from_slice(wrong);

            assert!(serde_json::from_slice::<Value>(&file).is_ok());
            assert!(from_slice::<Value>(&file).unwrap_err().to_string().contains("checksum"));
        }
    }

    #[test]
    fn files_are_readable_with_and_without_a_checksum() {
        let value = json!({ "name": "d".repeat(100) });

        assert_eq!(from_slice::<Value>(&serde_json::to_vec_pretty(&value).unwrap()).unwrap(), value);
        assert_eq!(serde_json::from_slice::<Value>(&to_vec(&value).unwrap()).unwrap(), value);
    }
}
