//! Request signatures, versions 2 and 4.

mod canonical;
pub(super) mod chunked;
mod presigned;
pub(super) mod sigv2;
pub(super) mod sigv4;

use http::request::Parts;
use kodiak_auth::{AuthError, Credential, Principal};

use super::S3Front;
use super::call;
use super::error::S3Error;
use sigv4::{Claim, Payload, Verified};

impl S3Front {
    /// Who signed a request, and what the signature says of its body. Adds the options in the query to the headers.
    pub(super) async fn authenticate(
        &self,
        parts: &mut Parts,
        query: &[(String, String)],
    ) -> Result<(Principal, (Payload, Verified)), S3Error> {
        if let Some(claim) = sigv2::Claim::parse(parts, query)? {
            let credential = self.credential(&claim.access_key).await?;
            presigned::merge_v2(parts, query)?;
            let host = crate::http::header(&parts.headers, "host").unwrap_or("");
            let bucket = call::bucket_of_host(host, &self.settings.domains);
            claim.verify(parts, query, bucket.as_deref(), (&credential.secret, self.store.now()))?;
            kodiak_listener::access::set_user(&credential.principal.user);
            let payload = sigv4::optional_payload(parts)?;
            if matches!(payload, Payload::Chunked { signed: true, .. }) {
                return Err(S3Error::invalid_request("Signed chunks require signature version 4."));
            }
            return Ok((credential.principal, (payload, Verified::without_chunks())));
        }
        // Kodiak's buckets are private: an unsigned request may do nothing.
        let claim = Claim::parse(parts, query)?.ok_or_else(S3Error::access_denied)?;
        let credential = self.credential(&claim.access_key).await?;
        let now = (self.settings.region.as_str(), self.store.now());
        let verified = claim.verify(parts, &credential.secret, &self.keys, now)?;
        kodiak_listener::access::set_user(&credential.principal.user);
        let merged = presigned::merge_v4(parts, query)?;
        let payload = match claim.payload {
            Payload::Unsigned if merged => sigv4::optional_payload(parts)?,
            payload => payload,
        };
        Ok((credential.principal, (payload, verified)))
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
