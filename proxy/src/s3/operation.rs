//! Decides which S3 operation a request asks for.
//!
//! Operations on one path differ only in a query parameter, the subresource. If an unrecognised one were ignored,
//! `PUT /bucket/key?encryption` would replace the object and `DELETE /bucket?metadataTable` would delete the bucket.

use http::Method;

use super::bucket::configuration;
use super::call::Call;
use super::error::S3Error;

/// An operation that Kodiak serves, under its name in the S3 API. Each needs a case in `tests/cost/s3.txt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    ListBuckets,
    CreateBucket,
    HeadBucket,
    DeleteBucket,
    GetBucketLocation,
    GetBucketAcl,
    PutBucketAcl,
    GetBucketTagging,
    PutBucketTagging,
    DeleteBucketTagging,
    GetBucketVersioning,
    PutBucketVersioning,
    GetBucketPolicy,
    PutBucketPolicy,
    DeleteBucketPolicy,
    GetBucketPolicyStatus,
    GetBucketOwnershipControls,
    PutBucketOwnershipControls,
    DeleteBucketOwnershipControls,
    GetPublicAccessBlock,
    PutPublicAccessBlock,
    DeletePublicAccessBlock,
    GetBucketCors,
    PutBucketCors,
    DeleteBucketCors,
    GetBucketWebsite,
    PutBucketWebsite,
    DeleteBucketWebsite,
    GetBucketLifecycleConfiguration,
    PutBucketLifecycleConfiguration,
    DeleteBucketLifecycle,
    GetObjectLockConfiguration,
    PutObjectLockConfiguration,
    GetObjectRetention,
    PutObjectRetention,
    GetObjectLegalHold,
    PutObjectLegalHold,
    GetBucketEncryption,
    PutBucketEncryption,
    DeleteBucketEncryption,
    GetBucketNotificationConfiguration,
    PutBucketNotificationConfiguration,
    GetBucketLogging,
    PutBucketLogging,
    /// Also the status of the bucket's import and replication.
    GetBucketReplication,
    PutBucketReplication,
    DeleteBucketReplication,
    /// Any operation on bucket configuration that always has its default value.
    FixedConfiguration,
    ListObjects,
    ListObjectsV2,
    ListObjectVersions,
    ListMultipartUploads,
    DeleteObjects,
    /// Also HeadObject.
    GetObject,
    GetObjectAttributes,
    PutObject,
    CopyObject,
    DeleteObject,
    GetObjectAcl,
    PutObjectAcl,
    GetObjectTagging,
    PutObjectTagging,
    DeleteObjectTagging,
    CreateMultipartUpload,
    UploadPart,
    UploadPartCopy,
    ListParts,
    CompleteMultipartUpload,
    AbortMultipartUpload,
}

/// The subresources that the S3 API defines for one kind of path.
struct Subresources {
    served: fn(&str) -> bool,
    unsupported: &'static [&'static str],
}

/// The subresources of a bucket's typed settings.
const SETTINGS: [&str; 13] = [
    "policy",
    "policyStatus",
    "ownershipControls",
    "publicAccessBlock",
    "cors",
    "website",
    "lifecycle",
    "object-lock",
    "encryption",
    "notification",
    "logging",
    "replication",
    super::transfer::ROUTE,
];

const BUCKET: Subresources = Subresources {
    served: |name| {
        matches!(name, "acl" | "delete" | "location" | "tagging" | "uploads" | "versioning" | "versions")
            || SETTINGS.contains(&name)
            || configuration::is_fixed(name)
    },
    unsupported: &[
        "abac",
        "default-storage-class",
        "metadataAnnotationTable",
        "metadataConfiguration",
        "metadataInventoryTable",
        "metadataJournalTable",
        "metadataTable",
        "session",
        // MinIO's extensions.
        "replication-check",
        "replication-metrics",
        "replication-reset",
        "replication-reset-cancel",
        "replication-reset-status",
    ],
};

const OBJECT: Subresources = Subresources {
    served: |name| {
        matches!(name, "acl" | "attributes" | "legal-hold" | "retention" | "tagging" | "uploadId" | "uploads")
    },
    unsupported: &["annotation", "encryption", "lambdaArn", "renameObject", "restore", "select", "torrent"],
};

impl Operation {
    pub(super) fn parse(call: &Call) -> Result<Operation, S3Error> {
        match (&call.bucket, &call.key) {
            (None, _) if call.has("max-directory-buckets") => Err(S3Error::not_implemented()),
            (None, _) if call.method == Method::GET => Ok(Operation::ListBuckets),
            (None, _) => Err(S3Error::method_not_allowed()),
            (Some(_), None) => Operation::on_bucket(call),
            (Some(_), Some(_)) => Operation::on_object(call),
        }
    }

    fn on_bucket(call: &Call) -> Result<Operation, S3Error> {
        Ok(match (&call.method, BUCKET.find(call)?) {
            (&Method::GET, None) if call.query("list-type") == Some("2") => Operation::ListObjectsV2,
            (&Method::GET, None) => Operation::ListObjects,
            (&Method::GET, Some("location")) => Operation::GetBucketLocation,
            (&Method::GET, Some("uploads")) => Operation::ListMultipartUploads,
            (&Method::GET, Some("versions")) => Operation::ListObjectVersions,
            (&Method::HEAD, None | Some("location" | "uploads" | "versions")) => Operation::HeadBucket,
            // An object request with an empty key must not act on the bucket.
            (&Method::PUT | &Method::DELETE, None) if call.has("uploadId") || call.has("versionId") => {
                return Err(S3Error::invalid_request("A key must be specified."));
            }
            (&Method::PUT, None) if call.headers.contains_key("x-amz-copy-source") => {
                return Err(S3Error::invalid_request("A key must be specified."));
            }
            (&Method::PUT, None) => Operation::CreateBucket,
            (&Method::DELETE, None) => Operation::DeleteBucket,
            (&Method::POST, Some("delete")) => Operation::DeleteObjects,
            (&Method::GET, Some("acl")) => Operation::GetBucketAcl,
            (&Method::PUT, Some("acl")) => Operation::PutBucketAcl,
            (&Method::GET, Some("tagging")) => Operation::GetBucketTagging,
            (&Method::PUT, Some("tagging")) => Operation::PutBucketTagging,
            (&Method::DELETE, Some("tagging")) => Operation::DeleteBucketTagging,
            (&Method::GET, Some("versioning")) => Operation::GetBucketVersioning,
            (&Method::PUT, Some("versioning")) => Operation::PutBucketVersioning,
            (&Method::GET, Some("policy")) => Operation::GetBucketPolicy,
            (&Method::PUT, Some("policy")) => Operation::PutBucketPolicy,
            (&Method::DELETE, Some("policy")) => Operation::DeleteBucketPolicy,
            (&Method::GET, Some("policyStatus")) => Operation::GetBucketPolicyStatus,
            (&Method::GET, Some("ownershipControls")) => Operation::GetBucketOwnershipControls,
            (&Method::PUT, Some("ownershipControls")) => Operation::PutBucketOwnershipControls,
            (&Method::DELETE, Some("ownershipControls")) => Operation::DeleteBucketOwnershipControls,
            (&Method::GET, Some("publicAccessBlock")) => Operation::GetPublicAccessBlock,
            (&Method::PUT, Some("publicAccessBlock")) => Operation::PutPublicAccessBlock,
            (&Method::DELETE, Some("publicAccessBlock")) => Operation::DeletePublicAccessBlock,
            (&Method::GET, Some("cors")) => Operation::GetBucketCors,
            (&Method::PUT, Some("cors")) => Operation::PutBucketCors,
            (&Method::DELETE, Some("cors")) => Operation::DeleteBucketCors,
            (&Method::GET, Some("website")) => Operation::GetBucketWebsite,
            (&Method::PUT, Some("website")) => Operation::PutBucketWebsite,
            (&Method::DELETE, Some("website")) => Operation::DeleteBucketWebsite,
            (&Method::GET, Some("lifecycle")) => Operation::GetBucketLifecycleConfiguration,
            (&Method::PUT, Some("lifecycle")) => Operation::PutBucketLifecycleConfiguration,
            (&Method::DELETE, Some("lifecycle")) => Operation::DeleteBucketLifecycle,
            (&Method::GET, Some("object-lock")) => Operation::GetObjectLockConfiguration,
            (&Method::PUT, Some("object-lock")) => Operation::PutObjectLockConfiguration,
            (&Method::GET, Some("encryption")) => Operation::GetBucketEncryption,
            (&Method::PUT, Some("encryption")) => Operation::PutBucketEncryption,
            (&Method::DELETE, Some("encryption")) => Operation::DeleteBucketEncryption,
            (&Method::GET, Some("notification")) => Operation::GetBucketNotificationConfiguration,
            (&Method::PUT, Some("notification")) => Operation::PutBucketNotificationConfiguration,
            (&Method::GET, Some("logging")) => Operation::GetBucketLogging,
            (&Method::PUT, Some("logging")) => Operation::PutBucketLogging,
            (&Method::GET, Some("replication" | super::transfer::ROUTE)) => Operation::GetBucketReplication,
            (&Method::PUT, Some("replication")) => Operation::PutBucketReplication,
            (&Method::DELETE, Some("replication")) => Operation::DeleteBucketReplication,
            (_, Some("acl" | "tagging" | "versioning")) => return Err(S3Error::method_not_allowed()),
            (_, Some(name)) if SETTINGS.contains(&name) => return Err(S3Error::method_not_allowed()),
            (_, Some(name)) if configuration::is_fixed(name) => Operation::FixedConfiguration,
            (&Method::POST, _) => return Err(S3Error::not_implemented()),
            _ => return Err(S3Error::method_not_allowed()),
        })
    }

    fn on_object(call: &Call) -> Result<Operation, S3Error> {
        let is_copy = || call.headers.contains_key("x-amz-copy-source");
        Ok(match (&call.method, OBJECT.find(call)?) {
            (&Method::GET, None) | (&Method::HEAD, None | Some("attributes")) => Operation::GetObject,
            (&Method::GET, Some("attributes")) => Operation::GetObjectAttributes,
            (&Method::PUT | &Method::DELETE, None) if call.has("partNumber") => {
                return Err(S3Error::invalid_argument("partNumber requires an uploadId."));
            }
            (&Method::PUT, None) if call.has("versionId") => {
                return Err(S3Error::invalid_argument("This operation does not accept a version-id."));
            }
            (&Method::PUT, None) if is_copy() => Operation::CopyObject,
            (&Method::PUT, None) => Operation::PutObject,
            (&Method::DELETE, None) => Operation::DeleteObject,
            (&Method::POST, Some("uploads")) => Operation::CreateMultipartUpload,
            (&Method::PUT, Some("uploadId")) if is_copy() => Operation::UploadPartCopy,
            (&Method::PUT, Some("uploadId")) => Operation::UploadPart,
            // GetPart
            (&Method::GET, Some("uploadId")) if call.has("part") => return Err(S3Error::not_implemented()),
            (&Method::GET, Some("uploadId")) => Operation::ListParts,
            (&Method::POST, Some("uploadId")) => Operation::CompleteMultipartUpload,
            (&Method::DELETE, Some("uploadId")) => Operation::AbortMultipartUpload,
            (&Method::GET, Some("acl")) => Operation::GetObjectAcl,
            (&Method::PUT, Some("acl")) => Operation::PutObjectAcl,
            (&Method::GET, Some("tagging")) => Operation::GetObjectTagging,
            (&Method::PUT, Some("tagging")) => Operation::PutObjectTagging,
            (&Method::DELETE, Some("tagging")) => Operation::DeleteObjectTagging,
            (&Method::GET, Some("retention")) => Operation::GetObjectRetention,
            (&Method::PUT, Some("retention")) => Operation::PutObjectRetention,
            (&Method::GET, Some("legal-hold")) => Operation::GetObjectLegalHold,
            (&Method::PUT, Some("legal-hold")) => Operation::PutObjectLegalHold,
            (&Method::POST, None) => return Err(S3Error::not_implemented()),
            _ => return Err(S3Error::method_not_allowed()),
        })
    }
}

impl Subresources {
    /// The subresource that the request names. Fails if it is unsupported, or if there are several.
    fn find<'c>(&self, call: &'c Call) -> Result<Option<&'c str>, S3Error> {
        let mut found = None;
        for (name, value) in call.parameters() {
            if (self.served)(name) {
                if let Some(first) = found.replace(name).filter(|first| *first != name) {
                    let message = format!("Conflicting query string parameters: {first}, {name}");
                    return Err(S3Error::invalid_argument(message));
                }
            } else if self.unsupported.contains(&name) || !call.is_read() && may_be_subresource(name, value) {
                return Err(S3Error::not_implemented());
            }
        }
        Ok(found)
    }
}

/// Whether an unknown parameter may select an operation that is newer than this code. Subresources have no value.
/// Headers that a presigned URL carries in its query may be empty too.
fn may_be_subresource(name: &str, value: &str) -> bool {
    let starts_with =
        |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    value.is_empty()
        && !matches!(name, "partNumber" | "versionId")
        && !["x-", "cache-", "content-"].into_iter().any(starts_with)
}
