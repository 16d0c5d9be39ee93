//! What the dashboard needs from its node to log users in with S3 keys.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::StatusCode;
use http::request::Parts;
use kodiak_auth::{AuthError, Secret};
use kodiak_service::vault::Vault;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::i18n::t;

/// How long a page waits for a store that does not respond.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// The holder of an S3 key. It selects what the pages offer, and the APIs make the real decisions.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct KeyHolder {
    /// An IAM user's ARN, or `account:user`.
    pub name: String,
    /// The storage account, such as `AUTH_test`.
    pub account: String,
    /// May use the admin API.
    pub is_admin: bool,
    /// May manage the account's keys and read its audit trail.
    pub is_owner: bool,
    /// Whether it is a read-only limited key.
    pub is_read_only: bool,
    /// The prefix of a limited key.
    pub prefix: String,
}

/// The object store in the dashboard's process.
pub trait KeyBackend: Send + Sync {
    /// Verifies a request's signature as the S3 API does.
    fn identify(&self, request: Parts) -> BoxFuture<'_, Result<KeyHolder, AuthError>>;

    /// The secrets that an access key accepts. One is used only for a cookie that proves its user has entered it.
    fn secrets<'a>(&'a self, access_key: &'a str) -> BoxFuture<'a, Result<Vec<Secret>, AuthError>>;

    /// Reads a record that any node has stored. `None` means that it is known not to exist.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, String>>;

    /// Stores a small record where no client can reach it, and deletes it after `lifetime`.
    fn put<'a>(
        &'a self,
        name: &'a str,
        value: Vec<u8>,
        lifetime: Duration,
    ) -> BoxFuture<'a, Result<(), String>>;
}

/// Replaces Keystone with logins by S3 key.
pub struct KeyLogins {
    pub(crate) backend: Box<dyn KeyBackend>,
    pub(crate) vault: Vault,
    /// Ends the cookie's name. It differs between clusters, but not between nodes.
    pub(crate) cookie_suffix: String,
    pub(crate) local_url: String,
    pub(crate) public_url: String,
}

impl KeyLogins {
    /// A login works on all nodes with the same `secret`. The URLs are the S3 API's, for this process and for users.
    pub fn new(
        backend: Box<dyn KeyBackend>,
        secret: &[u8; 32],
        local_url: String,
        public_url: String,
    ) -> KeyLogins {
        let vault = Vault::new(&blake3::derive_key("kodiak dashboard cookie", secret));
        let cookie_suffix = hex::encode(&blake3::derive_key("kodiak dashboard cookie name", secret)[..4]);
        KeyLogins { backend, vault, cookie_suffix, local_url, public_url }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let value = in_time(self.backend.get(name)).await?;
        value.map(|value| serde_json::from_slice(&value).map_err(Error::unexpected)).transpose()
    }

    pub(crate) async fn put(&self, name: &str, value: impl Serialize, lifetime: Duration) -> Result<()> {
        let value = serde_json::to_vec(&value).map_err(Error::unexpected)?;
        in_time(self.backend.put(name, value, lifetime)).await
    }
}

async fn in_time<T>(operation: BoxFuture<'_, Result<T, String>>) -> Result<T> {
    tokio::time::timeout(RECORD_TIMEOUT, operation).await.map_err(unavailable)?.map_err(unavailable)
}

pub fn unavailable(cause: impl std::fmt::Display) -> Error {
    Error::new(
        StatusCode::SERVICE_UNAVAILABLE,
        t("The object store is unavailable: {}. An administrator can run kodiak status on a node.")
            .with(cause),
    )
}
