//! A chunk as an object: its bytes, or fewer, which are then their compression by zstd.

use bytes::Bytes;
use kodiak_sql::error::{Error, Result};

use super::Key;

/// The fastest level that is much better than none.
const LEVEL: i32 = 1;

/// What all chunks of this content and key are called, whether compressed or not.
pub(super) fn digest(bytes: &[u8], key: Option<&Key>) -> String {
    key.map_or_else(|| blake3::hash(bytes), |key| key.digest(bytes)).to_hex().to_string()
}

/// Compressed, if that saves an eighth.
pub(super) fn pack(bytes: Bytes) -> Bytes {
    match zstd::bulk::compress(&bytes, LEVEL) {
        Ok(packed) if packed.len() <= bytes.len() / 8 * 7 => packed.into(),
        _ => bytes,
    }
}

/// The chunk of this size and digest, of which the object was read.
pub(super) fn unpack(object: Bytes, size: usize, (digest, key): (&str, Option<&Key>)) -> Result<Bytes> {
    let broken = |why: String| Error::internal(format!("chunk {digest} is corrupt: {why}"));
    let object = match key {
        Some(key) => key.unseal(digest, &object).map_err(|_| broken("decryption failed".into()))?,
        None => object,
    };
    let bytes = if object.len() < size {
        zstd::bulk::decompress(&object, size).map_err(|error| broken(error.to_string()))?.into()
    } else {
        object
    };
    if bytes.len() != size || self::digest(&bytes, key) != digest {
        return Err(broken(format!("size or checksum mismatch ({} bytes)", bytes.len())));
    }
    Ok(bytes)
}

/// Whether there is nothing but zeros.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|piece| *piece == ZEROS[..piece.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_comes_back_as_it_was_and_never_otherwise() {
        let text = Bytes::from(b"the same again, ".repeat(1000));
        let noise: Vec<u8> = (0..1000_u32).flat_map(|n| *blake3::hash(&n.to_be_bytes()).as_bytes()).collect();
        for (bytes, shorter) in [(text, true), (noise.into(), false)] {
            let object = pack(bytes.clone());
            assert_eq!(object.len() < bytes.len(), shorter);
            let (key, other) = (Key::new(&[1; 32]), Key::new(&[2; 32]));
            for key in [None, Some(&key)] {
                let digest = digest(&bytes, key);
                let object = key.map_or(object.clone(), |key| key.seal(&digest, &object).unwrap());
                let unpack = |object, key| unpack(object, bytes.len(), (&digest, key));
                assert_eq!(unpack(object.clone(), key).unwrap(), bytes);
                let mut damaged = object.to_vec();
                damaged[object.len() / 2] ^= 1;
                assert!(unpack(damaged.into(), key).is_err());
                assert!(unpack(object.slice(1..), key).is_err());
                assert!(unpack(object, Some(&other)).is_err());
            }
        }
    }

    #[test]
    fn zeros_are_known_wherever_another_byte_is() {
        let mut bytes = vec![0; 10_000];
        assert!(is_zero(&bytes) && is_zero(&[]));
        for at in [0, 4095, 4096, 9_999] {
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "{at}");
            bytes[at] = 0;
        }
    }
}
