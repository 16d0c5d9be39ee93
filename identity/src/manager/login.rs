//! Logging in.

use std::time::Duration;

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::Token;
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::Value;

use super::factors::{self, Login};
use super::{ALLOW_EXPIRED, Identity};
use crate::drivers::oauth1::Arrived;
use crate::drivers::{self, DomainReference, Proof, Reference};
use crate::model::{ApplicationCredential, DelegationId, Domain, Project, ScopeId, Trust, User};
use crate::store::logins::{self, LoginRow};
use crate::tokens::{AuditId, Claims, Event, Kind, TokenKeys};

/// The `auth` of a log-in.
#[derive(Deserialize)]
pub struct LoginRequest {
    identity: Proofs,
    #[serde(default)]
    scope: Option<ScopeRequest>,
}

#[derive(Deserialize)]
struct Proofs {
    methods: Vec<String>,
    #[serde(flatten)]
    given: Attributes,
}

/// What the token shall be good for.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub enum ScopeRequest {
    /// Nothing, though the user may have a default project.
    Unscoped,
    /// A project.
    Project(Reference),
    /// A domain.
    Domain(DomainReference),
    /// The cloud itself.
    System,
    /// What a trust gives.
    Trust(String),
}

impl TryFrom<Value> for ScopeRequest {
    type Error = String;

    fn try_from(value: Value) -> Result<ScopeRequest, String> {
        let Value::Object(mut scope) = value else {
            return if value == "unscoped" {
                Ok(ScopeRequest::Unscoped)
            } else {
                Err("scope must be an object".into())
            };
        };
        let complaint = |error: serde_json::Error| error.to_string();
        if scope.len() != 1 {
            return Err("scope must contain exactly one of project, domain, system and OS-TRUST:trust".into());
        }
        if let Some(project) = scope.remove("project") {
            return Ok(ScopeRequest::Project(serde_json::from_value(project).map_err(complaint)?));
        }
        if let Some(domain) = scope.remove("domain") {
            return Ok(ScopeRequest::Domain(serde_json::from_value(domain).map_err(complaint)?));
        }
        if let Some(trust) = scope.remove("OS-TRUST:trust") {
            let id = trust["id"].as_str().ok_or("trust scope requires an ID")?;
            return Ok(ScopeRequest::Trust(id.to_owned()));
        }
        match scope.remove("system") {
            Some(system) if system["all"] == true => Ok(ScopeRequest::System),
            Some(_) => Err("system scope requires 'all' to be true".into()),
            None if scope.contains_key("unscoped") => Ok(ScopeRequest::Unscoped),
            None => Err(format!("unknown scope {:?}", scope.keys().collect::<Vec<_>>())),
        }
    }
}

impl LoginRequest {
    /// Notes how it came, which is signed in some log-ins. What its body says of that is not believed.
    pub fn arrived(&mut self, arrived: &Arrived) -> Result<()> {
        let arrived = serde_json::to_value(arrived).map_err(Error::internal)?;
        self.identity.given.insert("oauth1".into(), arrived);
        Ok(())
    }
}

impl Identity {
    /// Checks all proofs, those of the receipt for earlier ones included, and issues a token if they are enough.
    pub async fn login(&self, request: LoginRequest, receipt: Option<&str>) -> Result<Login> {
        let Proofs { methods, given } = &request.identity;
        let mut proofs: Vec<Proof> = Vec::new();
        for method in methods {
            proofs.push(drivers::prove(self, method, given).await?);
        }
        let mut bits = methods.iter().fold(0, |bits, method| bits | drivers::bit(method));
        let mut proofs = proofs.into_iter();
        let first = proofs.next().ok_or_else(|| Error::invalid("'auth.identity.methods' is empty."))?;
        let (mut old, mut credential) = (first.token, first.credential);
        for proof in proofs {
            if proof.user != first.user {
                return Err(Error::Unauthenticated);
            }
            old = old.or(proof.token);
            credential = credential.or(proof.credential);
        }
        let login = logins::login(&mut *self.db.read().await?, &first.user).await?;
        let login = login.filter(|login| login.enabled).ok_or(Error::Unauthenticated)?;
        if let Some(receipt) = receipt {
            bits |= self.methods_of(receipt, &login).await?;
        }
        // Who has a token, or has made a credential for a program, had proved enough for that.
        if old.is_none() && credential.is_none() && !factors::suffice(&login.options, bits) {
            return Ok(Login::Receipt(self.receipt(&login, bits).await?));
        }
        let claims = self.claims_for(&login, bits, old);
        let (token, says) = match (credential, request.scope) {
            (Some(credential), None) => self.issue(by_credential(claims, credential)).await,
            // It has its own scope.
            (Some(_), Some(_)) => Err(Error::Unauthenticated),
            (None, Some(scope)) => self.issue(self.scoped(claims, scope).await?).await,
            (None, None) => self.issue_default(claims, login.default_project_id).await,
        }?;
        Ok(Login::Token(token, says))
    }

    /// Replaces a valid, unscoped token of a password login with one that has a full lifetime.
    ///
    /// No route offers this, because a stolen token would then never expire. The caller must keep both tokens to itself.
    pub async fn renew(&self, token: &str) -> Result<String> {
        let (old, now) = (self.claims(token, Duration::ZERO).await?, Timestamp::now());
        if old.scope != ScopeId::Unscoped || old.methods & drivers::bit("password") == 0 {
            return Err(Error::Unauthenticated);
        }
        let expires_at = now.after(Duration::from_secs(self.settings.token_life));
        let (renewed, token) = self.issue(Claims { issued_at: now, expires_at, ..old }).await?;
        match token.asker.password_expires_at {
            Some(expiry) if expiry <= now => Err(Error::Unauthenticated),
            _ => Ok(renewed),
        }
    }

    pub(crate) fn claims_for(&self, login: &LoginRow, methods: u16, old: Option<Claims>) -> Claims {
        let now = Timestamp::now();
        let end = now.after(Duration::from_secs(self.settings.token_life));
        Claims {
            user: login.user_id.clone(),
            scope: ScopeId::Unscoped,
            methods: methods | old.as_ref().map_or(0, |old| old.methods),
            issued_at: now,
            expires_at: old.as_ref().map_or(end, |old| old.expires_at.min(end)),
            generation: login.generation,
            audit_id: AuditId::random(),
            parent: old.map(|old| old.parent.unwrap_or(old.audit_id)),
            delegation: None,
        }
    }

    pub(crate) async fn issue(&self, claims: Claims) -> Result<(String, Token)> {
        self.hear().await?;
        let token = self.token(&claims).await?;
        if let Some(DelegationId::Trust(trust)) = &claims.delegation {
            self.use_trust(trust).await?;
        }
        kodiak_service::audit::token_issued(&token);
        Ok((self.keys.seal(Kind::Token, &claims)?, token))
    }

    /// Who does not say what for gets a token for their default project, if they have a role there and did not come with
    /// a token.
    async fn issue_default(&self, claims: Claims, project: Option<String>) -> Result<(String, Token)> {
        if let Some(project) = project.filter(|_| claims.parent.is_none()) {
            let scoped = Claims { scope: ScopeId::Project(project), ..claims.clone() };
            match self.issue(scoped).await {
                Err(Error::Unauthenticated) => {}
                issued => return issued,
            }
        }
        self.issue(claims).await
    }

    /// The claims of a token that is good for this.
    async fn scoped(&self, claims: Claims, request: ScopeRequest) -> Result<Claims> {
        let scope = match request {
            ScopeRequest::Unscoped => ScopeId::Unscoped,
            ScopeRequest::System => ScopeId::System,
            ScopeRequest::Domain(domain) => ScopeId::Domain(self.domain_id(&domain).await?),
            ScopeRequest::Project(Reference { id: Some(id), .. }) => ScopeId::Project(id),
            ScopeRequest::Project(Reference { name, domain, .. }) => {
                let name =
                    name.ok_or_else(|| Error::invalid("Specify the project by ID, or by name and domain."))?;
                let domain = self.domain_id(&domain.unwrap_or_default()).await?;
                let found = Select::<Project>::new().equal("name", name).equal("domain_id", domain);
                let found = found.first(&mut *self.db.read().await?).await?;
                ScopeId::Project(found.ok_or(Error::Unauthenticated)?.id)
            }
            ScopeRequest::Trust(id) => {
                let trust = Trust::get(&mut *self.db.read().await?, &id).await?;
                return by_trust(claims, trust.ok_or(Error::Unauthenticated)?);
            }
        };
        Ok(Claims { scope, ..claims })
    }

    /// The id of a domain that a log-in names.
    pub(crate) async fn domain_id(&self, domain: &DomainReference) -> Result<String> {
        match domain {
            DomainReference { id: Some(id), .. } => Ok(id.clone()),
            DomainReference { name: Some(name), .. } => {
                let found =
                    Select::<Domain>::new().equal("name", name).first(&mut *self.db.read().await?).await?;
                Ok(found.ok_or(Error::Unauthenticated)?.id)
            }
            _ => Err(Error::invalid("Specify the domain by ID or name.")),
        }
    }

    /// What a user who is named in a log-in has to log in with, if there is one.
    pub async fn login_of(&self, who: &Reference) -> Result<Option<LoginRow>> {
        let id = match who {
            Reference { id: Some(id), .. } => id.clone(),
            Reference { name: Some(name), domain, .. } => {
                let domain = match self.domain_id(&domain.clone().unwrap_or_default()).await {
                    Err(Error::Unauthenticated) => return Ok(None),
                    domain => domain?,
                };
                let found = Select::<User>::new().equal("name", name).equal("domain_id", domain);
                match found.first(&mut *self.db.read().await?).await? {
                    Some(user) => user.id,
                    None => return Ok(None),
                }
            }
            _ => return Err(Error::invalid("Specify the user by ID, or by name and domain.")),
        };
        let login = logins::login(&mut *self.db.read().await?, &id).await?;
        if login.is_some() {
            kodiak_service::audit::login_attempt(&id, who.name.as_deref().filter(|_| who.id.is_none()));
        }
        Ok(login)
    }

    /// Ends all tokens everywhere, those too that somebody else could make who knows the keys.
    pub async fn end_all_tokens(&self) -> Result<()> {
        let mut db = self.change().await?;
        TokenKeys::replace(&mut db, &self.vault).await?;
        db.tell(Event::Keys);
        db.commit().await
    }

    /// Revokes a token on all nodes. The first token of a login takes all tokens derived from it along, as in Keystone.
    pub async fn revoke(&self, token: &str) -> Result<()> {
        self.revoke_token(token, true).await
    }

    pub(crate) async fn revoke_token(&self, token: &str, cascade: bool) -> Result<()> {
        let claims = self.claims(token, Duration::ZERO).await?;
        let mut db = self.change().await?;
        // Until nobody is shown it any more, not even services that ask for tokens that have ended.
        let until = claims.expires_at.after(ALLOW_EXPIRED);
        db.tell(Event::Token(claims.audit_id, until));
        if cascade && claims.parent.is_none() {
            db.tell(Event::Token(claims.audit_id.descendants(), until));
        }
        db.commit().await
    }
}

fn by_credential(claims: Claims, credential: ApplicationCredential) -> Claims {
    Claims {
        scope: ScopeId::Project(credential.project_id),
        expires_at: earlier(claims.expires_at, credential.expires_at),
        delegation: Some(DelegationId::ApplicationCredential(credential.id)),
        ..claims
    }
}

fn by_trust(claims: Claims, trust: Trust) -> Result<Claims> {
    let ended = trust.expires_at.is_some_and(|end| end <= Timestamp::now());
    if ended || trust.trustee_user_id != claims.user {
        return Err(Error::Unauthenticated);
    }
    Ok(Claims {
        scope: ScopeId::Project(trust.project_id),
        expires_at: earlier(claims.expires_at, trust.expires_at),
        delegation: Some(DelegationId::Trust(trust.id)),
        ..claims
    })
}

fn earlier(end: Timestamp, other: Option<Timestamp>) -> Timestamp {
    other.map_or(end, |other| other.min(end))
}
