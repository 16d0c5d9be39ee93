//! The encoding of index keys.

use kodiak_storage_api::{BlockKey, DataId, DirectoryKey, KeyHash, ObjectKey, Place, PolicyIndex};

/// The first key after every key that begins with `prefix`; none if those are the last ones.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut bound = prefix.to_vec();
    while let Some(last) = bound.pop() {
        if last < 0xff {
            bound.push(last + 1);
            return Some(bound);
        }
    }
    None
}

/// Length of an object's key.
pub const OBJECT_KEY: usize = 18;
/// Length of a directory's key.
pub const DIRECTORY_KEY: usize = 16;

/// Bytes of an object's key.
pub fn object_key(key: &ObjectKey) -> [u8; OBJECT_KEY] {
    let mut out = [0; OBJECT_KEY];
    out[..2].copy_from_slice(&key.policy.0.to_be_bytes());
    out[2..].copy_from_slice(&key.hash.0);
    out
}

/// Bytes of a block's key.
pub fn block_key(key: &BlockKey) -> [u8; 26] {
    let mut out = [0; 26];
    out[..2].copy_from_slice(&key.policy.0.to_be_bytes());
    out[2..6].copy_from_slice(&key.place.0.to_be_bytes());
    out[6..22].copy_from_slice(&key.data.0);
    out[22..].copy_from_slice(&key.index.to_be_bytes());
    out
}

/// The inverse of [`object_key`].
pub fn parse_object_key(bytes: &[u8]) -> Option<ObjectKey> {
    Some(ObjectKey { policy: parse_policy(bytes)?, hash: KeyHash(bytes.get(2..)?.try_into().ok()?) })
}

/// The inverse of [`block_key`].
pub fn parse_block_key(bytes: &[u8]) -> Option<BlockKey> {
    let place = Place(u32::from_be_bytes(bytes.get(2..6)?.try_into().ok()?));
    let data = DataId(bytes.get(6..22)?.try_into().ok()?);
    let index = u32::from_be_bytes(bytes.get(22..)?.try_into().ok()?);
    Some(BlockKey { policy: parse_policy(bytes)?, place, data, index })
}

fn parse_policy(bytes: &[u8]) -> Option<PolicyIndex> {
    Some(PolicyIndex(u16::from_be_bytes(*bytes.first_chunk()?)))
}

/// Bytes of a directory's key: also the prefix of its rows' keys.
pub fn directory_key(key: &DirectoryKey) -> [u8; DIRECTORY_KEY] {
    key.hash.0
}

/// The inverse of [`directory_key`], of the first bytes of a row's key too.
pub fn parse_directory_key(bytes: &[u8]) -> Option<DirectoryKey> {
    Some(DirectoryKey { hash: KeyHash(*bytes.first_chunk()?) })
}

/// The name in a row's key.
pub fn row_name(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.get(DIRECTORY_KEY..)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_they_were_written() {
        let policy = PolicyIndex(3);
        let object = ObjectKey { policy, hash: KeyHash([9; 16]) };
        assert_eq!(parse_object_key(&object_key(&object)), Some(object));
        let block = BlockKey { policy, place: Place(70_000), data: DataId([8; 16]), index: 5 };
        assert_eq!(parse_block_key(&block_key(&block)), Some(block));
        assert_eq!(parse_block_key(&object_key(&object)), None);
    }
}
