//! The IAM actions of S3 and STS.

use super::pattern;

macro_rules! actions {
    (role: $($role:ident)*; account: $($account:ident)*; bucket: $($bucket:ident)*; object: $($object:ident)*;) => {
        /// An IAM action, named as in a policy without the `s3:` prefix.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Action {
            $($role,)* $($account,)* $($bucket,)* $($object,)*
        }

        const ON_ROLE: Actions = Actions(0 $(| 1 << Action::$role as u32)*);
        const ON_BUCKET: Actions = Actions(0 $(| 1 << Action::$bucket as u32)*);
        const ON_OBJECT: Actions = Actions(0 $(| 1 << Action::$object as u32)*);
        const NAMES: &[(&str, Action)] = &[
            $((stringify!($role), Action::$role),)*
            $((stringify!($account), Action::$account),)*
            $((stringify!($bucket), Action::$bucket),)*
            $((stringify!($object), Action::$object),)*
        ];
    };
}

// Actions of features that Kodiak lacks are listed too, so that a policy written for AWS is valid here.
actions! {
    role: AssumeRole AssumeRoleWithWebIdentity TagSession SetSourceIdentity PassRole;
    account: ListAllMyBuckets;
    bucket:
        CreateBucket DeleteBucket GetBucketLocation ListBucket ListBucketVersions ListBucketMultipartUploads
        GetBucketAcl PutBucketAcl GetBucketTagging PutBucketTagging GetBucketVersioning PutBucketVersioning
        GetBucketPolicy PutBucketPolicy DeleteBucketPolicy GetBucketPolicyStatus
        GetBucketOwnershipControls PutBucketOwnershipControls GetBucketPublicAccessBlock PutBucketPublicAccessBlock
        GetBucketCORS PutBucketCORS GetBucketWebsite PutBucketWebsite DeleteBucketWebsite
        GetLifecycleConfiguration PutLifecycleConfiguration
        GetBucketObjectLockConfiguration PutBucketObjectLockConfiguration
        GetEncryptionConfiguration PutEncryptionConfiguration GetBucketNotification PutBucketNotification
        GetAccelerateConfiguration PutAccelerateConfiguration GetAnalyticsConfiguration PutAnalyticsConfiguration
        GetBucketLogging PutBucketLogging GetBucketRequestPayment PutBucketRequestPayment
        GetIntelligentTieringConfiguration PutIntelligentTieringConfiguration
        GetInventoryConfiguration PutInventoryConfiguration GetMetricsConfiguration PutMetricsConfiguration
        GetReplicationConfiguration PutReplicationConfiguration PauseReplication GetBucketAbac PutBucketAbac
        CreateBucketMetadataTableConfiguration GetBucketMetadataTableConfiguration
        DeleteBucketMetadataTableConfiguration UpdateBucketMetadataInventoryTableConfiguration
        UpdateBucketMetadataJournalTableConfiguration ListTagsForResource TagResource UntagResource;
    object:
        GetObject GetObjectVersion PutObject DeleteObject DeleteObjectVersion
        GetObjectAttributes GetObjectVersionAttributes AbortMultipartUpload ListMultipartUploadParts
        GetObjectAcl GetObjectVersionAcl PutObjectAcl PutObjectVersionAcl
        GetObjectTagging GetObjectVersionTagging PutObjectTagging PutObjectVersionTagging
        DeleteObjectTagging DeleteObjectVersionTagging
        GetObjectRetention PutObjectRetention GetObjectLegalHold PutObjectLegalHold BypassGovernanceRetention
        GetObjectTorrent GetObjectVersionTorrent RestoreObject UpdateObjectEncryption
        GetObjectVersionForReplication InitiateReplication ObjectOwnerOverrideToBucketOwner
        ReplicateDelete ReplicateObject ReplicateTags;
}

/// Of the actions on a role, one belongs to the service `iam`, and the others to `sts`.
const OF_IAM: Actions = Actions(1 << Action::PassRole as u32);
const OF_STS: Actions = Actions(ON_ROLE.0 & !OF_IAM.0);

const LISTINGS: [Action; 3] =
    [Action::ListBucket, Action::ListBucketVersions, Action::ListBucketMultipartUploads];

impl Action {
    /// The name without the `s3:` prefix.
    pub fn name(self) -> &'static str {
        NAMES[self as usize].0
    }

    /// The S3 action of this name, in any case, with or without `s3:`.
    pub fn parse(name: &str) -> Option<Action> {
        let name = name.strip_prefix("s3:").unwrap_or(name);
        let (_, action) = NAMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        Some(*action).filter(|action| !action.is_on_role())
    }

    /// The S3 actions that an `Action` value names.
    pub fn matching(value: &str) -> impl Iterator<Item = Action> {
        let named = Actions::named(value);
        NAMES
            .iter()
            .map(|(_, action)| *action)
            .filter(move |action| named.contains(*action) && !action.is_on_role())
    }

    pub fn is_on_object(self) -> bool {
        ON_OBJECT.contains(self)
    }

    pub(super) fn is_on_role(self) -> bool {
        ON_ROLE.contains(self)
    }

    /// Whether the action changes nothing.
    pub fn is_read(self) -> bool {
        self.name().starts_with("Get") || self.name().starts_with("List")
    }

    pub fn is_listing(self) -> bool {
        LISTINGS.contains(&self)
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Actions(u128);

impl Actions {
    /// The actions that an `Action` value names. Case is ignored and wildcards are allowed.
    pub(super) fn named(value: &str) -> Actions {
        let value = value.to_ascii_lowercase();
        let (service, glob) = match value.split_once(':') {
            Some(("s3", glob)) => (ON_ROLE.complement(), glob),
            Some(("sts", glob)) => (OF_STS, glob),
            Some(("iam", glob)) => (OF_IAM, glob),
            None if value == "*" => (Actions(u128::MAX), "*"),
            _ => return Actions::default(),
        };
        let glob = pattern::Pattern::glob(glob);
        let named = NAMES.iter().filter(|(name, _)| glob.matches_fixed(&name.to_ascii_lowercase()));
        Actions(service.0 & named.fold(0, |set, (_, action)| set | (1 << *action as u32)))
    }

    pub(super) fn contains(self, action: Action) -> bool {
        self.0 & (1 << action as u32) != 0
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn without_iam(self) -> Actions {
        Actions(self.0 & !OF_IAM.0)
    }

    pub(super) fn union(self, other: Actions) -> Actions {
        Actions(self.0 | other.0)
    }

    pub(super) fn complement(self) -> Actions {
        Actions(!self.0)
    }

    pub(super) fn any_listing(self) -> bool {
        LISTINGS.into_iter().any(|action| self.contains(action))
    }

    pub(super) fn any_on_role(self) -> bool {
        self.0 & OF_STS.0 != 0
    }

    pub(super) fn any_on_bucket(self) -> bool {
        self.0 & ON_BUCKET.0 != 0
    }

    pub(super) fn any_on_object(self) -> bool {
        self.0 & ON_OBJECT.0 != 0
    }
}
