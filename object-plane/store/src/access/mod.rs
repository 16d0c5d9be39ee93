//! Authorization for both APIs. This module does no I/O.
//!
//! [`authorize`] decides one action on one bucket or object from the requester's key scope, its identity and session
//! policies, the bucket policy, the requester's role in the bucket's account, and the ACLs. `s3::access` and
//! `swift::permissions` translate requests into actions.

mod acl;
pub mod container_acl;
mod owner;
mod reason;
mod settings;
#[cfg(test)]
mod tests;

use kodiak_auth::Principal;
use kodiak_storage_api::{Directory, ObjectRecord};
use percent_encoding::percent_decode_str;

pub use acl::{Acl, Grant, Grantee, OBJECT_ACL, Permission};
pub(crate) use acl::{archive_acl, restore_acl};
pub use owner::{BUCKET_CREATOR, LISTED_OWNER, OBJECT_OWNER, ObjectOwner, account_of, bucket_owner_id};
pub use reason::Reason;
pub use settings::{Ownership, PublicAccessBlock};

use crate::observe::record;
use crate::policy::{self, Action, Caller, Context, Decision, Identity, Match, Policy, Scope};
use container_acl::AccessList;

/// The sender of a request.
#[derive(Clone, Copy, Default)]
pub struct Requester<'a> {
    /// `None` for an anonymous request.
    pub principal: Option<&'a Principal>,
    /// The limits of the access key that signed the request.
    pub scope: Option<&'a Scope>,
    pub identity: Option<&'a Identity>,
    pub delegated: Delegated,
}

/// Access that the bucket's account has given through a Swift account ACL or a temporary URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delegated {
    #[default]
    Nothing,
    /// Listings and current objects.
    Read,
    Everything,
}

/// The bucket or object that an action applies to.
#[derive(Clone, Copy)]
pub struct Resource<'a> {
    pub account: &'a str,
    pub bucket: &'a str,
    pub key: Option<&'a str>,
    /// `None` if the bucket does not exist.
    pub record: Option<&'a Directory>,
    pub policy: Option<&'a Policy>,
    pub object: Object<'a>,
}

/// What is known of the object.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Object<'a> {
    /// It does not exist, or the action does not depend on it.
    Absent,
    /// The version that the request reads or changes.
    Stored(&'a ObjectRecord),
    /// The request is uploading it.
    New,
}

impl<'a> Object<'a> {
    pub fn of(record: Option<&'a ObjectRecord>) -> Object<'a> {
        record.map_or(Object::Absent, Object::Stored)
    }

    pub fn record(self) -> Option<&'a ObjectRecord> {
        match self {
            Object::Stored(record) => Some(record),
            Object::Absent | Object::New => None,
        }
    }

    /// The decoded tags of the stored object.
    pub fn tags(self) -> Vec<(String, String)> {
        decode_tags(self.record().and_then(|record| record.header(OBJECT_TAGS)).unwrap_or(""))
    }
}

/// The result of [`authorize`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    /// Nothing grants the action.
    NotGranted,
    /// A policy denies the action, whatever else grants it.
    Denied,
}

const OBJECT_TAGS: &str = "x-object-sysmeta-s3-tagging";

/// Decodes tags in their stored form, `key=value&key=value` with percent-encoding.
pub fn decode_tags(stored: &str) -> Vec<(String, String)> {
    let text = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = stored.split('&').filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (text(key), text(value))).collect()
}

/// Decides whether the requester may perform the action.
pub fn authorize(
    requester: &Requester<'_>,
    action: Action,
    resource: &Resource<'_>,
    context: &dyn Context,
) -> Verdict {
    let reason = decide(requester, action, resource, context);
    record::decision(action, resource, reason);
    reason.verdict()
}

/// [`authorize`] with the rule that decided.
pub fn decide<'a>(
    requester: &Requester<'a>,
    action: Action,
    resource: &Resource<'a>,
    context: &dyn Context,
) -> Reason<'a> {
    let Resource { account, bucket, key, .. } = *resource;
    let (principal, caller) = (requester.principal, Caller::of(requester.identity));
    let mut request = policy::Request { principal, caller, action, account, bucket, key, context };
    if requester.scope.is_some_and(|scope| !scope.allows(&request)) {
        return Reason::OutsideScope;
    }
    let own = match caller.permissions(&request) {
        Ok(own) => own,
        Err(statement) => return Reason::Deny(statement),
    };
    request.caller.permitted = own.grant.is_some();
    // No bucket policy can lock the owner out for good.
    let is_exempt = manages_policy(action) && principal.is_some_and(|principal| principal.owns(account));
    let of_bucket = |statement| Match { policy: "the bucket policy", statement };
    let grant = match resource.policy.filter(|_| !is_exempt).map(|policy| policy.decide(&request)) {
        Some((Decision::Deny, statement)) => return Reason::Deny(of_bucket(statement)),
        Some((Decision::Allow, statement)) => Some(of_bucket(statement)),
        _ => None,
    };
    if own.exceeds_session {
        return Reason::ExceedsSession;
    }
    let is_in = |account: &str| principal.is_some_and(|principal| principal.account == account);
    let lacks_permission = caller.entity().is_some() && own.grant.is_none();
    // Access across accounts needs the consent of both.
    if lacks_permission && !is_in(account) {
        return Reason::NoIdentityPolicy;
    }
    let refusal = match (other_owner(action, resource), own.grant, grant) {
        // The bucket's owner can deny access to another account's object, but cannot grant it.
        (Some(owner), ..) => {
            let owns = |p: &Principal| p.user == owner.user || has_role(p, owner.account, action);
            if principal.is_some_and(owns) || own.grant.is_some() && is_in(owner.account) {
                return Reason::ObjectOwner;
            }
            Reason::ForeignObject
        }
        _ if by_account(requester, action, account) => return Reason::AccountRole,
        (_, Some(grant), _) if is_in(account) => return Reason::Allow(grant),
        (.., Some(_)) if is_restricted(principal, resource) => Reason::PublicAccessBlock,
        (.., Some(grant)) => return Reason::Allow(grant),
        _ if lacks_permission => Reason::NoIdentityPolicy,
        _ => Reason::NoGrant,
    };
    // A grant to an account or to all users does not replace the policies of an IAM user or role.
    let grantee = if lacks_permission { &Requester::default() } else { requester };
    if by_acl(grantee, action, resource, context) { Reason::Acl } else { refusal }
}

/// Whether a `Deny` statement matches. Unlike [`authorize`], this also holds outside the scope of a limited key.
pub fn is_denied(
    requester: &Requester<'_>,
    action: Action,
    resource: &Resource<'_>,
    context: &dyn Context,
) -> bool {
    let reason = decide(&Requester { scope: None, ..*requester }, action, resource, context);
    let is_denied = reason.verdict() == Verdict::Denied;
    if is_denied {
        record::decision(action, resource, reason);
    }
    is_denied
}

/// Decides an STS action on a role. A web identity has no principal.
pub fn may_assume(
    requester: &Requester<'_>,
    action: Action,
    role: &policy::Entity,
    trust: &Policy,
    context: &dyn Context,
) -> bool {
    let (principal, caller, account) =
        (requester.principal, Caller::of(requester.identity), &role.principal.account);
    let mut request =
        policy::Request { principal, caller, action, account, bucket: &role.arn, key: None, context };
    let Ok(own) = caller.permissions(&request) else { return false };
    request.caller.permitted = own.grant.is_some();
    let may_leave =
        own.grant.is_some() || caller.entity().is_none_or(|entity| entity.principal.account == *account);
    requester.scope.is_none()
        && !own.exceeds_session
        && may_leave
        && trust.evaluate(&request) == Decision::Allow
}

/// Decides `iam:PassRole` on a remote that the operator has given to `account`. No bucket policy can grant it.
pub fn may_use_remote(requester: &Requester<'_>, account: &str, arn: &str, context: &dyn Context) -> bool {
    let Some(principal) = requester.principal.filter(|_| requester.scope.is_none()) else { return false };
    let caller = Caller::of(requester.identity);
    let request = policy::Request {
        principal: Some(principal),
        caller,
        action: Action::PassRole,
        account,
        bucket: arn,
        key: None,
        context,
    };
    let Ok(own) = caller.permissions(&request) else { return false };

    !own.exceeds_session && (principal.owns(account) || own.grant.is_some() && principal.account == account)
}

/// Whether only the bucket's own account may perform the action.
pub fn manages_policy(action: Action) -> bool {
    matches!(action, Action::GetBucketPolicy | Action::PutBucketPolicy | Action::DeleteBucketPolicy)
}

/// The permission that an object's own ACL must grant for the action, if that ACL governs it.
pub fn object_permission(action: Action) -> Option<Permission> {
    use Action::*;
    match action {
        GetObject | GetObjectVersion | GetObjectAttributes | GetObjectVersionAttributes => {
            Some(Permission::Read)
        }
        GetObjectAcl | GetObjectVersionAcl => Some(Permission::ReadAcp),
        PutObjectAcl | PutObjectVersionAcl => Some(Permission::WriteAcp),
        _ => None,
    }
}

fn bucket_permission(action: Action, object: Object<'_>) -> Option<Permission> {
    use Action::*;
    match action {
        ListBucket | ListBucketVersions | ListBucketMultipartUploads => Some(Permission::Read),
        PutObject | DeleteObject | AbortMultipartUpload | ListMultipartUploadParts => Some(Permission::Write),
        PutObjectAcl | PutObjectTagging if matches!(object, Object::New) => Some(Permission::Write),
        GetBucketAcl => Some(Permission::ReadAcp),
        PutBucketAcl => Some(Permission::WriteAcp),
        _ => None,
    }
}

/// The object's owner, if that is another account and has the say over this action.
fn other_owner<'a>(action: Action, resource: &Resource<'a>) -> Option<ObjectOwner<'a>> {
    object_permission(action)?;
    ObjectOwner::of(resource.record?, resource.object.record()?)
}

fn has_role(principal: &Principal, account: &str, action: Action) -> bool {
    principal.owns(account) || principal.reads(account) && action.is_read()
}

fn by_account(requester: &Requester<'_>, action: Action, account: &str) -> bool {
    requester.principal.is_some_and(|principal| has_role(principal, account, action))
        || match requester.delegated {
            Delegated::Nothing => false,
            Delegated::Read => {
                matches!(action, Action::GetObject | Action::ListBucket | Action::ListBucketVersions)
            }
            Delegated::Everything => true,
        }
}

/// `RestrictPublicBuckets` confines a public policy to the users of the bucket's account.
fn is_restricted(principal: Option<&Principal>, resource: &Resource<'_>) -> bool {
    resource.policy.is_some_and(Policy::is_public)
        && principal.is_none_or(|principal| principal.account != resource.account)
        && resource.record.is_some_and(|record| PublicAccessBlock::of(record).restrict_public_buckets)
}

fn by_acl(requester: &Requester<'_>, action: Action, resource: &Resource<'_>, context: &dyn Context) -> bool {
    let Some(bucket) = resource.record.filter(|bucket| !Ownership::disables_acls(bucket)) else {
        return false;
    };
    let ignore_public = PublicAccessBlock::of(bucket).ignore_public_acls;
    let grants = |acl: Acl, wanted| {
        let includes = |grantee: &Grantee| match grantee {
            _ if ignore_public && grantee.is_public() => false,
            Grantee::Everyone => true,
            Grantee::Authenticated => requester.principal.is_some(),
            Grantee::User(id) => requester.principal.is_some_and(|p| p.is_named(id, resource.account)),
            Grantee::BucketOwner => by_account(requester, action, resource.account),
            // An owner needs no grant, and Kodiak delivers no logs.
            Grantee::Owner | Grantee::LogDelivery => false,
        };
        acl.grants.iter().any(|grant| grant.permission.includes(wanted) && includes(&grant.grantee))
    };
    let container = |header, lists: bool, public: bool| {
        let list = AccessList::parse(bucket.header(header).unwrap_or(""));
        let list = if ignore_public || !public { list.without_public() } else { list };
        requester.principal.is_some_and(|principal| list.names(principal, resource.account))
            || (!lists || list.listings()) && list.allows_referrer(context.header("referer"))
    };
    match (bucket_permission(action, resource.object), object_permission(action)) {
        (Some(wanted), _) => {
            grants(Acl::beyond_container_acl(bucket), wanted)
                || wanted == Permission::Read && container(container_acl::READ, true, true)
                || wanted == Permission::Write && container(container_acl::WRITE, false, true)
        }
        (None, Some(wanted)) => {
            // The container ACL covers current objects only.
            let inherits = |public| {
                matches!(action, Action::GetObject | Action::GetObjectAttributes)
                    && container(container_acl::READ, false, public)
            };
            let record = resource.object.record();
            match record.and_then(Acl::own) {
                Some(acl) => grants(acl, wanted) || record.is_some_and(Acl::keeps_readers) && inherits(false),
                None => inherits(true),
            }
        }
        (None, None) => false,
    }
}
