//! Reads the ACL of a request: a canned ACL, grant headers, or an `AccessControlPolicy` document.

use http::StatusCode;
use kodiak_storage_api::Directory;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::access::{Acl, Grant, Grantee, ObjectOwner, Ownership, Permission, PublicAccessBlock};
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::xml;

pub(super) const BUCKET_OWNER_FULL_CONTROL: &str = "bucket-owner-full-control";
const MAX_GRANTS: usize = 100;
/// The longest user ID, in bytes. Two Keystone IDs take 65.
const MAX_ID: usize = 160;

pub(in crate::s3) const GROUPS: [(&str, Grantee); 3] = [
    ("http://acs.amazonaws.com/groups/global/AllUsers", Grantee::Everyone),
    ("http://acs.amazonaws.com/groups/global/AuthenticatedUsers", Grantee::Authenticated),
    ("http://acs.amazonaws.com/groups/s3/LogDelivery", Grantee::LogDelivery),
];
const GRANT_HEADERS: [(&str, Permission); 5] = [
    ("x-amz-grant-read", Permission::Read),
    ("x-amz-grant-write", Permission::Write),
    ("x-amz-grant-read-acp", Permission::ReadAcp),
    ("x-amz-grant-write-acp", Permission::WriteAcp),
    ("x-amz-grant-full-control", Permission::FullControl),
];

/// The owners of the resource whose ACL is read or written.
#[derive(Clone, Copy)]
pub(in crate::s3) struct Owners<'a> {
    /// The bucket's owner, with the ID that this client sees.
    pub(in crate::s3) bucket: ObjectOwner<'a>,
    /// Set for an object that another account owns.
    pub(in crate::s3) object: Option<ObjectOwner<'a>>,
}

impl<'a> Owners<'a> {
    pub(in crate::s3) fn of_bucket(call: &'a Call) -> Owners<'a> {
        Owners::of_object(call, None)
    }

    pub(in crate::s3) fn of_object(call: &'a Call, object: Option<ObjectOwner<'a>>) -> Owners<'a> {
        Owners { bucket: ObjectOwner { account: call.account(), user: call.owner_id() }, object }
    }

    pub(in crate::s3) fn owner(self) -> ObjectOwner<'a> {
        self.object.unwrap_or(self.bucket)
    }

    fn grantee(self, id: &str) -> Result<Grantee, S3Error> {
        let is = |owner: ObjectOwner<'_>| id == owner.user || id == owner.account;
        if is(self.owner()) {
            return Ok(Grantee::Owner);
        }
        if is(self.bucket) {
            return Ok(Grantee::BucketOwner);
        }
        let user = match id.strip_prefix("AUTH_") {
            Some(account) if !id.contains(':') => format!("{account}:*"),
            _ => id.to_owned(),
        };
        // The ID becomes an element of a Swift container ACL, where a leading dot and commas have a meaning.
        let plain = !user.starts_with('.') && !user.contains(|c: char| c == ',' || c.is_control());
        let named =
            user.split_once(':').is_some_and(|(account, name)| !account.is_empty() && !name.is_empty());
        if plain && named && user.len() <= MAX_ID && user != "*:*" && user.trim() == user {
            return Ok(Grantee::User(user));
        }
        let message = "Invalid id. Use ACCOUNT:USER for a user, or ACCOUNT:* for all users of an account.";
        Err(S3Error::invalid_argument(message)
            .with("ArgumentName", "CanonicalUser/ID")
            .with("ArgumentValue", id))
    }
}

fn group(uri: &str) -> Result<Grantee, S3Error> {
    let unknown = || {
        S3Error::invalid_argument("Invalid group uri")
            .with("ArgumentName", "Group/URI")
            .with("ArgumentValue", uri)
    };
    GROUPS.into_iter().find(|(known, _)| *known == uri).map(|(_, group)| group).ok_or_else(unknown)
}

fn by_email(address: &str) -> S3Error {
    let message = "Users cannot be found by email address. Grant access to the ID ACCOUNT:USER instead.";
    S3Error::new(StatusCode::BAD_REQUEST, "UnresolvableGrantByEmailAddress", message)
        .with("EmailAddress", address)
}

pub(in crate::s3) fn disabled() -> S3Error {
    let message = "ACLs are disabled, because the bucket's object ownership is BucketOwnerEnforced.";
    S3Error::new(StatusCode::BAD_REQUEST, "AccessControlListNotSupported", message)
}

/// Refuses an ACL that the bucket's ownership controls or public access block forbid.
pub(in crate::s3) fn check_allowed(bucket: &Directory, acl: &Acl) -> Result<(), S3Error> {
    if Ownership::disables_acls(bucket) {
        return Err(disabled());
    }
    if acl.is_public() && PublicAccessBlock::of(bucket).block_public_acls {
        return Err(S3Error::denied("The bucket's BlockPublicAcls setting forbids public ACLs."));
    }
    Ok(())
}

/// `bucket-owner-full-control`, for an object that the bucket's account or another account owns.
pub(super) fn full_control_for_bucket_owner(other_owner: bool) -> Acl {
    let mut acl = Acl::private();
    acl.grants.extend(other_owner.then_some(Grant::new(Grantee::BucketOwner, Permission::FullControl)));
    acl
}

fn canned(name: &str, owners: Owners<'_>) -> Result<Acl, S3Error> {
    use Permission::{Read, ReadAcp, Write};
    let other_owner = owners.object.is_some();
    let (grantee, permissions): (_, &[Permission]) = match name {
        "public-read" => (Grantee::Everyone, &[Read]),
        "public-read-write" => (Grantee::Everyone, &[Read, Write]),
        "authenticated-read" => (Grantee::Authenticated, &[Read]),
        "log-delivery-write" => (Grantee::LogDelivery, &[Write, ReadAcp]),
        "bucket-owner-read" if other_owner => (Grantee::BucketOwner, &[Read]),
        BUCKET_OWNER_FULL_CONTROL => return Ok(full_control_for_bucket_owner(other_owner)),
        // The other grantee of `aws-exec-read` is Amazon EC2.
        "private" | "bucket-owner-read" | "aws-exec-read" => return Ok(Acl::private()),
        _ => {
            return Err(S3Error::invalid_argument("The canned ACL does not exist.")
                .with("ArgumentName", "x-amz-acl")
                .with("ArgumentValue", name));
        }
    };
    let mut acl = Acl::private();
    let added = permissions.iter().map(|permission| Grant::new(grantee.clone(), *permission));
    // Groups come first, as in Ceph's responses.
    let at = if grantee == Grantee::BucketOwner { 1 } else { 0 };
    acl.grants.splice(at..at, added);
    Ok(acl)
}

/// The grantees of a header such as `id="a:b", uri="http://..."`.
fn grantees(header: &str, value: &str, owners: Owners<'_>) -> Result<Vec<Grantee>, S3Error> {
    let malformed = || {
        S3Error::invalid_argument("A grantee must have the form id=\"...\" or uri=\"...\".")
            .with("ArgumentName", header)
            .with("ArgumentValue", value)
    };
    let grantee = |item: &str| {
        let (kind, name) = item.split_once('=').ok_or_else(malformed)?;
        let name = name.trim().trim_matches('"');
        match kind.trim().to_ascii_lowercase().as_str() {
            "id" => owners.grantee(name),
            "uri" => group(name),
            "emailaddress" => Err(by_email(name)),
            _ => Err(malformed()),
        }
    };
    value.split(',').take(MAX_GRANTS + 1).map(grantee).collect()
}

/// A policy condition sees only the first value of a header, so there must not be a second.
fn single<'a>(call: &'a Call, header: &str) -> Result<Option<&'a str>, S3Error> {
    if !crate::http::has_header(&call.headers, header) {
        return Ok(None);
    }
    match (call.headers.get_all(header).iter().count(), call.header(header)) {
        (1, Some(value)) => Ok(Some(value)),
        _ => Err(S3Error::invalid_argument("Send the header once, as UTF-8.").with("ArgumentName", header)),
    }
}

fn limited(grants: Vec<Grant>) -> Result<Acl, S3Error> {
    if grants.len() > MAX_GRANTS {
        let message = format!("An ACL can have at most {MAX_GRANTS} grants.");
        return Err(S3Error::new(StatusCode::BAD_REQUEST, "MalformedACLError", message));
    }
    Ok(Acl { grants })
}

/// The ACL in the request's headers.
pub(in crate::s3) fn requested(call: &Call, owners: Owners<'_>) -> Result<Option<Acl>, S3Error> {
    let mut grants = Vec::new();
    for (header, permission) in GRANT_HEADERS {
        if let Some(value) = single(call, header)? {
            let named = grantees(header, value, owners)?;
            grants.extend(named.into_iter().map(|grantee| Grant::new(grantee, permission)));
        }
    }
    match (single(call, "x-amz-acl")?, grants.is_empty()) {
        (None, true) => Ok(None),
        (None, false) => limited(grants).map(Some),
        (Some(name), true) => canned(name, owners).map(Some),
        (Some(_), false) => Err(S3Error::invalid_request("Specify a canned ACL or grant headers, not both.")),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(rename = "AccessControlList")]
    list: List,
    #[serde(rename = "Owner")]
    owner: Option<Party>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    #[serde(rename = "Grant", default)]
    grants: Vec<Item>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Item {
    #[serde(rename = "Grantee")]
    grantee: Party,
    #[serde(rename = "Permission")]
    permission: String,
}

/// An owner or a grantee. The element that is present determines the type.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Party {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "URI")]
    uri: Option<String>,
    #[serde(rename = "EmailAddress")]
    email: Option<String>,
    #[serde(rename = "DisplayName")]
    _name: Option<IgnoredAny>,
    /// MinIO's SDK sends the type as an element too.
    #[serde(rename = "Type")]
    _kind_element: Option<IgnoredAny>,
}

/// Parses an `AccessControlPolicy` document.
pub(in crate::s3) fn parse(text: &[u8], owners: Owners<'_>) -> Result<Acl, S3Error> {
    let document: Document =
        xml::parse_root(text, "AccessControlPolicy").map_err(|_| S3Error::malformed_acl())?;
    fn given(text: &Option<String>) -> Option<&str> {
        text.as_deref().map(str::trim).filter(|text| !text.is_empty())
    }
    let grant = |Item { grantee, permission }: &Item| {
        let permission = Permission::parse(permission.trim()).ok_or_else(S3Error::malformed_acl)?;
        let grantee = match (given(&grantee.id), given(&grantee.uri), given(&grantee.email)) {
            (Some(id), None, _) => owners.grantee(id)?,
            (None, Some(uri), None) => group(uri)?,
            (None, None, Some(address)) => return Err(by_email(address)),
            _ => return Err(S3Error::malformed_acl()),
        };
        Ok(Grant::new(grantee, permission))
    };
    let acl =
        limited(document.list.grants.iter().take(MAX_GRANTS + 1).map(grant).collect::<Result<_, _>>()?)?;
    match document.owner.as_ref().and_then(|owner| given(&owner.id)) {
        Some(id) if owners.grantee(id) != Ok(Grantee::Owner) => {
            Err(S3Error::denied("An ACL cannot change the owner."))
        }
        _ => Ok(acl),
    }
}

const EXAMPLE_OWNERS: Owners<'static> =
    Owners { bucket: ObjectOwner { account: "AUTH_a", user: "a:me" }, object: None };

/// Parses the input as a document and as a grant header, for the fuzzer.
pub(in crate::s3) fn fuzz(input: &[u8]) {
    if let Ok(acl) = parse(input, EXAMPLE_OWNERS) {
        assert_eq!(acl.encode().split(',').count(), acl.grants.len() + 1);
    }
    let _ = grantees("x-amz-grant-read", &String::from_utf8_lossy(input), EXAMPLE_OWNERS);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(grants: &[(&str, &str)]) -> Result<Vec<Grant>, &'static str> {
        let item = |(grantee, permission): &(&str, &str)| {
            format!(
                "<Grant><Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"x\">{grantee}\
                 </Grantee><Permission>{permission}</Permission></Grant>"
            )
        };
        let text = format!(
            "<AccessControlPolicy xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Owner><ID>a:me</ID></Owner>\
             <AccessControlList>{}</AccessControlList></AccessControlPolicy>",
            grants.iter().map(item).collect::<String>()
        );
        parse(text.as_bytes(), EXAMPLE_OWNERS).map(|acl| acl.grants).map_err(|error| error.code)
    }

    #[test]
    fn a_document_names_users_accounts_and_groups() {
        let everyone = format!("<URI>{}</URI>", GROUPS[0].0);
        let grants = [
            ("<ID>a:me</ID><DisplayName>me</DisplayName>", "FULL_CONTROL"),
            ("<ID>AUTH_b</ID>", "WRITE"),
            (everyone.as_str(), "READ"),
        ];
        let expected = vec![
            Grant::new(Grantee::Owner, Permission::FullControl),
            Grant::new(Grantee::User("b:*".into()), Permission::Write),
            Grant::new(Grantee::Everyone, Permission::Read),
        ];
        assert_eq!(parsed(&grants), Ok(expected));
    }

    #[test]
    fn an_id_cannot_smuggle_in_a_container_acl_element() {
        for id in [".r:*", "b:c,.r:*", "*:*", "AUTH_*", "role", ":x", "b:"] {
            assert_eq!(parsed(&[(&format!("<ID>{id}</ID>"), "READ")]), Err("InvalidArgument"), "{id}");
        }
    }

    #[test]
    fn malformed_documents_are_refused() {
        for grant in
            [("<ID>b:c</ID>", "EVERYTHING"), ("", "READ"), ("<ID>b:c</ID><Until>May</Until>", "READ")]
        {
            assert_eq!(parsed(&[grant]), Err("MalformedACLError"), "{grant:?}");
        }
        assert_eq!(parsed(&[("<ID>b:c</ID>", "READ"); MAX_GRANTS + 1]), Err("MalformedACLError"));
        assert!(parse(b"<AccessControlPolicy/>", EXAMPLE_OWNERS).is_err());
    }
}
