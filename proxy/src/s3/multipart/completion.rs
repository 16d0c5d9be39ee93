//! What a CompleteMultipartUpload request states about the parts and the object, and the checks of that.

use kodiak_storage_api::ObjectRecord;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::s3::call::Call;
use crate::s3::checksum::{self, Algorithm};
use crate::s3::error::S3Error;
use crate::s3::object::metadata;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct CompleteMultipartUpload {
    #[serde(rename = "Part", default)]
    pub(super) parts: Vec<NamedPart>,
}

/// An unknown element is refused, because it may be a checksum that Kodiak cannot verify.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NamedPart {
    #[serde(rename = "PartNumber")]
    pub(super) number: u32,
    #[serde(rename = "ETag")]
    etag: String,
    #[serde(rename = "ChecksumCRC32")]
    crc32: Option<String>,
    #[serde(rename = "ChecksumCRC32C")]
    crc32c: Option<String>,
    #[serde(rename = "ChecksumCRC64NVME")]
    crc64nvme: Option<String>,
    #[serde(rename = "ChecksumSHA1")]
    sha1: Option<String>,
    #[serde(rename = "ChecksumSHA256")]
    sha256: Option<String>,
    #[serde(rename = "ChecksumSHA512")]
    sha512: Option<String>,
    #[serde(rename = "ChecksumMD5")]
    md5: Option<String>,
    #[serde(rename = "@xmlns")]
    _namespace: Option<IgnoredAny>,
    // Some clients send back the entries of ListParts. The ETag already identifies the part.
    #[serde(rename = "LastModified")]
    _modified: Option<IgnoredAny>,
    #[serde(rename = "Size")]
    _size: Option<IgnoredAny>,
}

impl NamedPart {
    /// Whether the stored part has this ETag and every checksum that is given.
    pub(super) fn describes(&self, part: &ObjectRecord) -> bool {
        let stored = metadata::checksum(part);
        let agrees = |algorithm| match self.checksum(algorithm) {
            None | Some("") => true,
            Some(given) => stored == Some((algorithm, given)),
        };
        part.etag == self.etag.trim().trim_matches('"') && Algorithm::ALL.into_iter().all(agrees)
    }

    fn checksum(&self, algorithm: Algorithm) -> Option<&str> {
        let value = match algorithm {
            Algorithm::Crc32 => &self.crc32,
            Algorithm::Crc32c => &self.crc32c,
            Algorithm::Crc64Nvme => &self.crc64nvme,
            Algorithm::Sha1 => &self.sha1,
            Algorithm::Sha256 => &self.sha256,
            Algorithm::Sha512 => &self.sha512,
            Algorithm::Md5 => &self.md5,
        };
        value.as_deref().map(str::trim)
    }
}

/// For an upload created without a checksum algorithm: the one in the completion's header, and whether that
/// checksum is of the full object. It can be verified if every part was uploaded with the same algorithm.
pub(super) fn late_checksum(call: &Call) -> Result<Option<(Algorithm, bool)>, S3Error> {
    let Some((algorithm, value)) = checksum::in_header(&call.headers)? else { return Ok(None) };
    let composite = value.contains('-') || call.header("x-amz-checksum-type") == Some("COMPOSITE");
    Ok(Some((algorithm, algorithm.combines() && !composite)))
}

/// Compares the size, checksum and checksum type in the request's headers with the assembled object.
pub(super) fn check_object(call: &Call, object: &ObjectRecord) -> Result<(), S3Error> {
    if call.header("x-amz-mp-object-size").is_some_and(|given| given.parse() != Ok(object.size)) {
        let message = "x-amz-mp-object-size does not match the total size of the parts.";
        return Err(S3Error::invalid_request(message));
    }
    if let Some(given) = call.header("x-amz-checksum-type") {
        match object.header(metadata::CHECKSUM_TYPE) {
            Some(kind) if given.eq_ignore_ascii_case(kind) => {}
            kind => {
                let message =
                    format!("The upload's checksum type is {}, not {given}.", kind.unwrap_or("unset"));
                return Err(S3Error::invalid_request(message));
            }
        }
    }
    let Some((algorithm, given)) = checksum::in_header(&call.headers)? else { return Ok(()) };
    match object.header(algorithm.stored()) {
        // A composite checksum may be given without its part count.
        Some(actual) if given == actual || actual.split('-').next() == Some(given) => Ok(()),
        Some(_) => Err(S3Error::wrong_checksum(algorithm.name())),
        None => Err(S3Error::invalid_request(format!(
            "Cannot verify the {} checksum. Create the upload with that checksum algorithm.",
            algorithm.name()
        ))),
    }
}
