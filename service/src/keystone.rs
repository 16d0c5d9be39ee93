//! Whose a token or an access key is, asked of a Keystone elsewhere: another machine's, or OpenStack's own.
//!
//! Answers are used again for a moment: for so long a token that was revoked there may still be good here.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use hmac::{Hmac, KeyInit, Mac};
use http::StatusCode;
use kodiak_auth::Secret;
use quick_cache::sync::Cache;
use reqwest::{RequestBuilder, Response};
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
    /// A user of the domain `default` with the roles `service` and `reader` on the system. Only S3 needs `reader`.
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

/// A Keystone policy rule that the service user must pass.
struct Permission {
    rule: &'static str,
    /// What passes the rule under Keystone's default policy.
    needs: &'static str,
}

const VALIDATE_TOKEN: Permission = Permission { rule: "identity:validate_token", needs: "the role service" };
const VALIDATE_KEY: Permission = Permission { rule: "identity:s3tokens_validate", needs: "the role service" };
const READ_KEY: Permission = Permission {
    rule: "identity:get_credential",
    needs: "the role reader on the system, and leave proxy.keystone.project unset",
};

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
    /// Whether the log already says that Keystone has no admin project.
    warned_of_admin_project: AtomicBool,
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
            warned_of_admin_project: AtomicBool::new(false),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}/{path}", self.settings.url.trim_end_matches('/'))
    }

    /// Asks as ourselves, with a new token if the old one has ended.
    async fn send(&self, request: impl Fn() -> RequestBuilder) -> Result<Response> {
        let busy = || Error::Unavailable("Too many concurrent requests to Keystone.".into());
        let turn = timeout(PATIENCE, self.turns.acquire()).await.map_err(|_| busy())?;
        let _turn = turn.map_err(|_| busy())?;
        let mut refused = None;
        loop {
            let own = self.own_token(refused.as_deref()).await?;
            let answer = passed_on(request()).header(AUTH_TOKEN, &own).send().await.map_err(silent)?;
            match answer.status() {
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(own),
                _ => return Ok(answer),
            }
        }
    }

    /// Sends a request that needs `permission`, and parses the response.
    async fn ask<T: DeserializeOwned>(
        &self,
        permission: Permission,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<T> {
        let response = self.send(request).await?;
        if response.status() != StatusCode::FORBIDDEN {
            return parse(response).await;
        }
        let Permission { rule, needs } = permission;
        Err(self
            .misconfigured(format!("Keystone denies {rule} to the service user. Give that user {needs}.")))
    }

    /// Logs a fault that only the operator can fix. The client gets the same message, without the user's name.
    fn misconfigured(&self, message: String) -> Error {
        tracing::error!(user = self.settings.user, project = self.settings.project.as_deref(), "{message}");
        Error::Unavailable(message)
    }

    /// A JSON object whose member `catalog` is the service user's catalog.
    async fn catalog(&self) -> Result<Value> {
        let url = self.url("auth/catalog");
        let response = self.send(|| self.http.get(&url)).await?;
        if response.status() != StatusCode::FORBIDDEN {
            return parse(response).await;
        }
        // OpenStack's Keystone serves that path only to project-scoped tokens. A system-scoped token contains a catalog.
        let (url, own) = (self.url("auth/tokens"), self.own_token(None).await?);
        let request = || self.http.get(&url).header("x-subject-token", &own);
        let mut body: Value = self.ask(VALIDATE_TOKEN, request).await?;
        Ok(body.get_mut("token").map(Value::take).unwrap_or_default())
    }

    /// The public URL of the first service of this type in the service user's catalog.
    pub(crate) async fn endpoint(&self, kind: &str) -> Result<String> {
        let body = self.catalog().await?;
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
        let token = token.ok_or_else(|| self.login_failed(answer.status()))?;
        Ok(own.insert(token.to_owned()).clone())
    }

    /// Keystone returns 401 both for a wrong password and for a scope in which the user has no role.
    fn login_failed(&self, status: StatusCode) -> Error {
        let advice = match (status, &self.settings.project) {
            (StatusCode::UNAUTHORIZED, None) => {
                "Check proxy.keystone.user and password, and give that user the roles service and reader on the system."
            }
            (StatusCode::UNAUTHORIZED, Some(_)) => {
                "Check proxy.keystone.user and password, and give that user the role service on proxy.keystone.project."
            }
            _ if status.is_server_error() => "See Keystone's log.",
            _ => "Check that proxy.keystone.url is Keystone's URL and ends in /v3.",
        };
        self.misconfigured(format!("The service user failed to log in to Keystone: {status}. {advice}"))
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
        let says = self.ask::<Answer>(VALIDATE_TOKEN, ask).await?.token;
        self.warn_without_admin_project(&says);
        Ok(says.into())
    }

    /// Keystone omits `is_admin_project` unless it has an admin project. Trusting such a token would make every
    /// project administrator a cloud administrator.
    fn warn_without_admin_project(&self, says: &Says) {
        let is_project_admin = says.project.is_some() && says.roles.iter().any(|role| role.name == "admin");
        if is_project_admin
            && says.is_admin_project.is_none()
            && !self.warned_of_admin_project.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "Keystone has no admin project, so only system-scoped tokens administer this cloud; \
                 set admin_project_name and admin_project_domain_name under [resource] in keystone.conf"
            );
        }
    }

    /// Keystone keeps the secret, and tells whose it is whoever shows that they have it.
    async fn ask_key(&self, access: &str) -> Result<AccessKey> {
        let url = self.url(&format!("credentials/{}", hex::encode(Sha256::digest(access))));
        let found: Value = self.ask(READ_KEY, || self.http.get(&url)).await?;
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
        let says: Token = self.ask::<Answer>(VALIDATE_KEY, ask).await?.token.into();
        Ok(AccessKey { secret, asker: says.asker })
    }

    /// A project or a domain, unless Keystone reports it as disabled or missing.
    async fn enabled(&self, kind: &str, id: &str) -> Result<Option<Value>> {
        let mut url = reqwest::Url::parse(&self.url(&format!("{kind}s"))).map_err(Error::internal)?;
        url.path_segments_mut().map_err(|()| Error::internal("invalid Keystone URL"))?.push(id);
        let response = self.send(|| self.http.get(url.clone())).await?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::FORBIDDEN => Err(Error::Unavailable(format!(
                "Keystone denies identity:get_{kind} to the service user. Give that user {}.",
                READ_KEY.needs
            ))),
            _ => {
                let body: Value = parse(response).await?;
                let unexpected = || Error::Unavailable(format!("Keystone returned an invalid {kind}."));
                Ok(body[kind]["enabled"].as_bool().ok_or_else(unexpected)?.then(|| body[kind].clone()))
            }
        }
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

    async fn is_project_enabled(&self, id: &str) -> Result<bool> {
        let Some(project) = self.enabled("project", id).await? else { return Ok(false) };
        Ok(self.enabled("domain", project["domain_id"].as_str().unwrap_or_default()).await?.is_some())
    }

    async fn project_name(&self, id: &str) -> Result<Option<String>> {
        Ok(self.enabled("project", id).await?.and_then(|project| project["name"].as_str().map(Into::into)))
    }
}

async fn parse<T: DeserializeOwned>(response: Response) -> Result<T> {
    match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND => Err(Error::Unauthenticated),
        status if status.is_success() => response.json().await.map_err(silent),
        status => Err(Error::Unavailable(format!("Keystone returned {status}."))),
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
    is_admin_project: Option<bool>,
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
            (Some(project), ..) => {
                Scope::Project { project, is_admin_project: says.is_admin_project == Some(true) }
            }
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
