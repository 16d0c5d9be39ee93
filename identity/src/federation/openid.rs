//! Tokens of OpenID providers: signed statements about somebody, with the keys that the provider publishes.
//!
//! Sources: OpenID Connect Discovery 1.0; RFC 7519.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use kodiak_service::body::Attributes;
use kodiak_service::client::client;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;

use super::rules::{Assertion, attribute};

/// The section `[identity.openid.ID]`: how the tokens of the identity provider with that id are checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenIdSettings {
    /// The issuer, `https://HOST/…`, below which its configuration is.
    pub issuer: String,
    /// For whom its tokens have to be: those for other programs are good for nothing here.
    pub audience: String,
    /// PEM file of the authorities that its certificate may be of. Default: those that the system trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

/// Keys are looked up again after so long,
const KEYS_LAST: Duration = Duration::from_secs(3600);
/// and for a token with an unknown one no sooner than this: anybody can name one.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
/// Those that need no secret of ours.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

struct Provider {
    settings: OpenIdSettings,
    http: reqwest::Client,
    cache: parking_lot::Mutex<KeyCache>,
    /// Held during a fetch. A login with a cached key does not wait for it.
    fetching: Mutex<()>,
}

#[derive(Default)]
struct KeyCache {
    /// The published keys, and when they were fetched.
    keys: Option<(Instant, JwkSet)>,
    failed_at: Option<Instant>,
}

/// The providers by their ids.
#[derive(Default)]
pub struct OpenId(BTreeMap<String, Provider>);

impl OpenId {
    /// Checks the settings, and connects to nothing.
    pub fn new(settings: &BTreeMap<String, OpenIdSettings>) -> Result<OpenId> {
        let mut providers = BTreeMap::new();
        for (id, settings) in settings {
            let local = ["http://127.0.0.1:", "http://localhost:"];
            let secure = settings.issuer.starts_with("https://");
            if !secure && !local.iter().any(|local| settings.issuer.starts_with(local)) {
                return Err(Error::internal(format!("identity.openid.{id}: issuer must be an https:// URL")));
            }
            let http = client(settings.ca_file.as_deref())?;
            let provider = Provider {
                settings: settings.clone(),
                http,
                cache: parking_lot::Mutex::default(),
                fetching: Mutex::default(),
            };
            providers.insert(id.clone(), provider);
        }
        Ok(OpenId(providers))
    }

    /// Who issued a token, and what it says, if it is good.
    pub async fn check(&self, provider: &str, token: &str) -> Result<(String, Assertion)> {
        let provider = self.0.get(provider).ok_or(Error::Unauthenticated)?;
        let refuse = |error: jsonwebtoken::errors::Error| {
            tracing::debug!(%error, "rejected an identity provider token");
            Error::Unauthenticated
        };
        let header = decode_header(token).map_err(refuse)?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(Error::Unauthenticated);
        }
        let key = provider.key(header.kid.as_deref()).await?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&provider.settings.issuer]);
        validation.set_audience(&[&provider.settings.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.validate_nbf = true;
        let key = DecodingKey::from_jwk(&key).map_err(refuse)?;
        let claims = decode::<Attributes>(token, &key, &validation).map_err(refuse)?.claims;
        Ok((provider.settings.issuer.clone(), assertion(&claims)))
    }
}

impl Provider {
    /// The key that a token names, or the only one.
    async fn key(&self, id: Option<&str>) -> Result<Jwk> {
        if let Some(known) = self.cached(id) {
            return known;
        }
        let _turn = self.fetching.lock().await;
        if let Some(known) = self.cached(id) {
            return known;
        }
        let keys =
            self.published().await.inspect_err(|_| self.cache.lock().failed_at = Some(Instant::now()))?;
        let key = named(&keys, id);
        *self.cache.lock() = KeyCache { keys: Some((Instant::now(), keys)), failed_at: None };
        key.ok_or(Error::Unauthenticated)
    }

    /// The outcome of a lookup, unless it takes a fetch.
    fn cached(&self, id: Option<&str>) -> Option<Result<Jwk>> {
        let cache = self.cache.lock();
        if let Some((since, keys)) = &cache.keys {
            let found = named(keys, id).filter(|_| since.elapsed() < KEYS_LAST);
            if found.is_some() || since.elapsed() < LOOK_AGAIN {
                return Some(found.ok_or(Error::Unauthenticated));
            }
        }
        let has_just_failed = cache.failed_at.is_some_and(|failed_at| failed_at.elapsed() < LOOK_AGAIN);
        has_just_failed.then(|| Err(Error::Unavailable("The identity provider is unavailable.".into())))
    }

    async fn published(&self) -> Result<JwkSet> {
        #[derive(Deserialize)]
        struct Configuration {
            issuer: String,
            jwks_uri: String,
        }
        let silent = |error: reqwest::Error| {
            tracing::warn!(%error, issuer = self.settings.issuer, "identity provider request failed");
            Error::Unavailable("The identity provider is unavailable.".into())
        };
        let url = format!("{}/.well-known/openid-configuration", self.settings.issuer.trim_end_matches('/'));
        let get =
            async |url: &str| self.http.get(url).send().await.and_then(reqwest::Response::error_for_status);
        let configuration: Configuration = get(&url).await.map_err(silent)?.json().await.map_err(silent)?;
        if configuration.issuer != self.settings.issuer {
            return Err(Error::Unavailable(
                "The identity provider's issuer does not match the configured issuer.".into(),
            ));
        }
        get(&configuration.jwks_uri).await.map_err(silent)?.json().await.map_err(silent)
    }
}

fn named(keys: &JwkSet, id: Option<&str>) -> Option<Jwk> {
    match id {
        Some(id) => keys.find(id).cloned(),
        None => keys.keys.first().filter(|_| keys.keys.len() == 1).cloned(),
    }
}

/// The claims, under the names that web servers give them.
fn assertion(claims: &Attributes) -> Assertion {
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let values = |value: &Value| match value {
        Value::Array(values) => values.iter().map(text).collect(),
        value => vec![text(value)],
    };
    claims.iter().map(|(name, value)| (attribute(&format!("OIDC-{name}")), values(value))).collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_hanging_provider_delays_no_cached_key_and_its_failure_is_remembered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let settings = OpenIdSettings { issuer, audience: "kodiak".into(), ca_file: None };
        let providers = OpenId::new(&BTreeMap::from([("work".to_owned(), settings)])).unwrap();
        let provider = &providers.0["work"];
        let keys = json!({ "keys": [{ "kty": "RSA", "kid": "known", "n": "AQAB", "e": "AQAB" }] });
        provider.cache.lock().keys =
            Some((Instant::now() - LOOK_AGAIN, serde_json::from_value(keys).unwrap()));

        let hang_up = async {
            let _connection = listener.accept().await.unwrap();
            assert!(matches!(provider.key(Some("known")).now_or_never(), Some(Ok(_))));
        };
        let (unknown, ()) = tokio::join!(provider.key(Some("unknown")), hang_up);
        assert!(matches!(unknown, Err(Error::Unavailable(_))));
        assert!(matches!(provider.key(Some("other")).now_or_never(), Some(Err(Error::Unavailable(_)))));
        assert!(matches!(provider.key(Some("known")).now_or_never(), Some(Ok(_))));
    }
}
