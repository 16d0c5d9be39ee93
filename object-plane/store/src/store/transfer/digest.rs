//! Recomputes the ETags and checksums that a remote reports, or that an object was stored with.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_storage_api::{ObjectPath, ObjectRecord};

use super::{CHECKED, Description};
use crate::checksum::{Algorithm, CHECKSUM_TYPE, Hasher, of_parts};

/// The services' account. Its ETags are names.
const SERVICES: &str = ".kodiak";

/// From the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    Size,
    Etag,
    /// An `x-amz-checksum-*` header.
    Checksum,
    /// Both sides were read.
    Bytes,
}

impl Check {
    /// Imported records store this name.
    pub fn name(self) -> &'static str {
        match self {
            Check::Size => "size",
            Check::Etag => "ETag",
            Check::Checksum => "checksum",
            Check::Bytes => "bytes",
        }
    }
}

/// Recomputes an ETag or a checksum that a remote has reported.
pub trait Digest: Send {
    fn update(&mut self, bytes: &[u8]);

    /// Call it after the last byte.
    fn matches(self: Box<Self>) -> bool;
}

/// The number of parts in an ETag that looks like an MD5 digest. It is 0 for an object without parts.
pub fn etag_parts(etag: &str) -> Option<usize> {
    let (digest, count) = match etag.split_once('-') {
        Some((digest, count)) => (digest, count.parse().ok().filter(|count| *count > 0)?),
        None => (etag, 0),
    };
    (digest.len() == 32 && digest.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(count)
}

pub fn adds_up(parts: &[u64], size: u64) -> bool {
    parts.iter().try_fold(0u64, |sum, part| sum.checked_add(*part)) == Some(size)
}

/// The ETag or else a stored checksum of an unencrypted object, with the name of its kind.
pub(crate) fn own_digest(
    path: &ObjectPath,
    record: &ObjectRecord,
) -> Option<(&'static str, Box<dyn Digest>)> {
    // An import with `--ignore-checksum` keeps digests that never matched.
    if path.account() == SERVICES || record.header(CHECKED) == Some(Check::Size.name()) {
        return None;
    }

    let description = Description::of(record);
    let recompute = |check: Check| Some((check.name(), digest(&description, check)?));
    [Check::Etag, Check::Checksum].into_iter().find_map(recompute)
}

/// `None` if the description has no such digest, or lacks the sizes of the parts that it needs.
pub fn digest(description: &Description, check: Check) -> Option<Box<dyn Digest>> {
    let digest = match check {
        Check::Etag => of_etag(description)?,
        Check::Checksum => of_checksum(description)?,
        Check::Size | Check::Bytes => return None,
    };
    Some(Box::new(digest))
}

fn known_parts(description: &Description) -> Option<&[u64]> {
    let Description { etag, parts, size, .. } = description;
    let count: usize = etag.rsplit_once('-')?.1.parse().ok()?;
    (count > 0 && count == parts.len() && adds_up(parts, *size)).then_some(parts.as_slice())
}

fn of_etag(description: &Description) -> Option<ByParts> {
    let whole = [description.size];
    let parts = if etag_parts(&description.etag)? == 0 { &whole[..] } else { known_parts(description)? };
    let expected = STANDARD.encode(hex::decode(without_count(&description.etag)).ok()?);
    Some(ByParts::new(Algorithm::Md5, &expected, parts))
}

fn of_checksum(description: &Description) -> Option<ByParts> {
    let stored = |wanted: &str| {
        description.headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    };
    let (algorithm, value) =
        Algorithm::ALL.into_iter().find_map(|it| Some((it, stored(it.stored()).or(stored(it.header()))?)))?;
    let expected = without_count(value);
    algorithm.decode(expected)?;

    let whole = [description.size];
    let parts = if stored(CHECKSUM_TYPE) == Some("COMPOSITE") {
        known_parts(description)?
    } else if let Some(parts) = known_parts(description).filter(|_| algorithm.combines()) {
        parts
    } else if description.etag.contains('-') && !(algorithm.combines() && description.has_full_checksum) {
        // The store does not say whether it has hashed the content or the checksums of the parts.
        return None;
    } else {
        &whole[..]
    };
    Some(ByParts::new(algorithm, expected, parts))
}

fn without_count(value: &str) -> &str {
    value.split_once('-').map_or(value, |(digest, _)| digest)
}

/// Hashes each part separately. An object without parts counts as one.
struct ByParts {
    algorithm: Algorithm,
    /// In Base64.
    expected: String,
    sizes: Vec<u64>,
    /// The digest and the size of each complete part.
    finished: Vec<(String, u64)>,
    hasher: Hasher,
    /// Bytes of the next part so far.
    hashed: u64,
}

impl ByParts {
    fn new(algorithm: Algorithm, expected: &str, sizes: &[u64]) -> ByParts {
        ByParts {
            algorithm,
            expected: expected.to_owned(),
            sizes: sizes.to_vec(),
            finished: Vec::new(),
            hasher: Hasher::new(algorithm),
            hashed: 0,
        }
    }
}

impl Digest for ByParts {
    fn update(&mut self, mut bytes: &[u8]) {
        while let Some(&size) = self.sizes.get(self.finished.len()) {
            let (taken, rest) = bytes.split_at((size - self.hashed).min(bytes.len() as u64) as usize);
            self.hasher.update(taken);
            self.hashed += taken.len() as u64;
            if self.hashed < size {
                return;
            }

            let part = std::mem::replace(&mut self.hasher, Hasher::new(self.algorithm));
            self.finished.push((part.finish(), size));
            self.hashed = 0;
            bytes = rest;
        }
    }

    /// Accepts a digest of the content or of the parts' digests, because not every store says which it has.
    fn matches(mut self: Box<Self>) -> bool {
        self.update(&[]);
        let is_combined = |is_full| {
            of_parts(self.algorithm, &self.finished, is_full)
                .is_some_and(|value| without_count(&value) == self.expected)
        };
        matches!(&self.finished[..], [(only, _)] if *only == self.expected)
            || is_combined(true)
            || is_combined(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_etag_does_not_depend_on_how_the_bytes_arrive() {
        let digests = [&b"abc"[..], b"defgh", b""].map(md5_simd::digest).concat();
        let etag = format!("{}-3", hex::encode(md5_simd::digest(&digests)));
        let description = Description { size: 8, etag, parts: vec![3, 5, 0], ..Description::default() };
        for piece in 1..=8 {
            for (content, is_intact) in [(b"abcdefgh", true), (b"abcdefgH", false)] {
                let mut computed = digest(&description, Check::Etag).unwrap();
                content.chunks(piece).for_each(|bytes| computed.update(bytes));
                assert_eq!(computed.matches(), is_intact);
            }
        }
    }
}
