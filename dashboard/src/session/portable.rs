//! Keystone logins that any node can continue, for a cluster whose address moves between nodes.
//!
//! The cookie holds the login's unscoped token, encrypted with a key that only the nodes have. A node that does not
//! have the login in memory asks Keystone for a new session with that token. A logout revokes the token and all tokens
//! derived from it, so no node can serve a copy of the cookie afterwards.

use std::time::Duration;

use http::StatusCode;
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use super::{Login, SUBJECT_TOKEN, keystone};
use crate::api::{Id, Service};
use crate::error::{Error, Result};
use crate::server::App;

const PURPOSE: &str = "dashboard keystone login";
/// How long a page waits to hear whether its login has ended.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The content of the cookie. Times are in seconds since 1970.
#[derive(Serialize, Deserialize)]
pub struct Ticket {
    pub id: Secret,
    pub binding: String,
    pub is_sso: bool,
    pub unscoped: Secret,
    pub project: Id,
    pub started: i64,
    /// When `unscoped` expires.
    pub expires: i64,
    /// The lifetime of one token, in seconds.
    pub lifetime: i64,
}

impl Ticket {
    /// `None` if the cookie is not this cluster's.
    pub fn decrypt(app: &App, cookie: &str) -> Option<Ticket> {
        serde_json::from_slice(&app.node.login_vault.as_ref()?.unseal(PURPOSE, cookie).ok()?).ok()
    }
}

/// Whether Keystone refuses the login's token, as after a logout on another node. An outage does not end a login: its
/// pages then show what they can, and each API checks the token itself.
pub async fn is_revoked(app: &App, login: &Login) -> bool {
    let token = login.ticket().unscoped;
    let call = Service::Identity.head("/auth/tokens").header("x-auth-token", token.expose());
    let check = keystone(app, call.header(SUBJECT_TOKEN, token.expose()));
    let Ok(Ok(response)) = tokio::time::timeout(CHECK_TIMEOUT, check).await else { return false };
    matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND)
}

/// The `Set-Cookie` value for a Keystone login. Unless logins are shared, it has only the login's id.
pub fn login_cookie(app: &App, login: &Login) -> Result<String> {
    let Some(vault) = &app.node.login_vault else { return Ok(app.session_cookie(login.id.expose())) };
    let text = serde_json::to_vec(&login.ticket()).map_err(Error::unexpected)?;
    Ok(app.session_cookie(&vault.seal(PURPOSE, &text).map_err(Error::unexpected)?))
}
