//! Finds the secret and the holder of any long-term access key.

use std::sync::Arc;

use kodiak_auth::{AuthError, Credential, Principal, Secret};
use kodiak_aws::S3Error;
use kodiak_store::access::Requester;
use kodiak_store::policy::{Identity, Scope};

use crate::Iam;
use crate::admin_keys::is_admin_key;

/// The user or role behind an access key, and the key's limits.
#[derive(Default)]
pub struct Holder {
    pub principal: Principal,
    pub scope: Option<Arc<Scope>>,
    pub identity: Option<Arc<Identity>>,
}

impl Holder {
    pub fn requester(&self) -> Requester<'_> {
        let (scope, identity) = (self.scope.as_deref(), self.identity.as_deref());
        Requester { principal: Some(&self.principal), scope, identity, ..Requester::default() }
    }

    pub fn of(principal: Principal) -> Holder {
        Holder { principal, scope: None, identity: None }
    }
}

impl Iam {
    /// Tries the key's current secret, and then its old ones that are still valid. Returns the one that fits.
    pub async fn verify_with<T>(
        &self,
        access_key: &str,
        secret: Secret,
        verify: impl Fn(&Secret) -> Result<T, S3Error>,
    ) -> Result<(Secret, T), S3Error> {
        let error = match verify(&secret) {
            Ok(verified) => return Ok((secret, verified)),
            Err(error) => error,
        };
        let old = self.authenticator.old_secrets(access_key).await;
        old.into_iter()
            .find_map(|secret| verify(&secret).ok().map(|verified| (secret, verified)))
            .ok_or(error)
    }

    pub async fn long_term_key(&self, access_key: &str) -> Result<(Secret, Holder), S3Error> {
        if is_admin_key(access_key) {
            let Credential { secret, principal } = self.credential(access_key).await?;
            return Ok((secret, Holder::of(principal)));
        }
        if let Some(number) = self.likely_account(access_key)
            && let Some(found) = Box::pin(self.user_key(number, access_key)).await?
        {
            return Ok(found);
        }
        let (Credential { secret, principal }, scope) = match self.limited_key(access_key).await? {
            Some((credential, scope)) => (credential, Some(scope)),
            None => match self.credential(access_key).await {
                Ok(credential) => (credential, None),
                Err(error) => return Box::pin(self.imported_key(access_key, error)).await,
            },
        };
        Ok((secret, Holder { principal, scope, identity: None }))
    }

    /// See [`kodiak_auth::Authenticator::is_delegated`].
    pub async fn is_delegated(&self, access_key: &str) -> Result<bool, S3Error> {
        if is_admin_key(access_key) {
            return Ok(false);
        }
        self.authenticator.is_delegated(access_key).await.map_err(crate::credentials::identity_unavailable)
    }

    pub async fn credential(&self, access_key: &str) -> Result<Credential, S3Error> {
        if is_admin_key(access_key) {
            return Box::pin(self.admin_credential(access_key)).await;
        }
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
