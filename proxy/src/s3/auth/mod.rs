//! Request signatures, versions 2 and 4.

mod canonical;
pub(super) mod chunked;
pub(super) mod client;
mod presigned;
pub(super) mod sigv2;
pub(super) mod sigv4;

use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;
use kodiak_auth::{AuthError, Credential, Principal, Request};

use super::S3Front;
use super::call;
use super::error::S3Error;
use crate::http::header;
use crate::policy::{Scope, Signature, SignaturePlace};
use sigv4::{Claim, Payload, Verified};

/// The sender of a request, and what its signature says of the body.
pub(super) struct Sender {
    pub(super) principal: Principal,
    pub(super) scope: Option<Arc<Scope>>,
    pub(super) signature: Option<Signature>,
    pub(super) payload: Payload,
    pub(super) verified: Verified,
}

impl Sender {
    pub(super) fn anonymous() -> Sender {
        Sender::of(Principal::default(), None, None)
    }

    /// A sender whose signature does not cover the body.
    pub(super) fn of(
        principal: Principal,
        scope: Option<Arc<Scope>>,
        signature: Option<Signature>,
    ) -> Sender {
        Sender {
            principal,
            scope,
            signature,
            payload: Payload::Unsigned,
            verified: Verified::without_chunks(),
        }
    }
}

/// The payload of a request without signature version 4.
fn unchained_payload(parts: &Parts) -> Result<Payload, S3Error> {
    match sigv4::optional_payload(parts)? {
        Payload::Chunked { signed: true, .. } => {
            Err(S3Error::invalid_request("Signed chunks require signature version 4."))
        }
        payload => Ok(payload),
    }
}

impl S3Front {
    /// Verifies a request's signature or token, if it has one. Adds the options in the query to the headers.
    pub(super) async fn authenticate(
        &self,
        parts: &mut Parts,
        query: &[(String, String)],
    ) -> Result<Sender, S3Error> {
        let in_header = parts.headers.contains_key(http::header::AUTHORIZATION);
        let place = if in_header { SignaturePlace::Header } else { SignaturePlace::Query };
        let sender = if let Some(token) = crate::http::bearer_token(&parts.headers) {
            let principal = self.token_holder(token, parts.method.as_str()).await?;
            presigned::merge_v2(parts, query)?;
            Sender { payload: unchained_payload(parts)?, ..Sender::of(principal, None, None) }
        } else if let Some(claim) = sigv2::Claim::parse(parts, query)? {
            let (credential, scope) = self.key_holder(&claim.access_key).await?;
            presigned::merge_v2(parts, query)?;
            let host = header(&parts.headers, "host").unwrap_or("");
            let bucket = call::bucket_of_host(host, &self.settings.domains);
            claim.verify(parts, query, bucket.as_deref(), (&credential.secret, self.store.now()))?;
            let place = if claim.is_presigned() { SignaturePlace::Query } else { SignaturePlace::Header };
            let signature = Signature { v4: false, place, signed_at: None };
            let sender = Sender::of(credential.principal, scope, Some(signature));
            Sender { payload: unchained_payload(parts)?, ..sender }
        } else if let Some(claim) = Claim::parse(parts, query)? {
            let (credential, scope) = self.key_holder(&claim.access_key).await?;
            let now = (self.required_region(), self.store.now());
            let verified = claim.verify(parts, &credential.secret, &self.keys, now)?;
            let merged = presigned::merge_v4(parts, query)?;
            let payload = match claim.payload {
                Payload::Unsigned if merged => sigv4::optional_payload(parts)?,
                payload => payload,
            };
            let signature = Some(Signature { v4: true, place, signed_at: claim.signed_at() });
            Sender { principal: credential.principal, scope, signature, payload, verified }
        } else if in_header {
            return Err(S3Error::invalid_argument("The Authorization header is not valid UTF-8."));
        } else {
            presigned::merge_v2(parts, query)?;
            Sender { payload: unchained_payload(parts)?, ..Sender::anonymous() }
        };
        if !sender.principal.user.is_empty() {
            kodiak_listener::access::set_user(&sender.principal.user);
        }
        Ok(sender)
    }

    async fn token_holder(&self, token: &str, method: &str) -> Result<Principal, S3Error> {
        // The access rules of an application credential name Swift's paths, and must not match an S3 key.
        match self.authenticator.validate(token, Request { method, path: "" }).await {
            Ok(principal) => Ok(principal),
            Err(AuthError::Invalid) => Err(S3Error::new(
                StatusCode::FORBIDDEN,
                "InvalidToken",
                "The token is invalid or has expired.",
            )),
            Err(AuthError::Unavailable(why)) => {
                tracing::warn!(why, "identity service unavailable");
                Err(S3Error::unavailable())
            }
        }
    }

    /// The secret and user of an access key, and the key's limits.
    pub(super) async fn key_holder(
        &self,
        access_key: &str,
    ) -> Result<(Credential, Option<Arc<Scope>>), S3Error> {
        match self.limited_key(access_key).await? {
            Some((credential, scope)) => Ok((credential, Some(scope))),
            None => Ok((self.credential(access_key).await?, None)),
        }
    }

    pub(super) async fn credential(&self, access_key: &str) -> Result<Credential, S3Error> {
        match self.authenticator.credential(access_key).await {
            Ok(credential) => Ok(credential),
            Err(AuthError::Invalid) => Err(S3Error::no_such_access_key().with("AWSAccessKeyId", access_key)),
            Err(AuthError::Unavailable(why)) => {
                tracing::warn!(why, "identity service unavailable");
                Err(S3Error::unavailable())
            }
        }
    }
}
