//! The session policy of a limited key. It grants nothing: a request also needs the permission of the key's user.

use super::{Action, Request};

/// Headers that set an object's ACL, apart from `x-amz-acl`.
const GRANT_HEADERS: [&str; 5] = [
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
];

/// The objects that a limited key can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// The storage account that holds the bucket.
    pub account: String,
    pub bucket: String,
    /// Compared literally. Empty for the whole bucket.
    pub prefix: String,
    pub read_only: bool,
}

impl Scope {
    pub fn covers_bucket(&self, account: &str, bucket: &str) -> bool {
        self.account == account && self.bucket == bucket
    }

    pub fn allows(&self, request: &Request<'_>) -> bool {
        use Action::*;
        if request.action == ListAllMyBuckets {
            return true;
        }
        if !self.covers_bucket(request.account, request.bucket) || self.read_only && !request.action.is_read()
        {
            return false;
        }
        let inside = |name: Option<&str>| name.unwrap_or("").starts_with(&self.prefix);
        match request.action {
            // Clients read these to learn how to use the bucket.
            GetBucketLocation | GetBucketVersioning | GetBucketObjectLockConfiguration => true,
            ListBucket | ListBucketVersions | ListBucketMultipartUploads => {
                inside(request.context.query("prefix"))
            }
            PutObject => inside(request.key) && !shares_object(request),
            GetObject | GetObjectVersion | GetObjectAttributes | GetObjectVersionAttributes => {
                inside(request.key)
            }
            GetObjectAcl | GetObjectVersionAcl | DeleteObject | DeleteObjectVersion => inside(request.key),
            AbortMultipartUpload | ListMultipartUploadParts => inside(request.key),
            GetObjectTagging | PutObjectTagging | DeleteObjectTagging => inside(request.key),
            GetObjectVersionTagging | PutObjectVersionTagging | DeleteObjectVersionTagging => {
                inside(request.key)
            }
            GetObjectRetention | PutObjectRetention | GetObjectLegalHold => inside(request.key),
            _ => false,
        }
    }
}

/// Whether an upload gives other users access to the object. rclone and s3cmd send `private` by default.
fn shares_object(request: &Request<'_>) -> bool {
    let canned = request.context.header("x-amz-acl");
    canned.is_some_and(|acl| !matches!(acl, "private" | "bucket-owner-read" | "bucket-owner-full-control"))
        || GRANT_HEADERS.iter().any(|name| request.context.header(name).is_some())
}
