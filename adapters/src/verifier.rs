//! Validates identity's tokens and keys for the proxy, which may start before identity does.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use kodiak_service::context::{AccessKey, Owned, Scope, Token, Verifier};
use kodiak_service::{Error, Result};

/// Forwards to identity once it has started. Until then every credential is "unavailable", never "invalid".
pub struct LateVerifier {
    identity: OnceLock<Arc<dyn Verifier>>,
    until_down: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

fn unavailable() -> Error {
    Error::Unavailable("The identity service's database is unavailable.".into())
}

impl LateVerifier {
    /// `until_down` returns once the database is known to be down, or the process stops.
    pub fn new(until_down: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static) -> LateVerifier {
        LateVerifier { identity: OnceLock::new(), until_down: Box::new(until_down) }
    }

    /// Identity starts successfully at most once in a process.
    pub fn set(&self, identity: Arc<dyn Verifier>) {
        self.identity.get_or_init(|| identity);
    }

    fn identity(&self) -> Result<&dyn Verifier> {
        self.identity.get().map(Arc::as_ref).ok_or_else(unavailable)
    }

    /// Ends a lookup when the database is known to be down, so that it holds up neither its client nor a shutdown.
    async fn unless_down<T>(&self, lookup: impl Future<Output = Result<T>>) -> Result<T> {
        let down = async { (self.until_down)().await };
        tokio::select! {
            biased;
            found = lookup => found,
            () = down => Err(unavailable()),
        }
    }
}

#[async_trait]
impl Verifier for LateVerifier {
    async fn verify(&self, token: &str) -> Result<Token> {
        self.unless_down(self.identity()?.verify(token)).await
    }

    async fn access_key(&self, access: &str) -> Result<AccessKey> {
        self.unless_down(self.identity()?.access_key(access)).await
    }

    async fn is_project_enabled(&self, id: &str) -> Result<bool> {
        self.unless_down(self.identity()?.is_project_enabled(id)).await
    }

    async fn project_name(&self, id: &str) -> Result<Option<String>> {
        self.unless_down(self.identity()?.project_name(id)).await
    }

    async fn all_projects(&self) -> Result<Option<Vec<Scope>>> {
        self.unless_down(self.identity()?.all_projects()).await
    }

    async fn users_called(&self, id_or_name: &str) -> Result<Option<Vec<Owned>>> {
        self.unless_down(self.identity()?.users_called(id_or_name)).await
    }
}
