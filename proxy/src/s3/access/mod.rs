//! Authorizes S3 requests with [`crate::access`].
//!
//! `resolve` finds the bucket, `actions` names the IAM action of an operation, and `facts` supplies what policy
//! conditions test. Most operations are decided before their handler runs. An object read is decided when the object
//! is opened, on the version that is served, and a batch delete is decided for each key.

mod actions;
mod actor;
pub(super) mod explain;
mod facts;
pub(super) mod grants;
mod minio;
mod prefix;
mod resolve;
pub(super) mod settings;
#[cfg(test)]
mod table;
pub(super) mod upload;

use std::sync::Arc;

use http::HeaderMap;
use kodiak_storage_api::{Directory, ObjectRecord};

use super::S3Front;
use super::call::Call;
use super::error::S3Error;
use super::object::versions::Requested;
use super::operation::Operation;
use crate::access::{self, BUCKET_CREATOR, Object, Resource, Verdict};
use crate::http::RequestBody;
use crate::large::{Guard, Reading};
use crate::observe::record;
use crate::policy::{Action, Fact, Policy, SignaturePlace, account_number};
use crate::store::{OpenObject, Store, StoreError, Versioning, is_delete_marker};
use facts::Facts;

pub(super) use facts::Supplied;
pub(super) use resolve::split_qualified;

/// Bounds the text that the wildcards of a caller's own policies are matched against.
const MAX_VALUE: usize = 16 << 10;

const RESTRICTED_HEADERS: [(&str, Action); 4] = [
    ("x-amz-tagging-count", Action::GetObjectTagging),
    ("x-amz-object-lock-mode", Action::GetObjectRetention),
    ("x-amz-object-lock-retain-until-date", Action::GetObjectRetention),
    ("x-amz-object-lock-legal-hold", Action::GetObjectLegalHold),
];

/// One action of a request.
#[derive(Clone, Copy)]
struct Check<'a> {
    action: Action,
    key: Option<&'a str>,
    version: Option<&'a str>,
    object: Object<'a>,
    /// Replaces the request's `prefix` parameter.
    prefix: Option<&'a str>,
}

impl<'a> Check<'a> {
    /// An action on the request's own bucket or object.
    fn of(call: &'a Call, action: Action) -> Check<'a> {
        let (key, version) = (call.key.as_deref(), call.query("versionId"));
        Check { action, key, version, object: Object::Absent, prefix: None }
    }

    fn decide(self, store: &Store, call: &Call) -> Verdict {
        let facts = Facts::new(store, call, self);
        access::authorize(&call.requester(), self.action, &self.resource(call), &facts)
    }

    fn resource(self, call: &'a Call) -> Resource<'a> {
        Resource {
            account: call.account(),
            bucket: call.bucket(),
            key: self.key,
            record: call.record.as_deref(),
            policy: call.policy.as_deref(),
            object: self.object,
        }
    }
}

fn require(verdict: Verdict) -> Result<(), S3Error> {
    match verdict {
        Verdict::Allowed => Ok(()),
        Verdict::NotGranted | Verdict::Denied => Err(S3Error::access_denied()),
    }
}

impl S3Front {
    /// Authorizes an operation on a resolved bucket. Call it before the operation's handler.
    pub(super) async fn authorize(&self, call: &mut Call, operation: Operation) -> Result<(), S3Error> {
        let action = actions::of(operation, call);
        call.action = Some(action);
        check_signature(call, operation)?;
        if call.identity.is_some()
            && call
                .headers
                .values()
                .map(|value| value.len())
                .chain(call.parameters().map(|(_, value)| value.len()))
                .any(|length| length > MAX_VALUE)
        {
            return Err(S3Error::too_long("value of a header or parameter", MAX_VALUE));
        }
        check_expected_owner(call, "x-amz-expected-bucket-owner")?;
        if !matches!(operation, Operation::CopyObject | Operation::UploadPartCopy) {
            check_expected_owner(call, "x-amz-source-expected-bucket-owner")?;
        }
        if call.record.is_none() {
            return self.authorize_without_bucket(call, operation, action);
        }
        match operation {
            // `check_opened` decides.
            Operation::GetObject | Operation::GetObjectAttributes => check_overrides(call),
            Operation::HeadBucket => self.authorize_head_bucket(call),
            Operation::DeleteObjects => self.authorize_batch(call),
            Operation::PutObject | Operation::CopyObject | Operation::CreateMultipartUpload => {
                Box::pin(self.authorize_upload(call, operation)).await
            }
            Operation::UploadPart
            | Operation::UploadPartCopy
            | Operation::CompleteMultipartUpload
            | Operation::ListParts
            | Operation::AbortMultipartUpload => Box::pin(self.authorize_part(call, action)).await,
            _ if depends_on_object(call, action) => {
                let object = Box::pin(self.stored_version(call)).await?;
                self.check_object(call, object.as_ref().map(OpenObject::record))
            }
            _ => {
                require(Check::of(call, action).decide(&self.store, call))?;
                let outsider = call.principal.account != call.account() && !call.principal.reseller_admin;
                if access::manages_policy(action) && outsider {
                    return Err(S3Error::method_not_allowed());
                }
                super::transfer::guard_replica(call, operation)
            }
        }
    }

    /// [`S3Front::authorize`] for a request with a body, which is read ahead if the policy tests its content.
    pub(super) async fn authorize_request(
        &self,
        call: &mut Call,
        operation: Operation,
        body: &mut RequestBody,
    ) -> Result<(), S3Error> {
        call.supplied = self.facts_in_body(call, operation, body).await?;
        self.authorize(call, operation).await
    }

    /// The operation names no bucket, creates one, or names one that does not exist.
    fn authorize_without_bucket(
        &self,
        call: &Call,
        operation: Operation,
        action: Action,
    ) -> Result<(), S3Error> {
        let on_account = matches!(operation, Operation::ListBuckets | Operation::CreateBucket);
        if !on_account && self.reveals_missing_buckets() {
            return Err(call.missing_bucket());
        }
        match operation {
            Operation::HeadBucket => self.authorize_head_bucket(call),
            Operation::ListBuckets if self.filters_buckets(call) => Ok(()),
            _ => require(Check::of(call, action).decide(&self.store, call)),
        }
    }

    /// Decides an action regardless of the prefix of a limited key.
    fn decide_for_bucket(&self, call: &Call, action: Action) -> Verdict {
        if call.scope.as_ref().is_some_and(|scope| !scope.covers_bucket(call.account(), call.bucket())) {
            record::refusal(access::Reason::OutsideScope);
            return Verdict::NotGranted;
        }
        let check = Check::of(call, action);
        let requester = access::Requester { scope: None, ..call.requester() };
        access::authorize(&requester, action, &check.resource(call), &Facts::new(&self.store, call, check))
    }

    fn authorize_head_bucket(&self, call: &Call) -> Result<(), S3Error> {
        let region = |error: S3Error| error.with_header("x-amz-bucket-region", &self.settings.region);
        require(self.decide_for_bucket(call, Action::ListBucket)).map_err(region)
    }

    /// Refuses a batch delete before its body is read if no key can be allowed.
    fn authorize_batch(&self, call: &Call) -> Result<(), S3Error> {
        if call.has_policies() {
            return Ok(());
        }
        require(self.decide_for_bucket(call, Action::DeleteObject))
    }

    /// Checks one more action on a key of the request's bucket.
    pub(super) fn permit(&self, call: &Call, action: Action, key: &str) -> Result<(), S3Error> {
        require(Check { key: Some(key), ..Check::of(call, action) }.decide(&self.store, call))
    }

    /// Checks one more action on the request's bucket.
    pub(super) fn permit_on_bucket(&self, call: &Call, action: Action) -> Result<(), S3Error> {
        // Terraform looks for these words, and then sets a bucket's tags in a second request.
        let denied = |_| {
            S3Error::denied(format!(
                "{} is not authorized to perform: s3:{}",
                call.caller_name(),
                action.name()
            ))
        };
        require(Check::of(call, action).decide(&self.store, call)).map_err(denied)
    }

    /// Checks one key of a batch delete.
    pub(super) fn permit_delete(&self, call: &Call, key: &str, version: Option<&str>) -> Result<(), S3Error> {
        let action = if version.is_some() { Action::DeleteObjectVersion } else { Action::DeleteObject };
        require(Check { key: Some(key), version, ..Check::of(call, action) }.decide(&self.store, call))
    }

    /// Authorizes the request's action on the result of opening its object. Call it before that result is used.
    pub(super) fn check_opened(
        &self,
        call: &Call,
        opened: &Result<OpenObject, StoreError>,
    ) -> Result<(), S3Error> {
        match opened {
            Ok(object) => self.check_object(call, Some(object.record())),
            Err(StoreError::NoObject) => self.check_object(call, None),
            Err(_) => Ok(()),
        }
    }

    pub(super) fn check_object(&self, call: &Call, record: Option<&ObjectRecord>) -> Result<(), S3Error> {
        check_object(&self.store, call, record)
    }

    /// The version that the request names, without following a symlink. It may be a delete marker.
    pub(super) async fn stored_version(&self, call: &Call) -> Result<Option<OpenObject>, S3Error> {
        let bucket = self.bucket_record(call).await?;
        let (path, policy) = (call.path(), bucket.policy);
        let versioned = Versioning::of(&bucket) != Versioning::Never;
        let opened = match Requested::of(call)? {
            None => self.store.open(&path, policy).await,
            Some(Requested::Null) if versioned => self.store.open_null_version(&path, policy).await,
            Some(Requested::Null) => self.store.open_null(&path, policy).await,
            Some(Requested::Id(id)) if versioned => self.store.open_version(&path, policy, id).await,
            Some(Requested::Id(_)) => Err(StoreError::NoObject),
        };
        match opened {
            Err(StoreError::NoObject) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    /// Removes the headers of a GetObject response that need a permission of their own.
    pub(super) fn withhold(&self, call: &Call, headers: &mut HeaderMap) {
        if call.policy.is_none() && !call.is_restricted() && call.principal.reads(call.account()) {
            return;
        }
        for (header, action) in RESTRICTED_HEADERS {
            if headers.contains_key(header) && self.permit(call, action, call.key()).is_err() {
                headers.remove(header);
            }
        }
    }

    /// Authorizes the reads of symlink targets and segments.
    pub(super) fn guard(&self, call: &Call) -> Guard {
        let (store, call) = (self.store.clone(), call.clone());
        Arc::new(move |container: &Directory, reading: Reading<'_>| {
            let Ok(policy) = store.setting::<Policy>(container) else { return false };
            let resource = reading.resource(container, policy.as_deref());
            let Resource { key, object, .. } = resource;
            let check = Check { action: Action::GetObject, key, version: None, object, prefix: None };
            let decide = |check: Check<'_>| {
                let (resource, facts) =
                    (Resource { key: check.key, ..resource }, Facts::new(&store, &call, check));
                access::authorize(&call.requester(), check.action, &resource, &facts)
            };
            let listing = Check { action: Action::ListBucket, key: None, prefix: key, ..check };
            decide(check) == Verdict::Allowed && !(reading.lists && decide(listing) == Verdict::Denied)
        })
    }
}

/// Authorizes the request's action on one version of its object, or on a missing object.
pub(super) fn check_object(store: &Store, call: &Call, record: Option<&ObjectRecord>) -> Result<(), S3Error> {
    let action = call.action.ok_or_else(S3Error::access_denied)?;
    let record = record.filter(|record| !is_delete_marker(record));
    let check = Check { object: Object::of(record), ..Check::of(call, action) };
    let verdict = check.decide(store, call);
    if minio::ignores_tags(call, action) {
        require(Check::of(call, action).decide(store, call))?;
    }
    if record.is_some() && call.has("attributes") && !call.is_head() {
        let action = match check.version {
            Some(_) => Action::GetObjectVersionAttributes,
            None => Action::GetObjectAttributes,
        };
        require(Check { action, ..check }.decide(store, call))?;
    }
    if record.is_some()
        || verdict == Verdict::Denied
        || access::object_permission(action).is_none()
        || minio::applies(call)
    {
        return require(verdict);
    }
    // Only a client that may list the key learns that it is missing.
    let list = Check { action: Action::ListBucket, key: None, version: None, prefix: check.key, ..check };
    require(list.decide(store, call))
}

fn depends_on_object(call: &Call, action: Action) -> bool {
    // As on AWS, the tags of an object have no say in its deletion.
    let tagged = !matches!(action, Action::DeleteObject | Action::DeleteObjectVersion)
        && call.policies_use(Fact::ExistingTags, action);
    call.key.is_some() && (tagged || access::object_permission(action).is_some())
}

/// Accepts the ID that responses show, the bucket's creator, the account with or without `AUTH_`, and its number.
fn check_expected_owner(call: &Call, header: &str) -> Result<(), S3Error> {
    if !crate::http::has_header(&call.headers, header) {
        return Ok(());
    }
    let (account, bucket) = (call.account(), call.record.as_deref());
    for expected in call.headers.get_all(header) {
        let creator = bucket.and_then(|bucket| bucket.header(BUCKET_CREATOR));
        let number = account_number(account).to_string();
        let ids =
            [Some(call.owner_id()), Some(&number), Some(account), account.strip_prefix("AUTH_"), creator];
        if !ids.into_iter().flatten().any(|id| id.as_bytes() == expected.as_bytes()) {
            record::refusal(format_args!("The header {header} does not name the bucket's owner."));
            return Err(S3Error::access_denied());
        }
    }
    Ok(())
}

/// Signature version 2 does not cover these subresources, so the holder of a presigned URL could append one.
fn check_signature(call: &Call, operation: Operation) -> Result<(), S3Error> {
    use Operation::*;
    let uncovered = matches!(
        operation,
        GetBucketPolicyStatus
            | GetBucketOwnershipControls
            | PutBucketOwnershipControls
            | DeleteBucketOwnershipControls
            | GetPublicAccessBlock
            | PutPublicAccessBlock
            | DeletePublicAccessBlock
            | GetObjectRetention
            | PutObjectRetention
            | GetObjectLegalHold
            | PutObjectLegalHold
    );
    if uncovered && call.signature.is_some_and(|signed| !signed.v4 && signed.place == SignaturePlace::Query) {
        return Err(S3Error::denied("A presigned URL for this operation requires signature version 4."));
    }
    Ok(())
}

/// An anonymous link must not choose the type that a browser sees.
fn check_overrides(call: &Call) -> Result<(), S3Error> {
    if call.is_anonymous() && call.parameters().any(|(name, _)| name.starts_with("response-")) {
        return Err(S3Error::invalid_request("An anonymous request cannot override response headers."));
    }
    Ok(())
}
