//! Authorizes uploads, and decides the owner and ACL of the new object.

use kodiak_storage_api::Directory;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::grants::{self, Owners};
use super::{Check, facts, minio, require};
use crate::access::{
    Acl, Grantee, LISTED_OWNER, OBJECT_ACL, OBJECT_OWNER, Object, ObjectOwner, Ownership, Verdict,
    decode_tags,
};
use crate::http::has_expiry;
use crate::policy::Action;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::operation::Operation;
use crate::store::{BucketNames, NewObject};

/// Stored with a multipart upload that policies apply to: its options and [`INITIATOR`], as a query string.
const UPLOAD_FACTS: &str = "x-object-sysmeta-s3-upload-facts";
const INITIATOR: &str = "initiator";

/// The action that each upload option needs besides `PutObject`.
const OPTION_ACTIONS: [(&str, Action); 4] = [
    ("x-amz-tagging", Action::PutObjectTagging),
    ("x-amz-object-lock-mode", Action::PutObjectRetention),
    ("x-amz-object-lock-retain-until-date", Action::PutObjectRetention),
    ("x-amz-object-lock-legal-hold", Action::PutObjectLegalHold),
];

/// Gives a new object the owner and ACL that authorization has decided.
pub(in crate::s3) fn stamp(call: &Call, object: &mut NewObject) {
    object.headers.retain(|(name, _)| !matches!(name.as_str(), OBJECT_ACL | OBJECT_OWNER | UPLOAD_FACTS));
    object.headers.extend(call.stamp.iter().cloned());
    list_owner(object);
}

/// Prepares an object that has taken over the headers of its multipart upload.
pub(in crate::s3) fn complete(object: &mut NewObject) {
    object.headers.retain(|(name, _)| name != UPLOAD_FACTS);
    list_owner(object);
}

fn list_owner(object: &mut NewObject) {
    object.listing.retain(|(name, _)| name != LISTED_OWNER);
    let stored = object.headers.iter().find(|(name, _)| name == OBJECT_OWNER);
    if let Some(owner) = stored.and_then(|(_, stored)| ObjectOwner::decode(stored)) {
        object.listing.push((LISTED_OWNER.into(), owner.user.into()));
    }
}

/// The writer, if the writer's account rather than the bucket's will own the object.
fn writer<'a>(call: &'a Call, bucket: &Directory) -> Option<ObjectOwner<'a>> {
    let principal = &call.principal;
    let own = call.is_anonymous() || principal.account == call.account() || principal.reseller_admin;
    let handed_over = || {
        Ownership::of(bucket) == Some(Ownership::BucketOwnerPreferred)
            && call.header("x-amz-acl") == Some(grants::BUCKET_OWNER_FULL_CONTROL)
    };
    (!own && !handed_over()).then_some(ObjectOwner { account: &principal.account, user: &principal.user })
}

fn recorded_facts(call: &Call) -> String {
    let options = facts::UPLOAD_OPTIONS.into_iter().filter_map(|name| Some((name, call.header(name)?)));
    let pairs = options.chain([(INITIATOR, call.principal.user.as_str())]);
    let pairs = pairs.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
    pairs.collect::<Vec<_>>().join("&")
}

impl S3Front {
    /// Authorizes PutObject, CopyObject or CreateMultipartUpload, and prepares [`stamp`].
    pub(super) async fn authorize_upload(
        &self,
        call: &mut Call,
        operation: Operation,
    ) -> Result<(), S3Error> {
        let bucket = self.bucket_record(call).await?;
        let decide =
            |action| Check { object: Object::New, ..Check::of(call, action) }.decide(&self.store, call);
        require(decide(Action::PutObject))?;
        for (header, action) in OPTION_ACTIONS {
            if call.header(header).is_some_and(|value| !value.is_empty()) {
                match decide(action) {
                    Verdict::NotGranted if action == Action::PutObjectTagging && minio::applies(call) => {}
                    verdict => require(verdict)?,
                }
            }
        }
        // The store would refuse it too, but only after the content has arrived.
        if has_expiry(&call.headers) && decide(Action::DeleteObject) == Verdict::Denied {
            return Err(S3Error::access_denied());
        }
        let writer = writer(call, &bucket);
        let mut acl = grants::requested(call, Owners::of_object(call, writer))?;
        if let Some(is_shared) = acl.as_ref().map(Acl::is_shared) {
            match decide(Action::PutObjectAcl) {
                // As on AWS, `private` and `bucket-owner-full-control` need no permission of their own.
                Verdict::NotGranted if !is_shared => {}
                Verdict::NotGranted if minio::applies(call) => acl = None,
                verdict => require(verdict)?,
            }
        }
        let mut stamp = self.ownership_headers(call, &bucket, writer, acl).await?;
        if operation == Operation::CreateMultipartUpload && call.has_policies() {
            stamp.push((UPLOAD_FACTS.into(), recorded_facts(call)));
        }
        call.stamp = stamp;
        Ok(())
    }

    async fn ownership_headers(
        &self,
        call: &Call,
        bucket: &Directory,
        writer: Option<ObjectOwner<'_>>,
        acl: Option<Acl>,
    ) -> Result<Vec<(String, String)>, S3Error> {
        let mut headers = Vec::new();
        if Ownership::disables_acls(bucket) {
            let full_control =
                |acl: &Acl| acl.same_as(&grants::full_control_for_bucket_owner(writer.is_some()));
            return if acl.as_ref().is_none_or(full_control) { Ok(headers) } else { Err(grants::disabled()) };
        }
        if let Some(writer) = writer {
            self.store.require_upgraded("objects that another account owns").await?;
            headers.push((OBJECT_OWNER.into(), writer.encode()));
        }
        let Some(acl) = acl else { return Ok(headers) };
        let Some(mut stored) = self.admit_object_acl(call, bucket, &acl).await? else { return Ok(headers) };
        // Some clients send a canned ACL with every upload, which must not undo the sharing of the bucket.
        let is_canned = call.headers.contains_key("x-amz-acl");
        if is_canned && writer.is_none() && self.store.bucket_names() == BucketNames::PerAccount {
            if call.header("x-amz-acl") == Some("public-read")
                && Acl::inherited(bucket).is_readable_by_everyone()
            {
                return Ok(headers);
            }
            stored = acl.encode_with_readers();
        }
        headers.push((OBJECT_ACL.into(), stored));
        Ok(headers)
    }

    /// Checks an object ACL against the bucket's settings. Returns its stored form, or `None` to store nothing.
    pub(in crate::s3) async fn admit_object_acl(
        &self,
        call: &Call,
        bucket: &Directory,
        acl: &Acl,
    ) -> Result<Option<String>, S3Error> {
        grants::check_allowed(bucket, acl)?;
        let mut of_bucket = Acl::inherited(bucket);
        if call.action == Some(Action::PutObject) {
            // An upload's canned ACL leaves the named readers their access.
            of_bucket.grants.retain(|grant| !matches!(grant.grantee, Grantee::User(_)));
        }
        let inherited = acl.same_as(&of_bucket);
        // A bucket that is public already has had its chance to claim the name.
        if acl.is_public() && !inherited {
            self.claim_name(call).await?;
        }
        match self.store.require_upgraded("object ACLs").await {
            Ok(()) => Ok(Some(acl.encode())),
            Err(_) if inherited => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Authorizes a request on a multipart upload. Conditions see the options that the upload was created with.
    pub(super) async fn authorize_part(&self, call: &mut Call, action: Action) -> Result<(), S3Error> {
        let mut initiated = false;
        if call.has_policies() {
            match self.begun(call).await {
                Ok(begun) => {
                    if let Some(recorded) = begun.record.header(UPLOAD_FACTS) {
                        call.supplied = facts::of_upload(recorded);
                        let initiator = (INITIATOR.to_owned(), call.principal.user.clone());
                        initiated = !call.is_anonymous() && decode_tags(recorded).contains(&initiator);
                    }
                }
                Err(error) if error.code == "NoSuchUpload" => {}
                Err(error) => return Err(error),
            }
        }
        match Check::of(call, action).decide(&self.store, call) {
            // The initiator may list and abort an upload that it may still write to.
            Verdict::NotGranted if initiated && !minio::applies(call) => {
                self.permit(call, Action::PutObject, call.key())
            }
            verdict => require(verdict),
        }
    }
}
