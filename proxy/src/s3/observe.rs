//! Describes S3 requests for [`crate::observe`], and serves its routes.

use std::sync::Arc;

use http::request::Parts;
use http::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::S3Front;
use super::access::split_qualified;
use super::admin::AdminRoute;
use super::call::{Call, bucket_of_host};
use super::error::{Answer, S3Error};
use super::keys::json;
use super::operation::Operation;
use crate::http::{RequestBody, header};
use crate::observe::{Observer, UsageError, record};

/// A query is passed on to the other nodes, which accept only small messages.
const MAX_QUERY: usize = 8 << 10;
/// That of a key imported from MinIO.
const SHORTEST_SECRET: usize = 8;

/// Call it after the authentication. `access_key` may be empty.
pub(super) fn call(call: &Call, access_key: &str) {
    record::describe(|names| {
        names.user.set(call.caller_name());
        names.bucket.set(call.bucket());
        names.key.set(call.key());
        if call.scope.is_some() {
            names.limited_key.set(access_key);
        }
    });
}

/// Only the first call of a request counts.
pub(super) fn access_key(key: &str, is_known: bool) {
    record::describe(|names| {
        if !names.access_key.is_empty() {
            return;
        }
        // A client that has swapped its two values sends its secret as the key.
        let is_generated = || {
            key.len() <= 32
                && key.bytes().all(|it| it.is_ascii_uppercase() || it.is_ascii_digit())
                && !key.bytes().all(|it| it.is_ascii_hexdigit())
        };
        if is_known || key.len() < SHORTEST_SECRET || is_generated() {
            names.access_key.set(key);
        } else {
            names.access_key.format(format_args!("{key:.3}…"));
        }
    });
}

pub(super) fn operation(call: &Call, operation: Operation) {
    record::describe(|names| match operation {
        Operation::GetObject if call.is_head() => names.operation.set("HeadObject"),
        Operation::GetObject => names.operation.set("GetObject"),
        Operation::FixedConfiguration => {}
        _ => names.operation.format(format_args!("{operation:?}")),
    });
}

/// Kodiak's own routes are named by their parameter, and have no admission.
pub(super) fn admin_route(parameter: &str) {
    record::describe(|names| names.operation.set(parameter));
    record::admitted();
}

/// Call it once the bucket is resolved. A later call, for the source of a copy, changes nothing.
pub(super) fn resolved(call: &Call, key: &str) {
    record::describe(|names| {
        if names.account.is_empty() {
            names.account.set(call.account());
            names.bucket.set(call.bucket());
            names.key.set(key);
        }
    });
}

pub(super) fn error(error: &S3Error) {
    record::error(error.code, error.message_for_trace());
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, S3Error> {
    if body.len() > MAX_QUERY {
        return Err(S3Error::too_long("query", MAX_QUERY));
    }
    serde_json::from_slice(body)
        .map_err(|error| S3Error::invalid_argument(format!("Invalid query: {error}.")))
}

fn unavailable(why: String) -> S3Error {
    S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", why)
}

impl S3Front {
    /// Records the requests of this front's listener, and serves the observer's routes. Call it before serving.
    pub fn serve_observer(&self, observer: Arc<Observer>) {
        let _ = self.observer.set(observer);
    }

    /// Names the target of a request that may never become a [`Call`].
    pub(super) fn observe_unverified(&self, parts: &Parts) {
        let path = percent_decode_str(parts.uri.path()).decode_utf8_lossy();
        let path = path.strip_prefix('/').unwrap_or(&path);
        let of_host = self
            .website_bucket(&parts.headers)
            .or_else(|| bucket_of_host(header(&parts.headers, "host").unwrap_or(""), &self.settings.domains));
        let (bucket, key) = match &of_host {
            Some(bucket) => (bucket.as_str(), path),
            None => path.split_once('/').unwrap_or((path, "")),
        };
        record::describe(|names| {
            names.bucket.set(split_qualified(bucket).map_or(bucket, |(_, bare)| bare));
            names.key.set(key);
        });
    }

    pub(super) async fn answer_observer(
        &self,
        route: AdminRoute,
        call: &Call,
        body: &mut RequestBody,
    ) -> Answer {
        if call.is_restricted() || !call.principal.reseller_admin {
            return Err(S3Error::denied(
                "Only an administrator of the store, with an unlimited key, can see its usage and requests.",
            ));
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        let observer = self.observer.get().ok_or_else(S3Error::not_implemented)?;
        let body = self.receive_xml(call, body).await?;
        record::hide();

        if route == AdminRoute::Trace {
            let trace = observer.trace(parse(&body)?).await;
            return json(
                &trace.map_err(|error| unavailable(format!("A node sent an invalid trace: {error}.")))?,
            );
        }
        if route == AdminRoute::Top {
            return json(&observer.top(parse(&body)?).await);
        }
        match observer.usage(parse(&body)?).await {
            Ok(usage) => json(&usage),
            Err(UsageError::Invalid(why)) => Err(S3Error::invalid_argument(why)),
            Err(UsageError::Unavailable(why)) => Err(unavailable(why)),
        }
    }
}
