//! Whose a token or an access key is, asked of a Keystone elsewhere: another machine's, or OpenStack's own.
//!
//! Answers are used again for a moment: for so long a token that was revoked there may still be good here.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use hmac::{Hmac, KeyInit, Mac};
use http::StatusCode;
use kodiak_auth::Secret;
use quick_cache::sync::Cache;
use reqwest::RequestBuilder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha1::Sha1;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use crate::client::client;
use crate::clock::Timestamp;
use crate::context::{AUTH_TOKEN, AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use crate::delegation::{AccessRule, Delegation};
use crate::error::{Error, Result};
use crate::request::passed_on;

/// Where Keystone is, and who asks it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeystoneSettings {
    /// `https://HOST:5000/v3`.
    pub url: String,
    /// PEM file of the authorities that its certificate may be of. Default: those that the system trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// A user of the domain `default` with the role `service`.
    pub user: String,
    /// Their password.
    pub password: Secret,
    /// The project of the domain `default` in which they have the role; without one it is in the system. Only there may they
    /// read access keys, for S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Seconds for which an answer is used again. Default 10.
    #[serde(default = "remember")]
    pub remember: u64,
}

fn remember() -> u64 {
    10
}

/// Tokens, and access keys, that are remembered.
const REMEMBERED: usize = 100_000;
/// Questions at once, and how long others wait for their turn: anybody can send tokens that have to be asked about.
const AT_ONCE: usize = 64;
const PATIENCE: Duration = Duration::from_secs(1);
/// Says that we heed the access rules of application credentials.
const HEEDS_RULES: (&str, &str) = ("openstack-identity-access-rules", "1.0");

#[derive(Clone)]
struct Known<T> {
    until: Instant,
    answer: T,
}

/// A hash of the token or the name of the key: what is remembered opens nothing.
type Id = [u8; 32];

/// A Keystone elsewhere.
pub struct Keystone {
    http: reqwest::Client,
    settings: KeystoneSettings,
    /// Our own token. Whoever gets a new one has others wait for it.
    own: Mutex<Option<String>>,
    turns: Semaphore,
    tokens: Cache<Id, Known<Token>>,
    keys: Cache<Id, Known<AccessKey>>,
}

impl Keystone {
    /// Connects to nothing yet.
    pub fn new(settings: KeystoneSettings) -> Result<Keystone> {
        Ok(Keystone {
            http: client(settings.ca_file.as_deref())?,
            settings,
            own: Mutex::default(),
            turns: Semaphore::new(AT_ONCE),
            tokens: Cache::new(REMEMBERED),
            keys: Cache::new(REMEMBERED),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}/{path}", self.settings.url.trim_end_matches('/'))
    }

    /// Asks as ourselves, with a new token if the old one has ended.
    async fn ask<T: DeserializeOwned>(&self, request: impl Fn() -> RequestBuilder) -> Result<T> {
        let busy = || Error::Unavailable("Too many concurrent requests to Keystone.".into());
        let turn = timeout(PATIENCE, self.turns.acquire()).await.map_err(|_| busy())?;
        let _turn = turn.map_err(|_| busy())?;
        let mut refused = None;
        loop {
            let own = self.own_token(refused.as_deref()).await?;
            let answer = passed_on(request()).header(AUTH_TOKEN, &own).send().await.map_err(silent)?;
            match answer.status() {
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(own),
                StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND => return Err(Error::Unauthenticated),
                status if status.is_success() => return answer.json().await.map_err(silent),
                status => {
                    return Err(Error::Unavailable(format!("Keystone returned {status}.")));
                }
            }
        }
    }

    /// The public URL of the first service of this type in the service user's catalog.
    pub(crate) async fn endpoint(&self, kind: &str) -> Result<String> {
        let url = self.url("auth/catalog");
        let body: Value = self.ask(|| self.http.get(&url)).await?;
        let services = body["catalog"].as_array().into_iter().flatten();
        let mut endpoints = services
            .filter(|service| service["type"] == kind)
            .flat_map(|service| service["endpoints"].as_array().into_iter().flatten());
        let url = endpoints.find(|endpoint| endpoint["interface"] == "public");
        let url = url.and_then(|endpoint| endpoint["url"].as_str()).map(ToOwned::to_owned);
        url.ok_or_else(|| Error::Unavailable(format!("The service catalog has no {kind} endpoint.")))
    }

    pub(crate) fn http(&self) -> &reqwest::Client {
        &self.http
    }

    pub(crate) async fn own_token(&self, refused: Option<&str>) -> Result<String> {
        let mut own = self.own.lock().await;
        if let Some(token) = own.as_ref().filter(|token| Some(token.as_str()) != refused) {
            return Ok(token.clone());
        }
        let KeystoneSettings { user, password, project, .. } = &self.settings;
        let domain = json!({ "id": "default" });
        let user = json!({ "name": user, "domain": domain, "password": password.expose() });
        let scope = match project {
            Some(name) => json!({ "project": { "name": name, "domain": domain } }),
            None => json!({ "system": { "all": true } }),
        };
        let identity = json!({ "methods": ["password"], "password": { "user": user } });
        let body = json!({ "auth": { "identity": identity, "scope": scope } });
        let login = self.http.post(self.url("auth/tokens?nocatalog")).json(&body);
        let answer = passed_on(login).send().await.map_err(silent)?;
        let token = answer.headers().get("x-subject-token").and_then(|token| token.to_str().ok());
        let token = token.ok_or_else(|| {
            Error::Unavailable(format!("The service user failed to log in to Keystone: {}.", answer.status()))
        })?;
        Ok(own.insert(token.to_owned()).clone())
    }

    /// The answer that is remembered, or one that is asked for once, however many want it.
    async fn remembered<T: Clone>(
        &self,
        cache: &Cache<Id, Known<T>>,
        id: Id,
        ask: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        cache.remove_if(&id, |known| known.until <= Instant::now());
        match cache.get_value_or_guard_async(&id).await {
            Ok(known) => Ok(known.answer),
            Err(guard) => {
                let answer = ask.await?;
                let until = Instant::now() + Duration::from_secs(self.settings.remember);
                let _ = guard.insert(Known { until, answer: answer.clone() });
                Ok(answer)
            }
        }
    }

    async fn ask_token(&self, token: &str) -> Result<Token> {
        let (name, value) = HEEDS_RULES;
        let url = self.url("auth/tokens?nocatalog");
        let ask = || self.http.get(&url).header("x-subject-token", token).header(name, value);
        Ok(self.ask::<Answer>(ask).await?.token.into())
    }

    /// Keystone keeps the secret, and tells whose it is whoever shows that they have it.
    async fn ask_key(&self, access: &str) -> Result<AccessKey> {
        let url = self.url(&format!("credentials/{}", hex::encode(Sha256::digest(access))));
        let found: Value = self.ask(|| self.http.get(&url)).await?;
        let pair: Value = serde_json::from_str(found["credential"]["blob"].as_str().unwrap_or_default())
            .map_err(|_| Error::Unauthenticated)?;
        let secret = pair["secret"].as_str().filter(|_| pair["access"] == access);
        let secret = Secret::new(secret.ok_or(Error::Unauthenticated)?);
        let text = format!("whose is {access}?");
        let mac =
            <Hmac<Sha1> as KeyInit>::new_from_slice(secret.expose().as_bytes()).map_err(Error::internal)?;
        let signature = STANDARD.encode(mac.chain_update(&text).finalize().into_bytes());
        let signed = json!({ "access": access, "signature": signature, "token": URL_SAFE.encode(&text) });
        let url = self.url("s3tokens");
        let ask = || self.http.post(&url).json(&json!({ "credentials": signed }));
        let says: Token = self.ask::<Answer>(ask).await?.token.into();
        Ok(AccessKey { secret, asker: says.asker })
    }
}

#[async_trait]
impl Verifier for Keystone {
    async fn verify(&self, token: &str) -> Result<Token> {
        let id = *blake3::hash(token.as_bytes()).as_bytes();
        let says = self.remembered(&self.tokens, id, self.ask_token(token)).await?;
        if says.expires_at <= Timestamp::now() { Err(Error::Unauthenticated) } else { Ok(says) }
    }

    async fn access_key(&self, access: &str) -> Result<AccessKey> {
        let id = *blake3::hash(access.as_bytes()).as_bytes();
        self.remembered(&self.keys, id, self.ask_key(access)).await
    }
}

fn silent(error: reqwest::Error) -> Error {
    tracing::warn!(%error, "Keystone request failed");
    Error::Unavailable("Keystone is unavailable.".into())
}

#[derive(Deserialize)]
struct Answer {
    token: Says,
}

/// What Keystone says of a token.
#[derive(Deserialize)]
struct Says {
    user: Owned,
    #[serde(default)]
    methods: Vec<String>,
    issued_at: Timestamp,
    expires_at: Timestamp,
    #[serde(default)]
    audit_ids: Vec<String>,
    #[serde(default)]
    roles: Vec<Named>,
    project: Option<Owned>,
    domain: Option<Named>,
    system: Option<Value>,
    #[serde(default)]
    is_admin_project: bool,
    application_credential: Option<Credential>,
    #[serde(rename = "OS-TRUST:trust")]
    trust: Option<Trust>,
}

#[derive(Deserialize)]
struct Credential {
    id: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    restricted: bool,
    #[serde(default)]
    access_rules: Vec<AccessRule>,
}

#[derive(Deserialize)]
struct Trust {
    id: String,
    impersonation: bool,
    trustor_user: OnlyId,
    trustee_user: OnlyId,
}

#[derive(Deserialize)]
struct OnlyId {
    id: String,
}

impl From<Says> for Token {
    fn from(says: Says) -> Token {
        let scope = match (says.project, says.domain, says.system) {
            (Some(project), ..) => Scope::Project { project, is_admin_project: says.is_admin_project },
            (_, Some(domain), _) => Scope::Domain(domain),
            (.., Some(_)) => Scope::System,
            _ => Scope::Unscoped,
        };
        let credential = says.application_credential.map(|given| Delegation::ApplicationCredential {
            id: given.id,
            name: given.name,
            unrestricted: !given.restricted,
            access_rules: given.access_rules,
        });
        let trust = says.trust.map(|trust| Delegation::Trust {
            id: trust.id,
            impersonation: trust.impersonation,
            trustor: trust.trustor_user.id,
            trustee: trust.trustee_user.id,
        });
        let (user, roles, delegation) = (says.user, says.roles, credential.or(trust));
        Token {
            asker: Arc::new(Asker { user, scope, roles, password_expires_at: None, delegation }),
            methods: says.methods,
            issued_at: says.issued_at,
            expires_at: says.expires_at,
            audit_ids: says.audit_ids,
        }
    }
}
