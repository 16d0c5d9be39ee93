//! Who asks: [`Principal`], [`Secret`] and [`Authenticator`].
//!
//! Knows nothing of HTTP, S3 or Swift. The proxy asks an [`Authenticator`]; [`FixedUsers`] is the
//! one for a store that stands alone. Its tokens are described in `token.rs`.

mod fixed;
mod principal;
mod secret;
mod token;

use async_trait::async_trait;

pub use fixed::{FixedUser, FixedUsers, TokenLife};
pub use principal::{Member, Principal};
pub use secret::Secret;
pub use token::{ClusterSecret, MAX_USER};

/// The answer to a log-in.
#[derive(Clone, Debug)]
pub struct Login {
    /// For `X-Auth-Token`.
    pub token: Secret,
    /// Seconds it stays valid.
    pub expires_in: u64,
    /// Who logged in.
    pub principal: Principal,
}

/// A key pair for signed requests.
#[derive(Clone, Debug)]
pub struct Credential {
    /// The secret that signs.
    pub secret: Secret,
    /// Whose it is.
    pub principal: Principal,
}

/// A request, as the client sent it.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// `GET` and the like.
    pub method: &'a str,
    /// Its path, percent-encoded.
    pub path: &'a str,
}

/// Why nobody could be authenticated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The user, key, token or access key is not valid.
    #[error("invalid user, key or token")]
    Invalid,
    /// The authority could not be asked.
    #[error("the identity service is unavailable: {0}")]
    Unavailable(String),
}

/// Knows the users.
#[async_trait]
pub trait Authenticator: Send + Sync + 'static {
    /// Swift's v1 log-in with a user (`account:user`) and key.
    async fn login(&self, user: &str, key: &Secret) -> Result<Login, AuthError>;

    /// Who holds this token, if it is good for the request.
    async fn validate(&self, token: &str, request: Request<'_>) -> Result<Principal, AuthError>;

    /// The key pair of an S3 access key.
    async fn credential(&self, access_key: &str) -> Result<Credential, AuthError>;

    /// Earlier secrets of an access key that are still valid, while its secret is being changed.
    async fn old_secrets(&self, _access_key: &str) -> Vec<Secret> {
        Vec::new()
    }

    /// Whether the owner of a storage account, such as `AUTH_test`, has been disabled or removed. The account's IAM users
    /// and roles are then refused. It is called on each of their requests, so it must be cheap.
    async fn is_suspended(&self, _account: &str) -> Result<bool, AuthError> {
        Ok(false)
    }

    /// Whether an access key comes from a trust or a restricted application credential. It must then create no
    /// credentials that would outlive it.
    async fn is_delegated(&self, _access_key: &str) -> Result<bool, AuthError> {
        Ok(false)
    }

    /// The callers that a policy could mean: at least one of each account, and each one whose user has the ID or name
    /// `user`. Others may be included, and so are users that are disabled or have no role. `None` if the list would be
    /// incomplete. The principals serve only to match names, and must never be given access.
    async fn possible_callers(&self, _user: Option<&str>) -> Result<Option<Vec<Principal>>, AuthError> {
        Ok(None)
    }
}
