//! A single sign-on that has begun. It is kept in a cookie, so it costs no memory and any node can finish it.
//!
//! The state, the nonce and the PKCE verifier are hashes of the whole cookie, which includes a random value. A changed
//! cookie therefore fits no authorization code, and the cookie needs no signature.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::COOKIE;
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use super::cookies;
use crate::server::App;

/// Seconds that the user has at the provider.
const LIFETIME: u32 = 900;
/// Attempts in one browser. One more ends the oldest.
const MAX_ATTEMPTS: usize = 3;
/// Browsers drop a cookie of more than 4,096 bytes.
const MAX_COOKIE: usize = 3_000;
/// Characters of the state in a cookie's name.
const TAG: usize = 12;

#[derive(Serialize, Deserialize)]
pub struct Attempt {
    random: String,
    provider: String,
    origin: String,
    pub binding: String,
    pub next: String,
}

impl Attempt {
    /// A link that is too long for a cookie is replaced by the overview.
    pub fn new(provider: &str, origin: &str, binding: String, next: String) -> Attempt {
        let random = super::random_secret().expose().to_owned();
        let attempt = Attempt { random, provider: provider.into(), origin: origin.into(), binding, next };
        if attempt.encoded().len() > MAX_COOKIE {
            Attempt { next: String::new(), ..attempt }
        } else {
            attempt
        }
    }

    /// The attempt with this state, if this browser began it with this provider.
    pub fn find(app: &App, headers: &HeaderMap, provider: &str, state: &str) -> Option<Attempt> {
        let name = format!("{}{}", prefix(app), state.get(..TAG)?);
        cookies(headers, &name)
            .filter_map(|value| serde_json::from_slice::<Attempt>(&URL_SAFE_NO_PAD.decode(value).ok()?).ok())
            .find(|attempt| {
                attempt.provider == provider && Secret::new(attempt.state()) == Secret::new(state)
            })
    }

    /// Each provider has its own, so that one provider's code is never sent to another.
    pub fn redirect_uri(&self) -> String {
        format!("{}/login/sso/{}", self.origin, self.provider)
    }

    pub fn state(&self) -> String {
        self.derive("kodiak sso state")
    }

    pub fn nonce(&self) -> String {
        self.derive("kodiak sso nonce")
    }

    pub fn verifier(&self) -> String {
        self.derive("kodiak sso verifier")
    }

    fn derive(&self, purpose: &str) -> String {
        hex::encode(blake3::derive_key(purpose, self.encoded().as_bytes()))
    }

    fn encoded(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    /// The `Set-Cookie` values that store this attempt and remove surplus ones. Browsers list the oldest cookie first.
    pub fn save(&self, app: &App, headers: &HeaderMap) -> Vec<String> {
        let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
        let pairs = lines.flat_map(|line| line.split(';'));
        let tags = pairs.filter_map(|pair| pair.trim().strip_prefix(prefix(app))?.get(..TAG));
        let surplus =
            tags.rev().skip(MAX_ATTEMPTS - 1).take(MAX_ATTEMPTS).map(|tag| set_cookie(app, tag, "", 0));
        [set_cookie(app, &self.state()[..TAG], &self.encoded(), LIFETIME)]
            .into_iter()
            .chain(surplus)
            .collect()
    }

    /// The `Set-Cookie` value that ends this attempt.
    pub fn remove(&self, app: &App) -> String {
        set_cookie(app, &self.state()[..TAG], "", 0)
    }
}

fn prefix(app: &App) -> &'static str {
    if app.cookie_name.starts_with("__Host-") { "__Host-kodiak_sso_" } else { "kodiak_sso_" }
}

fn set_cookie(app: &App, tag: &str, value: &str, age: u32) -> String {
    let prefix = prefix(app);
    let secure = if prefix.starts_with("__Host-") { "; Secure" } else { "" };
    format!("{prefix}{tag}={value}; Path=/; HttpOnly; SameSite=Lax; Max-Age={age}{secure}")
}
