//! The IAM action of each operation. Source: AWS's "Required permissions for Amazon S3 API operations".

use crate::policy::Action;
use crate::s3::call::Call;
use crate::s3::operation::Operation;

/// The actions that read and change each subresource of [`Operation::FixedConfiguration`].
const FIXED: [(&str, Action, Action); 6] = [
    ("accelerate", Action::GetAccelerateConfiguration, Action::PutAccelerateConfiguration),
    ("analytics", Action::GetAnalyticsConfiguration, Action::PutAnalyticsConfiguration),
    (
        "intelligent-tiering",
        Action::GetIntelligentTieringConfiguration,
        Action::PutIntelligentTieringConfiguration,
    ),
    ("inventory", Action::GetInventoryConfiguration, Action::PutInventoryConfiguration),
    ("metrics", Action::GetMetricsConfiguration, Action::PutMetricsConfiguration),
    ("requestPayment", Action::GetBucketRequestPayment, Action::PutBucketRequestPayment),
];

/// The action on the request's own bucket or object. Copy sources and upload options need further actions.
pub(super) fn of(operation: Operation, call: &Call) -> Action {
    use Operation::*;
    let versioned = |current, version| if call.has("versionId") { version } else { current };
    match operation {
        ListBuckets => Action::ListAllMyBuckets,
        CreateBucket => Action::CreateBucket,
        DeleteBucket => Action::DeleteBucket,
        HeadBucket | ListObjects | ListObjectsV2 => Action::ListBucket,
        ListObjectVersions => Action::ListBucketVersions,
        ListMultipartUploads => Action::ListBucketMultipartUploads,
        GetBucketLocation => Action::GetBucketLocation,
        GetBucketAcl => Action::GetBucketAcl,
        PutBucketAcl => Action::PutBucketAcl,
        GetBucketTagging => Action::GetBucketTagging,
        PutBucketTagging | DeleteBucketTagging => Action::PutBucketTagging,
        GetBucketVersioning => Action::GetBucketVersioning,
        PutBucketVersioning => Action::PutBucketVersioning,
        GetBucketPolicy => Action::GetBucketPolicy,
        PutBucketPolicy => Action::PutBucketPolicy,
        DeleteBucketPolicy => Action::DeleteBucketPolicy,
        GetBucketPolicyStatus => Action::GetBucketPolicyStatus,
        GetBucketOwnershipControls => Action::GetBucketOwnershipControls,
        PutBucketOwnershipControls | DeleteBucketOwnershipControls => Action::PutBucketOwnershipControls,
        GetPublicAccessBlock => Action::GetBucketPublicAccessBlock,
        PutPublicAccessBlock | DeletePublicAccessBlock => Action::PutBucketPublicAccessBlock,
        GetBucketCors => Action::GetBucketCORS,
        PutBucketCors | DeleteBucketCors => Action::PutBucketCORS,
        GetBucketWebsite => Action::GetBucketWebsite,
        PutBucketWebsite => Action::PutBucketWebsite,
        DeleteBucketWebsite => Action::DeleteBucketWebsite,
        GetBucketLifecycleConfiguration => Action::GetLifecycleConfiguration,
        PutBucketLifecycleConfiguration | DeleteBucketLifecycle => Action::PutLifecycleConfiguration,
        GetObjectLockConfiguration => Action::GetBucketObjectLockConfiguration,
        PutObjectLockConfiguration => Action::PutBucketObjectLockConfiguration,
        GetBucketEncryption => Action::GetEncryptionConfiguration,
        PutBucketEncryption | DeleteBucketEncryption => Action::PutEncryptionConfiguration,
        GetBucketNotificationConfiguration => Action::GetBucketNotification,
        PutBucketNotificationConfiguration => Action::PutBucketNotification,
        GetBucketLogging => Action::GetBucketLogging,
        PutBucketLogging => Action::PutBucketLogging,
        GetBucketReplication => Action::GetReplicationConfiguration,
        PutBucketReplication | DeleteBucketReplication => Action::PutReplicationConfiguration,
        FixedConfiguration => {
            let (_, read, change) = FIXED.into_iter().find(|(name, ..)| call.has(name)).unwrap_or(FIXED[0]);
            if call.is_read() { read } else { change }
        }
        GetObject | GetObjectAttributes => versioned(Action::GetObject, Action::GetObjectVersion),
        PutObject
        | CopyObject
        | CreateMultipartUpload
        | UploadPart
        | UploadPartCopy
        | CompleteMultipartUpload => Action::PutObject,
        ListParts => Action::ListMultipartUploadParts,
        AbortMultipartUpload => Action::AbortMultipartUpload,
        DeleteObjects => Action::DeleteObject,
        DeleteObject => versioned(Action::DeleteObject, Action::DeleteObjectVersion),
        GetObjectAcl => versioned(Action::GetObjectAcl, Action::GetObjectVersionAcl),
        PutObjectAcl => versioned(Action::PutObjectAcl, Action::PutObjectVersionAcl),
        GetObjectTagging => versioned(Action::GetObjectTagging, Action::GetObjectVersionTagging),
        PutObjectTagging => versioned(Action::PutObjectTagging, Action::PutObjectVersionTagging),
        DeleteObjectTagging => versioned(Action::DeleteObjectTagging, Action::DeleteObjectVersionTagging),
        GetObjectRetention => Action::GetObjectRetention,
        PutObjectRetention => Action::PutObjectRetention,
        GetObjectLegalHold => Action::GetObjectLegalHold,
        PutObjectLegalHold => Action::PutObjectLegalHold,
    }
}
