//! Verifies S3 signatures for the node's other listeners.

use http::request::Parts;
use kodiak_auth::{AuthError, Principal, Secret};

use crate::policy::{Identity, SignaturePlace};
use crate::s3::error::S3Error;
use crate::s3::{S3Front, query};

/// The holder of the key that signed a request.
#[derive(Debug)]
#[non_exhaustive]
pub struct Caller {
    /// For a limited key or a session, this is the user who created it. See `is_restricted`.
    pub principal: Principal,
    /// An ARN for IAM users and roles, and `account:user` otherwise.
    pub name: String,
    /// Whether it is a limited key, an IAM user or a session. These do not have the permissions of `principal`.
    pub is_restricted: bool,
    /// The prefix of a limited key.
    pub prefix: String,
    /// Whether it is a read-only limited key.
    pub is_read_only: bool,
}

impl Caller {
    /// Whether the key may do everything in every account.
    pub fn is_admin(&self) -> bool {
        self.principal.reseller_admin && !self.is_restricted
    }
}

fn refusal(error: S3Error) -> AuthError {
    if error.status.is_server_error() {
        return AuthError::Unavailable(error.message().to_owned());
    }
    AuthError::Invalid
}

impl S3Front {
    /// The secrets that a long-term access key accepts now. There are several while the root key pair changes.
    pub async fn accepted_secrets(&self, access_key: &str) -> Result<Vec<Secret>, AuthError> {
        let (current, _) = self.iam.long_term_key(access_key).await.map_err(refusal)?;
        let old = self.authenticator.old_secrets(access_key).await;
        Ok(std::iter::once(current).chain(old).collect())
    }

    /// Verifies the version 4 signature in a request's `Authorization` header. The body is not checked.
    pub async fn identify(&self, mut parts: Parts) -> Result<Caller, AuthError> {
        let query = query::parse(parts.uri.query().unwrap_or("")).map_err(refusal)?;
        let sender = match self.authenticate(&mut parts, &query).await {
            Ok(sender) => sender,
            Err(error) => self.authenticate_again(&mut parts, &query, error).await.map_err(refusal)?,
        };
        // A presigned URL for an object must not open the same path on another listener.
        if !sender
            .signature
            .is_some_and(|signature| signature.v4 && signature.place == SignaturePlace::Header)
        {
            return Err(AuthError::Invalid);
        }

        let scope = sender.scope.as_deref();
        Ok(Caller {
            name: sender
                .identity
                .as_deref()
                .and_then(Identity::arn)
                .unwrap_or(&sender.principal.user)
                .to_owned(),
            is_restricted: scope.is_some() || sender.identity.is_some(),
            prefix: scope.map(|scope| scope.prefix.clone()).unwrap_or_default(),
            is_read_only: scope.is_some_and(|scope| scope.read_only),
            principal: sender.principal,
        })
    }
}
