//! Refuses request options that no handler would honour.
//!
//! An `x-amz-*` header must be on one of the lists here, so an option that is newer than this code fails instead of
//! being dropped. Options from the query and from form fields have become headers by the time they are checked.
//!
//! A supported header is accepted on operations that S3 does not define it for. The AWS Common Runtime and s3cmd
//! repeat the headers of an upload on its multipart requests.

use http::HeaderValue;

use super::call::Call;
use super::checksum::Algorithm;
use super::error::S3Error;
use super::operation::Operation;
use crate::http::EXPIRY_HEADERS;

/// How a request header is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Not an S3 option, or one that cannot change data, access or the result.
    Harmless,
    /// Read by the handlers of the operations that it applies to.
    Supported,
    /// The checksum of the uploaded content.
    Checksum,
    CopyRange,
    ContentRange,
    ForceDelete,
    Condition(Condition),
    /// Accepted only with these values, which ask for what Kodiak does anyway.
    Only(&'static [&'static str]),
    Unsupported,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Match,
    NoneMatch,
    Date,
    SizeOrTime,
    InitiatedTime,
}

impl Kind {
    fn of(name: &str) -> Kind {
        match name.strip_prefix("x-amz-") {
            Some(_) if super::encryption::is_option(name) => Kind::Supported,
            Some(name) => Kind::of_amz(name),
            None => match name {
                "if-match" => Kind::Condition(Condition::Match),
                "if-none-match" => Kind::Condition(Condition::NoneMatch),
                "if-modified-since" | "if-unmodified-since" => Kind::Condition(Condition::Date),
                "content-range" => Kind::ContentRange,
                "x-minio-force-delete" => Kind::ForceDelete,
                _ if name.starts_with("x-minio-") => Kind::Only(&["false"]),
                _ if EXPIRY_HEADERS.contains(&name) => Kind::Supported,
                _ => Kind::Harmless,
            },
        }
    }

    fn of_amz(name: &str) -> Kind {
        match name {
            // Signing and client identification.
            "algorithm" | "api-version" | "cf-id" | "content-sha256" | "credential" | "date" | "expires"
            | "security-token" | "signature" | "signedheaders" | "user-agent" => Kind::Harmless,
            // No bucket has requester pays, MFA delete, annotations or archived objects.
            "mfa" | "object-annotation-directive" | "optional-object-attributes" | "request-payer" => {
                Kind::Harmless
            }
            // Offers to accept an MD5 after the body. The response does not announce one.
            "te" => Kind::Harmless,
            // Response headers, which s3cmd and others send back when they copy an object's metadata.
            "bucket-region" | "delete-marker" | "expiration" | "id-2" | "mp-parts-count"
            | "replication-status" | "request-id" | "tagging-count" | "version-id" => Kind::Harmless,
            "acl"
            | "checksum-algorithm"
            | "checksum-mode"
            | "checksum-type"
            | "copy-source"
            | "copy-source-if-match"
            | "copy-source-if-modified-since"
            | "copy-source-if-none-match"
            | "copy-source-if-unmodified-since"
            | "decoded-content-length"
            | "max-parts"
            | "metadata-directive"
            | "mp-object-size"
            | "object-attributes"
            | "part-number-marker"
            | "sdk-checksum-algorithm"
            | "skip-destination-validation"
            | "storage-class"
            | "tagging"
            | "tagging-directive"
            | "trailer" => Kind::Supported,
            "bucket-object-lock-enabled"
            | "bypass-governance-retention"
            | "object-lock-legal-hold"
            | "object-lock-mode"
            | "object-lock-retain-until-date"
            | "transition-default-minimum-object-size" => Kind::Supported,
            // AWS no longer requires it to enable object lock on an existing bucket.
            "bucket-object-lock-token" => Kind::Harmless,
            "copy-source-range" => Kind::CopyRange,
            "expected-bucket-owner" | "source-expected-bucket-owner" => Kind::Supported,
            "if-match-last-modified-time" | "if-match-size" => Kind::Condition(Condition::SizeOrTime),
            "if-match-initiated-time" => Kind::Condition(Condition::InitiatedTime),
            "website-redirect-location" => Kind::Supported,
            // No policy can lock the owner out.
            "confirm-remove-self-bucket-access" => Kind::Only(&["false"]),
            "bucket-namespace" => Kind::Only(&["global"]),
            "object-ownership" => Kind::Supported,
            "grant-read" | "grant-write" | "grant-read-acp" | "grant-write-acp" | "grant-full-control" => {
                Kind::Supported
            }
            // Asks MinIO to unpack the uploaded tar file.
            "meta-snowball-auto-extract" => Kind::Only(&["false"]),
            _ if name.starts_with("meta-") => Kind::Supported,
            _ if name.strip_prefix("checksum-").and_then(Algorithm::parse).is_some() => Kind::Checksum,
            _ => Kind::Unsupported,
        }
    }
}

impl Condition {
    fn is_accepted_by(self, operation: Operation) -> bool {
        use Operation::*;
        match (self, operation) {
            (Condition::Match | Condition::NoneMatch, PutObject | CopyObject | CompleteMultipartUpload) => {
                true
            }
            (Condition::Match | Condition::SizeOrTime, DeleteObject) => true,
            (Condition::InitiatedTime, AbortMultipartUpload) => true,
            // The AWS Common Runtime sends it on every request of an upload. The completion checks it.
            (
                Condition::Match,
                CreateMultipartUpload | UploadPart | UploadPartCopy | AbortMultipartUpload,
            ) => true,
            _ => false,
        }
    }
}

/// Whether dropping this header could change data, access or the result.
pub(super) fn is_significant(name: &str) -> bool {
    Kind::of(name) != Kind::Harmless
}

/// Checks all headers of a request in one pass, before anything is changed.
pub(super) fn check(call: &Call, operation: Operation) -> Result<(), S3Error> {
    for (name, value) in &call.headers {
        let accepted = match Kind::of(name.as_str()) {
            Kind::Harmless | Kind::Supported => true,
            Kind::Checksum | Kind::CopyRange => operation != Operation::CopyObject,
            // A partial PUT would replace the object with the fragment.
            Kind::ContentRange => operation != Operation::PutObject,
            // A bucket that would need force fails with BucketNotEmpty.
            Kind::ForceDelete => operation == Operation::DeleteBucket || value == "false",
            // Caches add HTTP's conditions to any read, and a full response is a valid reply to them.
            Kind::Condition(Condition::Match | Condition::NoneMatch | Condition::Date) if call.is_read() => {
                true
            }
            Kind::Condition(condition) => condition.is_accepted_by(operation) && is_text(value),
            Kind::Only(values) => {
                values.iter().any(|only| only.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
            }
            Kind::Unsupported => false,
        };
        if !accepted {
            return Err(S3Error::unsupported_header(name.as_str()));
        }
    }
    Ok(())
}

/// Handlers see a value that is not UTF-8 as a missing header.
fn is_text(value: &HeaderValue) -> bool {
    std::str::from_utf8(value.as_bytes()).is_ok()
}
