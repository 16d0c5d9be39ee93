//! S3's ACLs, and how a bucket's ACL relates to its Swift container ACL.
//!
//! An ACL is stored as `PERMISSION grantee` items separated by commas. A bucket ACL may be *mirrored*: the grants that
//! Swift can express are also written to the container ACL and count only while they are there. A Swift client can
//! then see and revoke them, and objects without an ACL inherit them.

use kodiak_storage_api::{Directory, ObjectRecord};

use super::container_acl::{ANY_USER, AccessList, READ, WRITE};
use super::{OBJECT_OWNER, Ownership, PublicAccessBlock};

pub const OBJECT_ACL: &str = "x-object-sysmeta-s3-acl";
const BUCKET_ACL: &str = "x-container-sysmeta-s3-acl";
/// The first item of a stored ACL, so that an empty ACL differs from none.
const PLAIN: &str = "plain";
const MIRRORED: &str = "mirrored";
/// An object ACL that leaves the users who are named in the container's read ACL their access.
const WITH_READERS: &str = "with-readers";
/// Prefixes the headers that are set aside while an object is in an archive container.
const ARCHIVED: &str = "x-object-sysmeta-s3-archived-";

/// Sets aside the owner and ACL of an object that is copied to its container's archive, where they must not apply.
pub(crate) fn archive_acl(headers: &mut Vec<(String, String)>) {
    let had_acl = headers.iter().any(|(name, _)| name == OBJECT_ACL);
    headers.retain(|(name, _)| !name.starts_with(ARCHIVED));
    for (name, _) in headers.iter_mut().filter(|(name, _)| name == OBJECT_ACL || name == OBJECT_OWNER) {
        name.insert_str(0, ARCHIVED);
    }
    if had_acl {
        headers.push((OBJECT_ACL.into(), Acl::private().encode_with_readers()));
    }
}

/// Undoes [`archive_acl`].
pub(crate) fn restore_acl(headers: &mut Vec<(String, String)>) {
    headers.retain(|(name, _)| name != OBJECT_ACL && name != OBJECT_OWNER);
    for (name, _) in headers.iter_mut().filter(|(name, _)| name.starts_with(ARCHIVED)) {
        name.replace_range(..ARCHIVED.len(), "");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    Read,
    Write,
    ReadAcp,
    WriteAcp,
    FullControl,
}

impl Permission {
    const SINGLE: [Permission; 4] =
        [Permission::Read, Permission::Write, Permission::ReadAcp, Permission::WriteAcp];

    pub fn name(self) -> &'static str {
        match self {
            Permission::Read => "READ",
            Permission::Write => "WRITE",
            Permission::ReadAcp => "READ_ACP",
            Permission::WriteAcp => "WRITE_ACP",
            Permission::FullControl => "FULL_CONTROL",
        }
    }

    pub fn parse(name: &str) -> Option<Permission> {
        Permission::SINGLE.into_iter().chain([Permission::FullControl]).find(|known| known.name() == name)
    }

    pub(super) fn includes(self, other: Permission) -> bool {
        self == other || self == Permission::FullControl
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grantee {
    /// The owner of the bucket or object that has the ACL.
    Owner,
    /// The bucket's owner, in the ACL of an object that another account owns.
    BucketOwner,
    Everyone,
    Authenticated,
    LogDelivery,
    /// `account:user`, where one part may be `*`.
    User(String),
}

impl Grantee {
    pub fn is_public(&self) -> bool {
        matches!(self, Grantee::Everyone | Grantee::Authenticated)
    }

    fn encode(&self) -> &str {
        match self {
            Grantee::Owner => "owner",
            Grantee::BucketOwner => "bucket-owner",
            Grantee::Everyone => "everyone",
            Grantee::Authenticated => ANY_USER,
            Grantee::LogDelivery => "log-delivery",
            Grantee::User(id) => id,
        }
    }

    fn decode(stored: &str) -> Option<Grantee> {
        use Grantee::*;
        let fixed = [Owner, BucketOwner, Everyone, Authenticated, LogDelivery];
        let fixed = fixed.into_iter().find(|grantee| grantee.encode() == stored);
        fixed.or_else(|| stored.contains(':').then(|| User(stored.to_owned())))
    }

    /// The container ACL element that gives this grantee the permission, if Swift has one.
    fn element(&self, permission: Permission) -> Option<&str> {
        match (self, permission) {
            (Grantee::Everyone, Permission::Read) => Some(".r:*,.rlistings"),
            (Grantee::Authenticated | Grantee::User(_), Permission::Read | Permission::Write) => {
                Some(self.encode())
            }
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub grantee: Grantee,
    pub permission: Permission,
}

impl Grant {
    pub fn new(grantee: Grantee, permission: Permission) -> Grant {
        Grant { grantee, permission }
    }

    /// The grant as single permissions.
    fn split(&self) -> impl Iterator<Item = Grant> {
        let included = Permission::SINGLE.into_iter().filter(|single| self.permission.includes(*single));
        included.map(|permission| Grant::new(self.grantee.clone(), permission))
    }

    fn element(&self) -> Option<&str> {
        self.grantee.element(self.permission)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acl {
    pub grants: Vec<Grant>,
}

impl Acl {
    pub fn private() -> Acl {
        Acl { grants: vec![Grant::new(Grantee::Owner, Permission::FullControl)] }
    }

    pub fn is_public(&self) -> bool {
        self.grants.iter().any(|grant| grant.grantee.is_public())
    }

    pub fn is_readable_by_everyone(&self) -> bool {
        self.grants.contains(&Grant::new(Grantee::Everyone, Permission::Read))
    }

    /// Whether it grants anything beyond the owners of the object and the bucket.
    pub fn is_shared(&self) -> bool {
        self.grants.iter().any(|grant| !matches!(grant.grantee, Grantee::Owner | Grantee::BucketOwner))
    }

    /// Whether both have the same grants, in any order.
    pub fn same_as(&self, other: &Acl) -> bool {
        let within = |a: &Acl, b: &Acl| a.grants.iter().all(|grant| b.grants.contains(grant));
        within(self, other) && within(other, self)
    }

    pub fn encode(&self) -> String {
        self.encode_as(PLAIN)
    }

    pub fn encode_with_readers(&self) -> String {
        self.encode_as(WITH_READERS)
    }

    /// Whether the object's own ACL is extended by the users in the container's read ACL.
    pub(super) fn keeps_readers(object: &ObjectRecord) -> bool {
        object.header(OBJECT_ACL).is_some_and(|stored| stored.starts_with(WITH_READERS))
    }

    /// An object's stored ACL without its public grants.
    pub(crate) fn without_public(stored: &str) -> String {
        let mut acl = Acl::decode(stored);
        acl.grants.retain(|grant| !grant.grantee.is_public());
        acl.encode_as(if stored.starts_with(WITH_READERS) { WITH_READERS } else { PLAIN })
    }

    /// A stored ACL without the grants that `object` does not have yet. `inherited` is its bucket's.
    pub(crate) fn without_new_grants(stored: &str, object: &ObjectRecord, inherited: &Acl) -> String {
        let own = Acl::own(object);
        let had_readers = own.is_none() || Acl::keeps_readers(object);
        let held = own.as_ref().unwrap_or(inherited);
        let is_held = |grant: &Grant| {
            held.grants
                .iter()
                .any(|old| old.grantee == grant.grantee && old.permission.includes(grant.permission))
        };

        let mut acl = Acl::decode(stored);
        acl.grants
            .retain(|grant| matches!(grant.grantee, Grantee::Owner | Grantee::BucketOwner) || is_held(grant));
        acl.encode_as(if had_readers && stored.starts_with(WITH_READERS) { WITH_READERS } else { PLAIN })
    }

    /// Whether the object's ACL admits other users than it would without one.
    pub fn differs_from_inherited(bucket: &Directory, object: &ObjectRecord) -> bool {
        let shared = |acl: Acl| {
            let mut acl = acl.effective(bucket);
            acl.grants.retain(|grant| !matches!(grant.grantee, Grantee::Owner | Grantee::BucketOwner));
            acl
        };
        !shared(Acl::of_object(bucket, object)).same_as(&shared(Acl::inherited(bucket)))
    }

    fn encode_as(&self, kind: &str) -> String {
        let mut text = kind.to_owned();
        for Grant { grantee, permission } in &self.grants {
            text.extend([",", permission.name(), " ", grantee.encode()]);
        }
        text
    }

    /// An item that cannot be read grants nothing.
    fn decode(stored: &str) -> Acl {
        let grant = |item: &str| {
            let (permission, grantee) = item.split_once(' ')?;
            Some(Grant::new(Grantee::decode(grantee)?, Permission::parse(permission)?))
        };
        Acl { grants: stored.split(',').filter_map(grant).collect() }
    }

    /// The ACL that is stored with an object.
    pub fn own(object: &ObjectRecord) -> Option<Acl> {
        object.header(OBJECT_ACL).map(Acl::decode)
    }

    /// The stored grants of a bucket that do not depend on its container ACL.
    pub(super) fn beyond_container_acl(bucket: &Directory) -> Acl {
        let stored = bucket.header(BUCKET_ACL).unwrap_or("");
        let acl = Acl::decode(stored);
        if !stored.starts_with(MIRRORED) {
            return acl;
        }
        let singles = acl.grants.iter().flat_map(Grant::split);
        Acl { grants: singles.filter(|grant| grant.element().is_none()).collect() }
    }

    /// The owner's grant, and the elements of a container ACL that S3 can express.
    fn of_container(read: &str, write: &str) -> Acl {
        let mut acl = Acl::private();
        for (text, permission) in [(read, Permission::Read), (write, Permission::Write)] {
            let list = AccessList::parse(text);
            let everyone = list.has_any_referrer().then_some(Grantee::Everyone);
            let grantees = everyone.into_iter().chain(list.users().filter_map(Grantee::decode));
            acl.grants.extend(grantees.map(|grantee| Grant::new(grantee, permission)));
        }
        acl
    }

    /// The ACL of a bucket, including what was granted through Swift.
    pub fn of_bucket(bucket: &Directory) -> Acl {
        let swift = Acl::of_container(bucket.header(READ).unwrap_or(""), bucket.header(WRITE).unwrap_or(""));
        let Some(stored) = bucket.header(BUCKET_ACL) else { return swift };
        let holds = |single: &Grant| {
            !stored.starts_with(MIRRORED) || single.element().is_none() || swift.grants.contains(single)
        };
        let mut grants = Vec::new();
        for grant in Acl::decode(stored).grants {
            if grant.split().all(|single| holds(&single)) {
                grants.push(grant);
            } else {
                grants.extend(grant.split().filter(holds));
            }
        }
        for grant in swift.grants.iter().filter(|grant| grant.grantee != Grantee::Owner) {
            if !grants.iter().flat_map(Grant::split).any(|single| single == *grant) {
                grants.push(grant.clone());
            }
        }
        Acl { grants }
    }

    /// The ACL of an object that has none of its own.
    pub fn inherited(bucket: &Directory) -> Acl {
        Acl::of_container(bucket.header(READ).unwrap_or(""), "")
    }

    pub fn of_object(bucket: &Directory, object: &ObjectRecord) -> Acl {
        let Some(mut acl) = Acl::own(object) else { return Acl::inherited(bucket) };
        if Acl::keeps_readers(object) {
            let inherited = Acl::inherited(bucket).grants.into_iter();
            acl.grants.extend(inherited.filter(|grant| matches!(grant.grantee, Grantee::User(_))));
        }
        acl
    }

    /// The grants that the bucket's settings leave in force.
    pub fn effective(mut self, bucket: &Directory) -> Acl {
        if Ownership::disables_acls(bucket) {
            return Acl::private();
        }
        if PublicAccessBlock::of(bucket).ignore_public_acls {
            self.grants.retain(|grant| !grant.grantee.is_public());
        }
        self
    }

    /// The container headers that make this the bucket's ACL. It replaces the container ACL in any case.
    pub fn bucket_headers(&self, mirrored: bool) -> BucketHeaders {
        let list = |permission| {
            let granted =
                self.grants.iter().filter(|grant| mirrored && grant.permission.includes(permission));
            let mut elements: Vec<_> =
                granted.filter_map(|grant| grant.grantee.element(permission)).collect();
            elements.sort_unstable();
            elements.dedup();
            elements.join(",")
        };
        let (read, write) = (list(Permission::Read), list(Permission::Write));
        let stored = match self.same_as(&Acl::of_container(&read, &write)) {
            true => String::new(),
            false => self.encode_as(if mirrored { MIRRORED } else { PLAIN }),
        };
        BucketHeaders { read, write, stored }
    }
}

/// A bucket's ACL in its stored form.
pub struct BucketHeaders {
    read: String,
    write: String,
    stored: String,
}

impl BucketHeaders {
    /// Whether a node that knows only container ACLs enforces all of it.
    pub fn is_container_acl(&self) -> bool {
        self.stored.is_empty()
    }

    /// Changes to the container's headers. An empty value removes the header.
    pub fn changes(self) -> Vec<(String, String)> {
        vec![(READ.into(), self.read), (WRITE.into(), self.write), (BUCKET_ACL.into(), self.stored)]
    }
}
