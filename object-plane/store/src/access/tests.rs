use std::net::Ipv4Addr;

use kodiak_storage_api::{HeaderValue, Layout, PolicyIndex, Timestamp};

use super::*;
use crate::request::Client;
use crate::store::BucketSetting;

struct NoFacts;

impl Context for NoFacts {
    fn client(&self) -> Client {
        Client { address: Ipv4Addr::LOCALHOST.into(), secure: false }
    }

    fn now(&self) -> Timestamp {
        Timestamp::ZERO
    }

    fn header(&self, _: &str) -> Option<&str> {
        None
    }

    fn query(&self, _: &str) -> Option<&str> {
        None
    }
}

fn owner_of(account: &str) -> Principal {
    Principal {
        user: format!("{account}:u"),
        account: format!("AUTH_{account}"),
        owner: true,
        ..Principal::default()
    }
}

fn set(bucket: &mut Directory, name: &str, value: &str) {
    bucket.headers.insert(name.into(), HeaderValue { value: value.into(), timestamp: Timestamp::ZERO });
}

fn bucket_with(acl: &Acl, mirrored: bool) -> Directory {
    let mut bucket = Directory {
        name: "AUTH_a/b".into(),
        created: Timestamp::ZERO,
        deleted: Timestamp::ZERO,
        policy: PolicyIndex(0),
        headers: Default::default(),
    };
    for (name, value) in acl.bucket_headers(mirrored).changes() {
        set(&mut bucket, &name, &value);
    }
    bucket
}

fn object(headers: &[(&str, &str)]) -> ObjectRecord {
    ObjectRecord {
        timestamp: Timestamp::ZERO,
        size: 0,
        etag: String::new(),
        content_type: String::new(),
        headers: headers.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        listing: Vec::new(),
        expires_at: None,
        layout: Layout::Inline,
    }
}

fn granting(grantee: Grantee, permission: Permission) -> Acl {
    let mut acl = Acl::private();
    acl.grants.push(Grant::new(grantee, permission));
    acl
}

fn verdict(
    principal: Option<&Principal>,
    action: Action,
    bucket: &Directory,
    record: &ObjectRecord,
) -> Verdict {
    let policy = bucket.header(Policy::HEADER).map(|text| Policy::decode(text).unwrap());
    let resource = Resource {
        account: "AUTH_a",
        bucket: "b",
        key: action.name().contains("Object").then_some("k"),
        record: Some(bucket),
        policy: policy.as_ref(),
        object: Object::Stored(record),
    };
    authorize(&Requester { principal, ..Requester::default() }, action, &resource, &NoFacts)
}

fn set_policy(bucket: &mut Directory, effect: &str) {
    let statement = format!(
        r#"{{"Effect":"{effect}","Principal":"*","Action":"s3:*","Resource":["arn:aws:s3:::b","arn:aws:s3:::b/*"]}}"#
    );
    set(bucket, Policy::HEADER, &format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#));
}

#[test]
fn public_read_is_stored_as_the_container_acl_alone() {
    let public = granting(Grantee::Everyone, Permission::Read);
    assert!(
        public.bucket_headers(true).is_container_acl()
            && Acl::private().bucket_headers(false).is_container_acl()
    );
    assert_eq!(bucket_with(&public, true).header(container_acl::READ), Some(".r:*,.rlistings"));
}

#[test]
fn objects_inherit_only_a_mirrored_acl_and_only_without_their_own() {
    let public = granting(Grantee::Everyone, Permission::Read);
    let (plain, private) = (object(&[]), object(&[(OBJECT_ACL, &Acl::private().encode())]));
    for (mirrored, read) in [(true, Verdict::Allowed), (false, Verdict::NotGranted)] {
        let bucket = bucket_with(&public, mirrored);
        assert_eq!(verdict(None, Action::ListBucket, &bucket, &plain), Verdict::Allowed);
        assert_eq!(verdict(None, Action::GetObject, &bucket, &plain), read);
        assert_eq!(verdict(None, Action::GetObjectVersion, &bucket, &plain), Verdict::NotGranted);
        assert_eq!(verdict(None, Action::GetObject, &bucket, &private), Verdict::NotGranted);
    }
}

#[test]
fn swift_revokes_the_mirrored_part_of_a_grant() {
    let (guest, plain) = (owner_of("g"), object(&[]));
    let full = granting(Grantee::User("g:u".into()), Permission::FullControl);
    let mut bucket = bucket_with(&full, true);
    assert_eq!(Acl::of_bucket(&bucket), full);
    set(&mut bucket, container_acl::WRITE, "");
    assert_eq!(verdict(Some(&guest), Action::PutObject, &bucket, &plain), Verdict::NotGranted);
    assert_eq!(verdict(Some(&guest), Action::GetBucketAcl, &bucket, &plain), Verdict::Allowed);
    let shown: Vec<_> = Acl::of_bucket(&bucket).grants.iter().map(|grant| grant.permission.name()).collect();
    assert_eq!(shown, ["FULL_CONTROL", "READ", "READ_ACP", "WRITE_ACP"]);
}

#[test]
fn a_deny_binds_the_owner_except_for_the_policy_itself() {
    let (owner, plain) = (owner_of("a"), object(&[]));
    let mut bucket = bucket_with(&granting(Grantee::Everyone, Permission::Read), true);
    set_policy(&mut bucket, "Deny");
    assert_eq!(verdict(None, Action::GetObject, &bucket, &plain), Verdict::Denied);
    assert_eq!(verdict(Some(&owner), Action::GetObject, &bucket, &plain), Verdict::Denied);
    assert_eq!(verdict(Some(&owner), Action::DeleteBucketPolicy, &bucket, &plain), Verdict::Allowed);
}

#[test]
fn a_policy_does_not_grant_another_accounts_object_until_ownership_is_enforced() {
    let (owner, writer, theirs) = (owner_of("a"), owner_of("w"), object(&[(OBJECT_OWNER, "AUTH_w/w:u")]));
    let mut bucket = bucket_with(&Acl::private(), true);
    set_policy(&mut bucket, "Allow");
    assert_eq!(verdict(Some(&writer), Action::GetObject, &bucket, &theirs), Verdict::Allowed);
    assert_eq!(verdict(Some(&owner), Action::GetObject, &bucket, &theirs), Verdict::NotGranted);
    assert_eq!(verdict(Some(&owner), Action::DeleteObject, &bucket, &theirs), Verdict::Allowed);
    set(&mut bucket, Ownership::HEADER, "BucketOwnerEnforced");
    assert_eq!(verdict(None, Action::GetObject, &bucket, &theirs), Verdict::Allowed);
}
