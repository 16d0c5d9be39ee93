//! A version's ACL, owner and kind of encryption on their way to a replica.

use kodiak_storage_api::{Directory, ObjectRecord};
use serde::{Deserialize, Serialize};

use crate::access::{Acl, LISTED_OWNER, OBJECT_ACL, OBJECT_OWNER, ObjectOwner, Ownership, PublicAccessBlock};
use crate::store::StoreError;
use crate::store::encryption::{Envelope, KmsOptions, Scheme};
use crate::store::transfer::description::set;

/// The longest owner, key ID or encryption context, in bytes.
const MAX_TEXT: usize = 8192;

/// No request removes a version's ACL or owner, so a missing one leaves the target's in place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    #[serde(skip_serializing_if = "Option::is_none")]
    acl: Option<String>,
    /// Set if another account than the bucket's owns the version. Empty if the bucket's account has taken it over.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms: Option<KmsOptions>,
    /// Set by [`Protection::forbid_sharing`] to the ACL that the replica's objects inherit.
    #[serde(skip)]
    inherited: Option<Acl>,
}

impl Protection {
    /// A grant that the bucket's settings suspend is left out, because the target may lack those settings.
    pub fn of(bucket: &Directory, record: &ObjectRecord) -> Result<Protection, StoreError> {
        let acl = record.header(OBJECT_ACL).map(|stored| {
            if Ownership::disables_acls(bucket) {
                Acl::private().encode()
            } else if PublicAccessBlock::of(bucket).ignore_public_acls {
                Acl::without_public(stored)
            } else {
                stored.to_owned()
            }
        });
        let kms = match Envelope::of(record)?.map(|envelope| envelope.scheme) {
            Some(Scheme::Kms(options)) => Some(options),
            _ => None,
        };
        let owner = ObjectOwner::of(bucket, record).map(ObjectOwner::encode);
        let owner = owner.or(record.header(OBJECT_OWNER).map(|_| String::new()));
        Ok(Protection { acl, owner, kms, inherited: None })
    }

    pub fn is_valid(&self) -> bool {
        let is_header =
            |text: &str| text.len() <= MAX_TEXT && text.bytes().all(|byte| byte.is_ascii_graphic());
        self.owner.as_ref().is_none_or(|owner| owner.len() <= MAX_TEXT)
            && self.kms.as_ref().is_none_or(|kms| is_header(&kms.key_id) && is_header(&kms.context))
    }

    /// Drops the grants that the replica blocks.
    pub fn restrict_to(&mut self, replica: &Directory) {
        if PublicAccessBlock::of(replica).block_public_acls {
            self.drop_public_grants();
        }
    }

    pub fn drop_public_grants(&mut self) {
        self.acl = self.acl.as_deref().map(Acl::without_public);
    }

    /// Keeps a key that may only write from opening the versions that the replica already holds.
    pub fn forbid_sharing(&mut self, replica: &Directory) {
        self.inherited = Some(Acl::inherited(replica));
    }

    /// The part that may be applied to a version that the replica holds.
    pub(crate) fn permitted_for(&self, held: &ObjectRecord) -> Protection {
        let Some(inherited) = &self.inherited else { return self.clone() };
        Protection {
            acl: self.acl.as_deref().map(|stored| Acl::without_new_grants(stored, held, inherited)),
            owner: self.owner.clone().filter(String::is_empty),
            ..Protection::default()
        }
    }

    /// Whether the record has this ACL and owner.
    pub(crate) fn is_in(&self, record: &ObjectRecord) -> bool {
        let has = |name: &str, value: Option<&str>| {
            value.is_none_or(|value| record.header(name).unwrap_or("") == value)
        };
        has(OBJECT_ACL, self.acl.as_deref()) && has(OBJECT_OWNER, self.owner.as_deref())
    }

    pub fn write_to(&self, record: &mut ObjectRecord) {
        if let Some(acl) = &self.acl {
            set(&mut record.headers, OBJECT_ACL, acl);
        }
        if self.owner.as_deref() == Some("") {
            record.headers.retain(|(name, _)| name != OBJECT_OWNER);
            record.listing.retain(|(name, _)| name != LISTED_OWNER);
        }
        if let Some(owner) = self.owner.as_deref().and_then(ObjectOwner::decode) {
            set(&mut record.headers, OBJECT_OWNER, owner.encode());
            set(&mut record.listing, LISTED_OWNER, owner.user);
        }
    }
}
