//! Request signatures, versions 2 and 4.

pub(super) mod caller;
mod canonical;
pub(super) mod chunked;
pub(super) mod client;
pub(super) mod outgoing;
mod presigned;
pub(super) mod sigv2;
pub(super) mod sigv4;

use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;
use kodiak_auth::{AuthError, Principal, Request, Secret};

use super::S3Front;
use super::call;
use super::error::S3Error;
use crate::http::header;
use crate::policy::{Identity, Scope, Signature, SignaturePlace};
use crate::rate_limits;
pub(super) use kodiak_iam::Holder;
use sigv4::{Claim, Payload, Verified};

pub(super) const SESSION_TOKEN: &str = "x-amz-security-token";

/// The session token in a request's headers or query.
pub(super) fn session_token<'a>(parts: &'a Parts, query: &'a [(String, String)]) -> Option<&'a str> {
    let in_query = || query.iter().find(|(name, _)| name.eq_ignore_ascii_case(SESSION_TOKEN));
    header(&parts.headers, SESSION_TOKEN).or_else(|| in_query().map(|(_, token)| token.as_str()))
}

/// The sender of a request, and what its signature says of the body.
pub(super) struct Sender {
    /// Empty unless the signature is in the headers or the query.
    pub(super) access_key: String,
    pub(super) principal: Principal,
    pub(super) scope: Option<Arc<Scope>>,
    pub(super) identity: Option<Arc<Identity>>,
    pub(super) signature: Option<Signature>,
    pub(super) payload: Payload,
    pub(super) verified: Verified,
}

impl Sender {
    pub(super) fn anonymous() -> Sender {
        Sender::of(Holder::default(), None)
    }

    /// A sender whose signature does not cover the body.
    pub(super) fn of(Holder { principal, scope, identity }: Holder, signature: Option<Signature>) -> Sender {
        Sender {
            access_key: String::new(),
            principal,
            scope,
            identity,
            signature,
            payload: Payload::Unsigned,
            verified: Verified::without_chunks(),
        }
    }

    pub(super) fn name_in_access_log(&self) {
        let name = self.identity.as_deref().and_then(Identity::arn).unwrap_or(&self.principal.user);
        if !name.is_empty() {
            kodiak_listener::access::set_user(name);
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
            Sender { payload: unchained_payload(parts)?, ..Sender::of(Holder::of(principal), None) }
        } else if let Some(claim) = sigv2::Claim::parse(parts, query)? {
            let (secret, holder) = self.key_holder(&claim.access_key, session_token(parts, query)).await?;
            presigned::merge_v2(parts, query)?;
            let host = header(&parts.headers, "host").unwrap_or("");
            let bucket = call::bucket_of_host(host, &self.settings.domains);
            let verify =
                |secret: &Secret| claim.verify(parts, query, bucket.as_deref(), (secret, self.store.now()));
            self.iam.verify_with(&claim.access_key, secret, verify).await?;
            self.iam.note_admin_key_use(&claim.access_key);
            let place = if claim.is_presigned() { SignaturePlace::Query } else { SignaturePlace::Header };
            let signature = Signature { v4: false, place, signed_at: None };
            let sender = Sender::of(holder, Some(signature));
            Sender { access_key: claim.access_key, payload: unchained_payload(parts)?, ..sender }
        } else if let Some(claim) = Claim::parse(parts, query)? {
            let (secret, holder) = self.key_holder(&claim.access_key, session_token(parts, query)).await?;
            let now = (self.required_region(), self.store.now());
            let verify = |secret: &Secret| claim.verify(parts, secret, &self.keys, now);
            let (_, verified) = self.iam.verify_with(&claim.access_key, secret, verify).await?;
            self.iam.note_admin_key_use(&claim.access_key);
            let merged = presigned::merge_v4(parts, query)?;
            let payload = match claim.payload {
                Payload::Unsigned if merged => sigv4::optional_payload(parts)?,
                payload => payload,
            };
            let signature = Some(Signature { v4: true, place, signed_at: claim.signed_at() });
            Sender { access_key: claim.access_key, payload, verified, ..Sender::of(holder, signature) }
        } else if in_header {
            return Err(S3Error::invalid_argument("The Authorization header is not valid UTF-8."));
        } else {
            presigned::merge_v2(parts, query)?;
            Sender { payload: unchained_payload(parts)?, ..Sender::anonymous() }
        };
        sender.name_in_access_log();
        Ok(sender)
    }

    /// Keystone's users choose the names of their EC2 credentials. One must not hide an imported key from a node whose
    /// copy of the index is out of date.
    pub(super) async fn authenticate_again(
        &self,
        parts: &mut Parts,
        query: &[(String, String)],
        error: S3Error,
    ) -> Result<Sender, S3Error> {
        if error.code == "SignatureDoesNotMatch" && self.iam.has_imported_keys().await {
            return self.authenticate(parts, query).await.or(Err(error));
        }
        Err(error)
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

    /// The secret and holder of any access key.
    pub(super) async fn key_holder(
        &self,
        access_key: &str,
        token: Option<&str>,
    ) -> Result<(Secret, Holder), S3Error> {
        let found = match self.iam.session(access_key, token).await {
            Ok(Some(session)) => {
                if let Some(origin) = session.origin_key() {
                    rate_limits::note_access_key(origin);
                }
                Box::pin(self.iam.session_holder(&session)).await
            }
            Ok(None) => {
                rate_limits::note_access_key(access_key);
                self.iam.long_term_key(access_key).await
            }
            Err(error) => Err(error),
        };
        super::observe::access_key(access_key, found.is_ok());
        found
    }
}
