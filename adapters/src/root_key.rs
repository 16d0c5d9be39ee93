//! Checks requests against the configured users and the root key pairs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_auth::{AuthError, Authenticator, Credential, FixedUsers, Login, Principal, Request, Secret};
use kodiak_service::clock::Timestamp;
use parking_lot::RwLock;
use tokio::sync::watch;

/// The user of the root key pair.
pub const USER: &str = "kodiak:admin";
/// How long a request waits for a starting node to hear from its peers.
const START_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Accepted {
    /// All users.
    pub current: FixedUsers,
    /// The root user with each replaced pair, and the pair's end.
    pub old: Vec<(FixedUsers, u64)>,
}

pub struct ConfiguredUsers {
    accepted: RwLock<Arc<Accepted>>,
    /// False while a starting node may have missed a change.
    pub is_informed: watch::Sender<bool>,
    /// Whether an access key is that of a present or an earlier root key pair.
    is_root_key: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

fn now() -> u64 {
    Timestamp::now().0.unsigned_abs() / 1_000_000
}

impl Accepted {
    fn valid(&self) -> impl Iterator<Item = &FixedUsers> + Send {
        // The newest pair comes first, and ends last.
        let count = self.old.partition_point(|(_, end)| now() < *end);
        std::iter::once(&self.current).chain((0..count).map(move |index: usize| &self.old[index].0))
    }
}

impl ConfiguredUsers {
    pub fn new(
        current: FixedUsers,
        is_root_key: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> ConfiguredUsers {
        ConfiguredUsers {
            accepted: RwLock::new(Arc::new(Accepted { current, old: Vec::new() })),
            is_informed: watch::Sender::new(false),
            is_root_key: Box::new(is_root_key),
        }
    }

    pub fn accept(&self, accepted: Accepted) {
        *self.accepted.write() = Arc::new(accepted);
    }

    fn accepted(&self) -> Arc<Accepted> {
        self.accepted.read().clone()
    }

    /// Until a starting node has heard from its peers, it can neither accept nor refuse a root key.
    async fn until_informed(&self) -> Result<(), AuthError> {
        let mut is_informed = self.is_informed.subscribe();
        let waited =
            tokio::time::timeout(START_TIMEOUT, is_informed.wait_for(|is_informed| *is_informed)).await;
        let unknown = |_| AuthError::Unavailable("too few nodes have confirmed the root key pair".into());
        waited.map(drop).map_err(unknown)
    }

    /// The pairs by which to judge an access key, or a user's name.
    async fn accepted_for(&self, name: &str) -> Result<Arc<Accepted>, AuthError> {
        let is_informed = *self.is_informed.borrow();
        if !is_informed && (name == USER || (self.is_root_key)(name)) {
            Box::pin(self.until_informed()).await?;
        }
        Ok(self.accepted())
    }

    async fn token_holder(&self, token: &str, request: Request<'_>) -> Result<Principal, AuthError> {
        let accepted = self.accepted();
        for users in accepted.valid() {
            if let Ok(principal) = users.validate(token, request).await {
                return Ok(principal);
            }
        }
        Err(AuthError::Invalid)
    }
}

#[async_trait]
impl Authenticator for ConfiguredUsers {
    async fn login(&self, user: &str, key: &Secret) -> Result<Login, AuthError> {
        let accepted = self.accepted_for(user).await?;
        for users in accepted.valid() {
            if let Ok(login) = users.login(user, key).await {
                return Ok(login);
            }
        }
        Err(AuthError::Invalid)
    }

    async fn validate(&self, token: &str, request: Request<'_>) -> Result<Principal, AuthError> {
        let is_informed = *self.is_informed.borrow();
        if !is_informed && self.token_holder(token, request).await?.user == USER {
            Box::pin(self.until_informed()).await?;
        }
        self.token_holder(token, request).await
    }

    async fn credential(&self, access_key: &str) -> Result<Credential, AuthError> {
        let accepted = self.accepted_for(access_key).await?;
        for users in accepted.valid() {
            if let Ok(credential) = users.credential(access_key).await {
                return Ok(credential);
            }
        }
        Err(AuthError::Invalid)
    }

    async fn old_secrets(&self, access_key: &str) -> Vec<Secret> {
        let mut secrets = Vec::new();
        let Ok(accepted) = self.accepted_for(access_key).await else { return secrets };
        // An old access key may belong to another user by now.
        if accepted.current.credential(access_key).await.is_ok_and(|found| found.principal.user != USER) {
            return secrets;
        }
        for users in accepted.valid().skip(1) {
            if let Ok(credential) = users.credential(access_key).await {
                secrets.push(credential.secret);
            }
        }
        secrets
    }

    async fn is_suspended(&self, account: &str) -> Result<bool, AuthError> {
        self.accepted().current.is_suspended(account).await
    }

    async fn possible_callers(&self, user: Option<&str>) -> Result<Option<Vec<Principal>>, AuthError> {
        self.accepted().current.possible_callers(user).await
    }
}
