//! Checks requests against the configured users and the root key pairs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_auth::{
    AuthError, Authenticator, ClusterSecret, Credential, FixedUser, FixedUsers, Login, Principal, Request,
    Secret,
};

use super::{RootKey, State, USER, is_root, now};
use crate::query::root_key_history::History;

/// How long a request waits for a starting node to hear from its peers.
const START_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Accepted {
    /// All users.
    pub current: FixedUsers,
    /// The root user with each replaced pair, and the pair's end.
    pub old: Vec<(FixedUsers, u64)>,
}

impl Accepted {
    fn valid(&self) -> impl Iterator<Item = &FixedUsers> + Send {
        // The newest pair comes first, and ends last.
        let count = self.old.partition_point(|(_, end)| now() < *end);
        std::iter::once(&self.current).chain((0..count).map(move |index: usize| &self.old[index].0))
    }
}

impl RootKey {
    pub(super) fn accept(&self, history: &History) {
        let secret = ClusterSecret::new(self.placement_key);
        let build = |users: &[FixedUser]| {
            FixedUsers::new(users, self.token_life, &secret).with_clock(crate::clock::now)
        };
        let mut users = self.users.clone();
        if let Some(pair) = history.current() {
            users.retain(|user| !is_root(user));
            users.extend(self.with_pair(pair));
        }
        let old = history
            .replaced()
            .into_iter()
            .filter_map(|(pair, end)| Some((build(&[self.with_pair(pair)?]), end)));
        let accepted = Accepted { current: build(&users), old: old.collect() };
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
        if !is_informed && self.names_root(name) {
            Box::pin(self.until_informed()).await?;
        }
        Ok(self.accepted())
    }

    fn names_root(&self, name: &str) -> bool {
        let State { history, configured: before } = self.state.borrow().clone();
        let old = history.replaced().into_iter().map(|(pair, _)| pair);
        let mut pairs = old.chain(history.current()).chain(&self.configured).chain(&before);
        name == USER || pairs.any(|pair| pair.access_key.as_deref() == Some(name))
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
impl Authenticator for RootKey {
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
