//! Swift: the v1 login.

use anyhow::{Context, bail};

use super::connection::Connection;
use super::request::Request;
use super::transport::{Address, Transport};

/// Who logs in.
#[derive(Clone, Debug)]
pub struct Login {
    /// Where, such as `http://127.0.0.1:8080/auth/v1.0`.
    pub auth_url: String,
    /// `X-Auth-User`.
    pub user: String,
    /// `X-Auth-Key`.
    pub key: String,
}

/// What a login gives.
#[derive(Clone, Debug)]
pub struct Session {
    /// Where the account is.
    pub storage_url: String,
    /// `X-Auth-Token`.
    pub token: String,
}

impl Login {
    /// Logs in.
    pub async fn session(&self, transport: &Transport) -> anyhow::Result<Session> {
        let (address, path) = Address::parse(&self.auth_url)?;
        let mut connection = Connection::open(&address, transport).await?;
        let mut request =
            Request::new("GET", if path.is_empty() { "/".into() } else { path }, address.host());
        request.add_header("x-auth-user", self.user.as_str());
        request.add_header("x-auth-key", self.key.as_str());
        let response = connection.send(&request).await.context("login request failed")?;
        if !response.is_success() {
            let text = connection.read_summary(&response).await;
            bail!("login at {} failed with status {}: {text}", self.auth_url, response.status);
        }
        let header = |name: &str| {
            response
                .header(name)
                .map(String::from)
                .with_context(|| format!("login response has no {name} header"))
        };
        Ok(Session { storage_url: header("x-storage-url")?, token: header("x-auth-token")? })
    }
}
