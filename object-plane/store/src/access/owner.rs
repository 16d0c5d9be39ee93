//! The owners of buckets and objects.
//!
//! An account owns a bucket, but S3 clients expect the ID of a user, `account:user`.

use kodiak_auth::Principal;
use kodiak_storage_api::{Directory, ObjectRecord};

use super::Ownership;

/// The user who created a bucket through S3.
pub const BUCKET_CREATOR: &str = "x-container-sysmeta-s3-creator";
/// `storage account/user ID` of an object that another account owns.
pub const OBJECT_OWNER: &str = "x-object-sysmeta-s3-owner";
/// The user ID in that object's listing entry.
pub const LISTED_OWNER: &str = "-owner";

/// The storage account that holds a container.
pub fn account_of(container: &Directory) -> &str {
    container.name.split('/').next().unwrap_or("")
}

/// The owner ID that `viewer` sees. The members of the account see their own, so that it matches ListBuckets.
pub fn bucket_owner_id<'a>(
    viewer: &'a Principal,
    account: &'a str,
    bucket: Option<&'a Directory>,
) -> &'a str {
    if viewer.account == account && viewer.reads(account) {
        return &viewer.user;
    }
    bucket.and_then(|bucket| bucket.header(BUCKET_CREATOR)).unwrap_or(account)
}

/// The owner of an object that does not belong to its bucket's account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectOwner<'a> {
    pub account: &'a str,
    pub user: &'a str,
}

impl<'a> ObjectOwner<'a> {
    /// `None` if the bucket's account owns the object.
    pub fn of(bucket: &Directory, object: &'a ObjectRecord) -> Option<ObjectOwner<'a>> {
        let owner = ObjectOwner::decode(object.header(OBJECT_OWNER)?)?;
        (owner.account != account_of(bucket) && !Ownership::disables_acls(bucket)).then_some(owner)
    }

    pub fn decode(stored: &'a str) -> Option<ObjectOwner<'a>> {
        stored.split_once('/').map(|(account, user)| ObjectOwner { account, user })
    }

    pub fn encode(self) -> String {
        format!("{}/{}", self.account, self.user)
    }
}
