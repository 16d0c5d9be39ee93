//! Recomputes the ETags and checksums that a remote reports.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;

use super::download::adds_up;
use super::metadata::ENCRYPTION;
use crate::http::header;
use crate::s3::checksum::{Algorithm, Hasher, of_parts};
use crate::s3::object::metadata::CHECKSUM_TYPE;
use crate::store::transfer::{Check, Description, Digest, etag_parts};

/// Whether the response's ETag, if it differs from the MD5 of the content or of its parts, shows damage.
pub(super) fn has_digest_etag(headers: &HeaderMap, etag: &str) -> bool {
    match (header(headers, ENCRYPTION), etag_parts(etag)) {
        (None, Some(_)) => true,
        // Other stores make no such promise. A Kodiak keeps the ETag of an object that it imported from SSE-KMS.
        (Some("AES256"), Some(0)) => matches!(header(headers, "server"), Some("AmazonS3" | "MinIO")),
        _ => false,
    }
}

/// `None` if the description has no such digest, or lacks the sizes of the parts that it needs.
pub(crate) fn digest(description: &Description, check: Check) -> Option<Box<dyn Digest>> {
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
