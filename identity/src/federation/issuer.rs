//! Verifies an issuer's JSON Web Tokens (RFC 7519) with its public keys.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use kodiak_service::body::Attributes;
use kodiak_service::client::client;
use kodiak_service::openid::{self, Discovery, MAX_RESPONSE};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Mutex;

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

const UNKNOWN_KEY: TokenError =
    TokenError::Invalid("The token's signing key is not one of the issuer's keys.");

/// Why a token was not accepted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The reason quotes no part of the token.
    #[error("{0}")]
    Invalid(&'static str),
    /// The signature is valid, but `exp` is more than a minute ago.
    #[error("The token has expired.")]
    Expired,
    /// The keys could not be read. The log has the cause.
    #[error("The identity provider is unavailable.")]
    Unreachable,
}

impl From<jsonwebtoken::errors::Error> for TokenError {
    fn from(error: jsonwebtoken::errors::Error) -> TokenError {
        TokenError::Invalid(match error.kind() {
            ErrorKind::ExpiredSignature => return TokenError::Expired,
            ErrorKind::ImmatureSignature => "The token is not valid yet.",
            ErrorKind::InvalidSignature => "The token's signature is invalid.",
            ErrorKind::InvalidIssuer => "The token is from another issuer.",
            ErrorKind::InvalidAudience => "The token is for another audience.",
            ErrorKind::MissingRequiredClaim(_) => "The token lacks a valid exp, iss or aud claim.",
            _ => "The token is not a well-formed, signed JWT.",
        })
    }
}

/// An OpenID Connect issuer that the operator trusts. It needs no database.
pub struct Issuer {
    /// Without a trailing slash.
    url: String,
    source: KeySource,
    cache: parking_lot::Mutex<KeyCache>,
    /// Held during a fetch. A login with a cached key does not wait for it.
    fetching: Mutex<()>,
}

enum KeySource {
    Discovery(reqwest::Client),
    File(PathBuf),
}

#[derive(Default)]
struct KeyCache {
    /// The published keys, and when they were fetched.
    keys: Option<(Instant, JwkSet)>,
    failed_at: Option<Instant>,
}

impl Issuer {
    /// An issuer that publishes its keys. Nothing is contacted yet.
    pub fn new(url: &str, ca_file: Option<&Path>) -> Result<Issuer, String> {
        let client = client(ca_file).map_err(|error| match error {
            kodiak_service::Error::Internal(source) => source.to_string(),
            error => error.to_string(),
        })?;
        Issuer::with_source(url, KeySource::Discovery(client))
    }

    /// An issuer whose keys are in a JWKS file, which is read for every token.
    pub fn with_key_file(url: &str, file: &Path) -> Result<Issuer, String> {
        read_keys(file)?;
        Issuer::with_source(url, KeySource::File(file.to_owned()))
    }

    fn with_source(url: &str, source: KeySource) -> Result<Issuer, String> {
        if openid::secure_url(url).is_none() || url.contains(['?', '#', ' ']) {
            return Err("the issuer must be an https:// URL without a query, or http:// on localhost".into());
        }
        let url = url.trim_end_matches('/').to_owned();
        Ok(Issuer { url, source, cache: parking_lot::Mutex::default(), fetching: Mutex::default() })
    }

    /// A token's unverified `iss` claim, for choosing the issuer that must verify it.
    pub fn claimed_by(token: &str) -> Result<String, TokenError> {
        let claims: Value = insecure_decode_claims(token)?;
        claims["iss"].as_str().map(str::to_owned).ok_or(TokenError::Invalid("The token names no issuer."))
    }

    /// Checks the signature, the issuer and the times, and returns the claims. Without `audience`, the caller must check it.
    pub async fn verify(&self, token: &str, audience: Option<&str>) -> Result<Attributes, TokenError> {
        let header = decode_header(token)?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(TokenError::Invalid("The token must be signed with RSA, ECDSA or EdDSA."));
        }
        let key = DecodingKey::from_jwk(&self.key(header.kid.as_deref()).await?)?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[self.url.clone(), format!("{}/", self.url)]);
        validation.set_audience(audience.as_slice());
        let required: &[&str] = if audience.is_some() { &["exp", "iss", "aud"] } else { &["exp", "iss"] };
        validation.set_required_spec_claims(required);
        (validation.validate_nbf, validation.validate_aud) = (true, audience.is_some());
        Ok(decode(token, &key, &validation)?.claims)
    }

    /// The key that a token names, or the only one.
    async fn key(&self, id: Option<&str>) -> Result<Jwk, TokenError> {
        if let Some(known) = self.cached(id) {
            return known;
        }
        let _turn = self.fetching.lock().await;
        if let Some(known) = self.cached(id) {
            return known;
        }
        let keys = self.fetch().await.map_err(|error| {
            let mut cache = self.cache.lock();
            if !cache.has_just_failed() {
                tracing::warn!(error, issuer = self.url, "failed to get an OpenID issuer's keys");
                cache.failed_at = Some(Instant::now());
            }
            TokenError::Unreachable
        })?;
        let key = named(&keys, id);
        *self.cache.lock() = KeyCache { keys: Some((Instant::now(), keys)), failed_at: None };
        key.ok_or(UNKNOWN_KEY)
    }

    /// The outcome of a lookup, unless it takes a fetch.
    fn cached(&self, id: Option<&str>) -> Option<Result<Jwk, TokenError>> {
        if matches!(self.source, KeySource::File(_)) {
            return None;
        }
        let cache = self.cache.lock();
        if let Some((since, keys)) = &cache.keys {
            let found = named(keys, id).filter(|_| since.elapsed() < KEYS_LAST);
            if found.is_some() || since.elapsed() < LOOK_AGAIN {
                return Some(found.ok_or(UNKNOWN_KEY));
            }
        }
        cache.has_just_failed().then_some(Err(TokenError::Unreachable))
    }

    async fn fetch(&self) -> Result<JwkSet, String> {
        match &self.source {
            KeySource::File(file) => {
                let file = file.clone();
                tokio::task::spawn_blocking(move || read_keys(&file))
                    .await
                    .map_err(|error| error.to_string())?
            }
            KeySource::Discovery(client) => {
                let discovery = Discovery::fetch(client, &self.url).await?;
                let url = discovery.endpoint(&discovery.jwks_uri)?;
                openid::get(client, url.as_str()).await.map(Published::signing_keys)
            }
        }
    }
}

impl KeyCache {
    fn has_just_failed(&self) -> bool {
        self.failed_at.is_some_and(|failed_at| failed_at.elapsed() < LOOK_AGAIN)
    }
}

#[derive(Deserialize)]
struct Published {
    keys: Vec<Value>,
}

impl Published {
    /// A key of another type or purpose does not make the others unusable (RFC 7517, section 5).
    fn signing_keys(self) -> JwkSet {
        use AlgorithmParameters::{EllipticCurve, OctetKeyPair, RSA};
        let signs = |key: &Jwk| {
            key.common.public_key_use != Some(PublicKeyUse::Encryption)
                && matches!(key.algorithm, RSA(_) | EllipticCurve(_) | OctetKeyPair(_))
        };
        let keys = self.keys.into_iter().filter_map(|key| serde_json::from_value(unpadded(key)).ok());
        JwkSet { keys: keys.filter(signs).collect() }
    }
}

fn read_keys(file: &Path) -> Result<JwkSet, String> {
    let (shown, mut text) = (file.display(), Vec::new());
    let read =
        std::fs::File::open(file).and_then(|file| file.take(MAX_RESPONSE as u64 + 1).read_to_end(&mut text));
    read.map_err(|error| format!("cannot read {shown}: {error}"))?;
    parse_keys(&text).map_err(|cause| format!("{shown} is not a usable JSON Web Key Set: {cause}"))
}

fn parse_keys(bytes: &[u8]) -> Result<JwkSet, String> {
    if bytes.len() > MAX_RESPONSE {
        return Err("it is larger than 1 MiB".into());
    }
    // PowerShell redirects output as UTF-16.
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks::<2>().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units).into_bytes()
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => rest.to_vec(),
        _ => bytes.to_vec(),
    };
    let set = serde_json::from_slice::<Published>(&text).map_err(|error| error.to_string())?.signing_keys();
    let mut cause = "it has no complete RSA, EC or OKP signing key".to_owned();
    for key in &set.keys {
        match DecodingKey::from_jwk(key) {
            Ok(_) => return Ok(set),
            Err(error) => cause = format!("cannot decode a key: {error}"),
        }
    }
    Err(cause)
}

/// Removes the base64 padding that some tools add to a key's parameters.
fn unpadded(mut key: Value) -> Value {
    for name in ["n", "e", "x", "y"] {
        if let Some(Value::String(text)) = key.get_mut(name) {
            *text = text.trim_end_matches('=').to_owned();
        }
    }
    key
}

fn named(keys: &JwkSet, id: Option<&str>) -> Option<Jwk> {
    match id {
        Some(id) => keys.find(id).cloned(),
        None => keys.keys.first().filter(|_| keys.keys.len() == 1).cloned(),
    }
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
        let provider = Issuer::new(&issuer, None).unwrap();
        let keys = json!({ "keys": [{ "kty": "RSA", "kid": "known", "n": "AQAB", "e": "AQAB" }] });
        provider.cache.lock().keys =
            Some((Instant::now() - LOOK_AGAIN, serde_json::from_value(keys).unwrap()));

        let hang_up = async {
            let _connection = listener.accept().await.unwrap();
            assert!(matches!(provider.key(Some("known")).now_or_never(), Some(Ok(_))));
        };
        let (unknown, ()) = tokio::join!(provider.key(Some("unknown")), hang_up);
        assert!(matches!(unknown, Err(TokenError::Unreachable)));
        assert!(matches!(provider.key(Some("other")).now_or_never(), Some(Err(TokenError::Unreachable))));
        assert!(matches!(provider.key(Some("known")).now_or_never(), Some(Ok(_))));
    }
}
