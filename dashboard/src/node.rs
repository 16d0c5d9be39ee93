//! Shortcuts to the services that run in the dashboard's own process.

use axum::Router;
use futures_util::future::BoxFuture;
use kodiak_auth::Secret;
use kodiak_service::vault::Vault;

type Renew = Box<dyn Fn(Secret) -> BoxFuture<'static, Option<Secret>> + Send + Sync>;

/// Where the dashboard serves the compute service's console.
pub const CONSOLE: &str = "/console";

/// What the process that runs the dashboard knows about itself.
#[derive(Default)]
#[non_exhaustive]
pub struct Node {
    /// For a listener with TLS, the client for the APIs. `Upstream::ca_file` is then not read.
    pub https_client: Option<reqwest::Client>,
    /// Listeners as the `HOST:PORT` that users are given, and the `HOST:PORT` at which this process reaches them.
    pub listeners: Vec<(String, String)>,
    /// The base URL of this process's console links, and the routes behind it. The dashboard serves them too, so that a
    /// browser needs only one port.
    pub console: Option<(String, Router)>,
    /// Exchanges an unscoped token for one with a full lifetime. Without it, a login ends with its first token.
    pub renew_token: Option<Renew>,
    /// The OpenID providers that the login page offers.
    pub sso: Vec<crate::SsoProvider>,
    /// With it, users log in with S3 keys and get only the object store's pages. `Upstream::identity` is then not read.
    pub key_logins: Option<std::sync::Arc<crate::KeyLogins>>,
    pub(crate) login_vault: Option<Vault>,
}

impl Node {
    /// Makes a Keystone login work on every node whose vault has the same key.
    pub fn share_logins(&mut self, vault: Vault) {
        self.login_vault = Some(vault);
    }

    /// The URL for the dashboard's own calls.
    pub(crate) fn local_url(&self, url: &str) -> String {
        replace_host(url, self.listeners.iter().map(|(published, local)| (published, local)))
    }

    /// The URL for users. A cluster's catalog repeats the local address at which the dashboard logged in.
    pub(crate) fn published_url(&self, url: &str) -> String {
        replace_host(url, self.listeners.iter().map(|(published, local)| (local, published)))
    }

    /// A console link as a path on the dashboard, if this process serves that console.
    pub(crate) fn console_path(&self, url: &str) -> Option<String> {
        let page = url.strip_prefix(self.console.as_ref()?.0.as_str())?.strip_prefix('/')?;
        Some(format!("{CONSOLE}/{page}"))
    }
}

fn replace_host<'a>(url: &str, mut pairs: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    match pairs.find(|(old, _)| url.split('/').nth(2) == Some(old)) {
        Some((old, new)) => url.replacen(&format!("//{old}"), &format!("//{new}"), 1),
        None => url.to_owned(),
    }
}
