//! Keystone logins that any node can continue, for a cluster whose address moves between nodes.
//!
//! The cookie holds the login's unscoped token, encrypted with a key that only the nodes have. A node that does not
//! have the login in memory asks Keystone for a new session with that token. A logout revokes the token and all tokens
//! derived from it, so no node can serve a copy of the cookie afterwards.

use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use super::Login;
use crate::api::Id;
use crate::error::{Error, Result};
use crate::server::App;

const PURPOSE: &str = "dashboard keystone login";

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

/// The `Set-Cookie` value for a Keystone login. Unless logins are shared, it has only the login's id.
pub fn login_cookie(app: &App, login: &Login) -> Result<String> {
    let Some(vault) = &app.node.login_vault else { return Ok(app.session_cookie(login.id.expose())) };
    let text = serde_json::to_vec(&login.ticket()).map_err(Error::unexpected)?;
    Ok(app.session_cookie(&vault.seal(PURPOSE, &text).map_err(Error::unexpected)?))
}
