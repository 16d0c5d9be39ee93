//! Describes S3 requests for the audit trail, and serves searches of it.

use http::{Method, Response};
use kodiak_listener::audit;

use super::call::Call;
use super::error::{Answer, S3Error};
use super::operation::Operation;
use super::{KEYRING_ROUTE, S3Front};
use crate::audit::query::Query;
use crate::audit::{ROUTE, archive, set_caller};
use crate::http::full;

const BYPASS: &str = "x-amz-bypass-governance-retention";

/// Gives an entry to every operation except reads and those listed here, which bucket logging covers.
#[inline]
pub(super) fn operation(call: &Call, operation: Operation) {
    use Operation::*;
    match operation {
        PutObject
        | CopyObject
        | CreateMultipartUpload
        | UploadPart
        | UploadPartCopy
        | CompleteMultipartUpload
        | AbortMultipartUpload
        | PutObjectTagging
        | DeleteObjectTagging => {}
        DeleteObject | DeleteObjects
            if !call.header(BYPASS).is_some_and(|it| it.eq_ignore_ascii_case("true")) => {}
        _ if call.is_read() => {}
        _ => describe_change(call, operation),
    }
}

fn describe_change(call: &Call, operation: Operation) {
    // The dashboard qualifies every bucket name with the caller's account.
    let own = super::access::split_qualified(call.bucket())
        .filter(|(account, _)| *account == call.principal.account);
    let bucket = own.map_or(call.bucket(), |(_, bucket)| bucket);
    let resource = call.key.as_ref().map_or_else(|| bucket.to_owned(), |key| format!("{bucket}/{key}"));
    describe(call, &format!("{operation:?}"), &resource);
    let options = [
        ("version", call.query("versionId")),
        ("acl", call.header("x-amz-acl")),
        ("bypass_governance", call.header(BYPASS)),
    ];
    options.into_iter().for_each(|(name, value)| audit::detail(name, value.unwrap_or("")));
}

pub(super) fn describe(call: &Call, action: &str, resource: &str) {
    audit::describe("s3", action, resource);
    set_caller(&call.principal, call.caller_name());
    if call.is_restricted() && call.caller_name() == call.principal.user {
        audit::detail("credential", if call.scope.is_some() { "limited key" } else { "session" });
    }
}

/// Call it once the bucket is resolved.
#[inline]
pub(super) fn bucket_owner(call: &Call) {
    audit::amend(|entry| entry.owner = call.account().to_owned());
}

/// Changes of limited keys and of the keyring. The handlers name the key once they know that it is no secret.
pub(super) fn key_route(call: &Call) {
    let action = match call.query(KEYRING_ROUTE) {
        _ if call.is_read() => return,
        Some("create") => "CreateMasterKey",
        Some("rotate") => "RotateMasterKey",
        Some("rewrap") => "RewrapMasterKeys",
        Some("import") => "ImportMasterKeys",
        Some(_) => "ChangeKeyring",

        None if call.method == Method::DELETE => "RevokeLimitedKey",
        None => "CreateLimitedKey",
    };
    describe(call, action, "");
}

pub(super) fn resource(name: &str) {
    audit::amend(|entry| entry.resource = name.to_owned());
}

/// Adds the error code to the request's audit entry, log record and trace.
pub(super) fn error(error: &S3Error) {
    audit::amend(|entry| drop(entry.details.insert("error".into(), error.code.into())));
    crate::logging::set_error(error.code);
    super::observe::error(error);
}

impl S3Front {
    pub(super) async fn search_audit(&self, call: &Call) -> Answer {
        let principal = &call.principal;
        if call.is_restricted() || !principal.owns(&principal.account) {
            return Err(S3Error::denied(
                "Only an owner of the account, with an unlimited key, can read the audit trail.",
            ));
        }
        if call.method != Method::GET {
            return Err(S3Error::method_not_allowed());
        }
        let query = Query::parse(call.query(ROUTE).unwrap_or("")).map_err(S3Error::invalid_argument)?;
        if let Some(sink) = audit::sink() {
            sink.flush().await;
        }
        let account = (!principal.reseller_admin).then_some(principal.account.as_str());
        let page = archive::search(&self.store, account, &query).await?;
        let json = serde_json::to_string(&page).map_err(|_| S3Error::internal())?;
        let builder = Response::builder().header("content-type", "application/json");
        Ok(builder.header("cache-control", "no-store").body(full(json))?)
    }
}
