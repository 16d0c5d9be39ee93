//! The client of an OpenID provider: the authorization code flow (OpenID Connect Core 1.0) with PKCE (RFC 7636).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use http::header::{ACCEPT, CONTENT_TYPE};
use jsonwebtoken::dangerous::insecure_decode_claims;
use kodiak_auth::Secret;
use kodiak_service::openid::{self, Discovery};
use reqwest::{Client, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use super::Attempt;
use crate::api::encode;
use crate::error::{Error, Result};
use crate::i18n::t;

/// Concurrent requests to one provider. Anonymous visitors can cause them.
const MAX_REQUESTS: usize = 16;

/// One `[sso.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct SsoSettings {
    /// The provider's name on the login page. Default: `NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// A public client has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<Secret>,
    /// The scopes to request, which must include `openid`.
    pub scopes: Vec<String>,
    /// The Keystone federation protocol, which selects the mapping.
    pub protocol: String,
}

impl Default for SsoSettings {
    fn default() -> SsoSettings {
        let scopes = ["openid", "profile", "email"].map(String::from).into();
        SsoSettings { label: None, client_secret: None, scopes, protocol: "openid".into() }
    }
}

/// A provider that the login page offers.
pub struct SsoProvider {
    pub(crate) id: String,
    pub(crate) settings: SsoSettings,
    issuer: String,
    client_id: String,
    client: Client,
    requests: Semaphore,
}

impl SsoProvider {
    /// `id` names Keystone's identity provider, which must accept only this issuer's tokens for `client_id`.
    pub fn new(
        id: &str,
        settings: SsoSettings,
        issuer: &str,
        client_id: &str,
        client: Client,
    ) -> Result<SsoProvider, String> {
        if id.is_empty() || encode(id) != id || id.starts_with('.') {
            return Err(format!("the name of [sso.{id}] must consist of letters, digits, '-', '_' or '.'"));
        }
        if !settings.scopes.iter().any(|scope| scope == "openid") {
            return Err(format!("sso.{id}.scopes must include openid"));
        }
        let secret = settings.client_secret.as_ref().map(Secret::expose);
        let (label, protocol) = (settings.label.as_deref(), Some(settings.protocol.as_str()));
        for (key, value) in [("label", label), ("client_secret", secret), ("protocol", protocol)] {
            if value == Some("") {
                return Err(format!("sso.{id}.{key} is empty: set it or remove it"));
            }
        }
        let (id, issuer, client_id) = (id.into(), issuer.trim_end_matches('/').into(), client_id.into());
        Ok(SsoProvider { id, settings, issuer, client_id, client, requests: Semaphore::new(MAX_REQUESTS) })
    }

    pub(crate) fn label(&self) -> &str {
        self.settings.label.as_deref().unwrap_or(&self.id)
    }

    /// Discovery is not cached, so a provider that is down is reported before the browser leaves the login page.
    pub(crate) async fn authorization_url(&self, attempt: &Attempt) -> Result<Url> {
        let _turn = self.requests.acquire().await;
        let discovery = Discovery::fetch(&self.client, &self.issuer).await;
        let url = discovery.and_then(|found| found.endpoint(&found.authorization_endpoint));
        let mut url = url.map_err(|cause| self.unavailable(&cause))?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.client_id)
            .append_pair("redirect_uri", &attempt.redirect_uri())
            .append_pair("scope", &self.settings.scopes.join(" "))
            .append_pair("state", &attempt.state())
            .append_pair("nonce", &attempt.nonce())
            .append_pair("code_challenge", &URL_SAFE_NO_PAD.encode(Sha256::digest(attempt.verifier())))
            .append_pair("code_challenge_method", "S256");
        Ok(url)
    }

    /// Exchanges a code for this attempt's ID token. Keystone checks the token's signature, issuer, audience and times.
    pub(crate) async fn redeem(&self, attempt: &Attempt, code: &str, issuer: Option<&str>) -> Result<Secret> {
        if issuer.is_some_and(|issuer| issuer.trim_end_matches('/') != self.issuer) {
            return Err(self.invalid("the redirect names another issuer"));
        }
        if code.is_empty() {
            return Err(self.invalid("the redirect has no code"));
        }
        let body = self.request_token(attempt, code).await.map_err(|cause| self.unavailable(&cause))?;
        if let Some(error) = body["error"].as_str() {
            return Err(refused(error, body["error_description"].as_str().unwrap_or_default()));
        }
        let token = body["id_token"].as_str().unwrap_or_default();
        let claims: Value = insecure_decode_claims(token).map_err(|_| self.invalid("no ID token"))?;
        if claims["nonce"] != attempt.nonce() {
            return Err(self.denied("the ID token's nonce is not this login's"));
        }
        if claims.get("azp").is_some_and(|party| *party != self.client_id) {
            return Err(self.denied("the ID token was issued to another client"));
        }
        Ok(Secret::new(token))
    }

    async fn request_token(&self, attempt: &Attempt, code: &str) -> Result<Value, String> {
        let _turn = self.requests.acquire().await;
        let discovery = Discovery::fetch(&self.client, &self.issuer).await?;
        let mut request = self.client.post(discovery.endpoint(&discovery.token_endpoint)?);
        let mut form = format!(
            "grant_type=authorization_code&code={}&redirect_uri={}&code_verifier={}",
            encode(code),
            encode(&attempt.redirect_uri()),
            attempt.verifier()
        );
        let supports =
            |method: &str| discovery.token_endpoint_auth_methods_supported.iter().any(|it| it == method);
        let client_id = encode(&self.client_id);
        match self.settings.client_secret.as_ref().map(|secret| encode(secret.expose())) {
            None => form += &format!("&client_id={client_id}"),
            Some(secret) if supports("client_secret_post") && !supports("client_secret_basic") => {
                form += &format!("&client_id={client_id}&client_secret={secret}");
            }
            secret => request = request.basic_auth(client_id, secret),
        }
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form);
        let response = request.header(ACCEPT, "application/json").send().await.map_err(openid::describe)?;
        if response.status().is_server_error() {
            return Err(format!("{} returned {}", response.url(), response.status()));
        }
        openid::json(response).await
    }

    fn unavailable(&self, cause: &str) -> Error {
        self.failure(cause, t("{} is unavailable. Try again, or ask an administrator.").with(self.label()))
    }

    fn invalid(&self, cause: &str) -> Error {
        self.failure(cause, t("{} sent an invalid response. Ask an administrator.").with(self.label()))
    }

    fn denied(&self, cause: &str) -> Error {
        Error { status: StatusCode::FORBIDDEN, ..self.invalid(cause) }
    }

    /// Only the log gets the cause, which can name internal hosts.
    fn failure(&self, cause: &str, message: String) -> Error {
        crate::error::log::write(&format!("sso.{}", self.id), StatusCode::BAD_GATEWAY, cause);
        Error::new(StatusCode::BAD_GATEWAY, message)
    }
}

/// An OAuth 2.0 error response.
pub fn refused(code: &str, description: &str) -> Error {
    let reason = if description.is_empty() {
        format!("{code:.60}")
    } else {
        format!("{description:.300} ({code:.60})")
    };
    Error::new(StatusCode::FORBIDDEN, t("The identity provider refused the login: {}").with(reason))
}
