//! Checksums that clients send and ask for: CRC32, CRC32C, CRC64NVME, MD5, SHA-1, SHA-256 and SHA-512.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, Digest as Crc};
use md5_simd::Md5;
use ring::digest::{Context, SHA256, SHA512};
use sha1::{Digest, Sha1};

/// Whether a checksum is of the whole or of the parts' checksums.
pub const CHECKSUM_TYPE: &str = "x-object-sysmeta-s3-checksum-type";

/// A checksum algorithm of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
}

impl Algorithm {
    pub const ALL: [Algorithm; 7] = [
        Algorithm::Crc32,
        Algorithm::Crc32c,
        Algorithm::Crc64Nvme,
        Algorithm::Sha1,
        Algorithm::Sha256,
        Algorithm::Sha512,
        Algorithm::Md5,
    ];

    /// As the API names it.
    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "CRC32",
            Algorithm::Crc32c => "CRC32C",
            Algorithm::Crc64Nvme => "CRC64NVME",
            Algorithm::Sha1 => "SHA1",
            Algorithm::Sha256 => "SHA256",
            Algorithm::Sha512 => "SHA512",
            Algorithm::Md5 => "MD5",
        }
    }

    /// The header that carries it.
    pub fn header(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "x-amz-checksum-crc32",
            Algorithm::Crc32c => "x-amz-checksum-crc32c",
            Algorithm::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Algorithm::Sha1 => "x-amz-checksum-sha1",
            Algorithm::Sha256 => "x-amz-checksum-sha256",
            Algorithm::Sha512 => "x-amz-checksum-sha512",
            Algorithm::Md5 => "x-amz-checksum-md5",
        }
    }

    /// The stored header that keeps it.
    pub fn stored(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "x-object-sysmeta-s3-checksum-crc32",
            Algorithm::Crc32c => "x-object-sysmeta-s3-checksum-crc32c",
            Algorithm::Crc64Nvme => "x-object-sysmeta-s3-checksum-crc64nvme",
            Algorithm::Sha1 => "x-object-sysmeta-s3-checksum-sha1",
            Algorithm::Sha256 => "x-object-sysmeta-s3-checksum-sha256",
            Algorithm::Sha512 => "x-object-sysmeta-s3-checksum-sha512",
            Algorithm::Md5 => "x-object-sysmeta-s3-checksum-md5",
        }
    }

    /// The element of XML answers and requests.
    pub fn element(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "ChecksumCRC32",
            Algorithm::Crc32c => "ChecksumCRC32C",
            Algorithm::Crc64Nvme => "ChecksumCRC64NVME",
            Algorithm::Sha1 => "ChecksumSHA1",
            Algorithm::Sha256 => "ChecksumSHA256",
            Algorithm::Sha512 => "ChecksumSHA512",
            Algorithm::Md5 => "ChecksumMD5",
        }
    }

    pub fn parse(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// Bytes of a value.
    fn length(self) -> usize {
        match self {
            Algorithm::Crc32 | Algorithm::Crc32c => 4,
            Algorithm::Crc64Nvme => 8,
            Algorithm::Sha1 => 20,
            Algorithm::Sha256 => 32,
            Algorithm::Sha512 => 64,
            Algorithm::Md5 => 16,
        }
    }

    fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Algorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Algorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Algorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Algorithm::Sha1 | Algorithm::Sha256 | Algorithm::Sha512 | Algorithm::Md5 => None,
        }
    }

    /// Whether the checksum of a whole can be made of those of its parts.
    pub fn combines(self) -> bool {
        self.crc().is_some()
    }

    /// Decodes a value; none if it cannot be one.
    pub fn decode(self, value: &str) -> Option<Vec<u8>> {
        STANDARD.decode(value).ok().filter(|bytes| bytes.len() == self.length())
    }
}

/// A checksum being made.
#[non_exhaustive]
pub enum Hasher {
    Crc(Algorithm, Box<Crc>),
    Sha1(Sha1),
    /// By ring: twice as fast as others where processors have no instructions for it.
    Sha2(Context),
    Md5(Md5),
}

impl Hasher {
    pub fn new(algorithm: Algorithm) -> Hasher {
        match (algorithm.crc(), algorithm) {
            (Some(crc), _) => Hasher::Crc(algorithm, Box::new(Crc::new(crc))),
            (None, Algorithm::Sha1) => Hasher::Sha1(Sha1::new()),
            (None, Algorithm::Md5) => Hasher::Md5(Md5::default()),
            (None, Algorithm::Sha512) => Hasher::Sha2(Context::new(&SHA512)),
            (None, _) => Hasher::Sha2(Context::new(&SHA256)),
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Hasher::Crc(_, crc) => crc.update(bytes),
            Hasher::Sha1(sha) => sha.update(bytes),
            Hasher::Sha2(sha) => sha.update(bytes),
            Hasher::Md5(md5) => Md5::update(md5, bytes),
        }
    }

    /// The value in Base64, as headers carry it.
    pub fn finish(self) -> String {
        let bytes = match self {
            Hasher::Crc(algorithm, crc) => crc_bytes(algorithm, crc.finalize()),
            Hasher::Sha1(sha) => sha.finalize().to_vec(),
            Hasher::Sha2(sha) => sha.finish().as_ref().to_vec(),
            Hasher::Md5(md5) => Md5::finalize(md5).to_vec(),
        };
        STANDARD.encode(bytes)
    }
}

fn crc_bytes(algorithm: Algorithm, value: u64) -> Vec<u8> {
    value.to_be_bytes()[8 - algorithm.length()..].to_vec()
}

/// The checksum of a multipart object from its parts' values (Base64) and lengths: of the whole where
/// the algorithm allows it and `full`, else of the parts' values, with their number.
pub fn of_parts(algorithm: Algorithm, parts: &[(String, u64)], full: bool) -> Option<String> {
    let values: Option<Vec<Vec<u8>>> = parts.iter().map(|(value, _)| algorithm.decode(value)).collect();
    let values = values?;
    match algorithm.crc().filter(|_| full) {
        Some(crc) => {
            let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
            let mut lengths = parts.iter().map(|(_, length)| *length);
            let mut numbers = values.iter().map(|bytes| number(bytes));
            let (mut whole, _) = (numbers.next()?, lengths.next()?);
            for (part, length) in numbers.zip(lengths) {
                whole = crc_fast::checksum_combine(crc, whole, part, length);
            }
            Some(STANDARD.encode(crc_bytes(algorithm, whole)))
        }
        None => {
            let mut hasher = Hasher::new(algorithm);
            values.iter().for_each(|value| hasher.update(value));
            Some(format!("{}-{}", hasher.finish(), parts.len()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(algorithm: Algorithm, bytes: &[u8]) -> String {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    #[test]
    fn the_check_values_are_right() {
        let hex = |algorithm| hex::encode(STANDARD.decode(of(algorithm, b"123456789")).expect("Base64"));
        assert_eq!(hex(Algorithm::Crc32), "cbf43926");
        assert_eq!(hex(Algorithm::Crc32c), "e3069283");
        assert_eq!(hex(Algorithm::Crc64Nvme), "ae8b14860a799888");
        assert_eq!(hex(Algorithm::Sha1), "f7c3bc1d808e04732adf679965ccc34ca7ae3441");
    }

    #[test]
    fn a_full_checksum_of_parts_is_that_of_the_whole() {
        let (a, b, c) = (vec![1u8; 1000], vec![2u8; 77], vec![3u8; 5]);
        let whole = [a.clone(), b.clone(), c.clone()].concat();
        for algorithm in Algorithm::ALL.into_iter().filter(|a| a.combines()) {
            let parts: Vec<(String, u64)> =
                [&a, &b, &c].into_iter().map(|part| (of(algorithm, part), part.len() as u64)).collect();
            assert_eq!(of_parts(algorithm, &parts, true), Some(of(algorithm, &whole)));
            assert!(of_parts(algorithm, &parts, false).is_some_and(|value| value.ends_with("-3")));
        }
    }
}
