//! How the services of this process know each other: by a token that is made at each start, and that is kept nowhere.

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_auth::Secret;
use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use subtle::ConstantTimeEq;

use crate::config::data::random_text;

/// Letters of the token, five bits each.
const LETTERS: usize = 52;
/// What the services are called in logs and rules.
const NAME: &str = "kodiak";

/// Knows the other services of this process, and whomever else a verifier knows.
pub struct Insiders {
    token: Secret,
    others: Arc<dyn Verifier>,
}

impl Insiders {
    /// With a new token.
    pub fn new(others: Arc<dyn Verifier>) -> Insiders {
        Insiders { token: Secret::new(random_text(LETTERS)), others }
    }

    /// For a service of this process, which may do with it whatever an administrator may.
    pub fn token(&self) -> Secret {
        self.token.clone()
    }
}

fn service() -> Asker {
    let named = |name: &str| Named { id: name.into(), name: name.into() };
    Asker {
        user: Owned { id: NAME.into(), name: NAME.into(), domain: named("default") },
        scope: Scope::System,
        roles: ["admin", "member", "reader", "service"].map(named).into(),
        password_expires_at: None,
        delegation: None,
    }
}

#[async_trait]
impl Verifier for Insiders {
    async fn verify(&self, token: &str) -> Result<Token> {
        if !bool::from(token.as_bytes().ct_eq(self.token.expose().as_bytes())) {
            return self.others.verify(token).await;
        }
        let now = Timestamp::now();
        let methods = vec!["token".into()];
        Ok(Token { asker: Arc::new(service()), methods, issued_at: now, expires_at: now, audit_ids: vec![] })
    }

    async fn access_key(&self, access: &str) -> Result<AccessKey> {
        self.others.access_key(access).await
    }

    async fn is_project_enabled(&self, id: &str) -> Result<bool> {
        self.others.is_project_enabled(id).await
    }

    async fn project_name(&self, id: &str) -> Result<Option<String>> {
        self.others.project_name(id).await
    }

    async fn all_projects(&self) -> Result<Option<Vec<Scope>>> {
        self.others.all_projects().await
    }

    async fn users_called(&self, id_or_name: &str) -> Result<Option<Vec<Owned>>> {
        self.others.users_called(id_or_name).await
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::Error;

    use super::*;

    struct Nobody;

    #[async_trait]
    impl Verifier for Nobody {
        async fn verify(&self, _: &str) -> Result<Token> {
            Err(Error::Unauthenticated)
        }

        async fn access_key(&self, _: &str) -> Result<AccessKey> {
            Err(Error::Unauthenticated)
        }
    }

    #[tokio::test]
    async fn only_the_token_of_this_start_opens() {
        let (now, before) = (Insiders::new(Arc::new(Nobody)), Insiders::new(Arc::new(Nobody)));
        assert_eq!(now.verify(now.token().expose()).await.unwrap().asker.scope, Scope::System);
        assert!(now.verify(before.token().expose()).await.is_err());
        assert!(now.verify("").await.is_err());
    }
}
