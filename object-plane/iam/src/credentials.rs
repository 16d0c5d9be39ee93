//! Finds the current holder of an IAM user's key or of a session.

use std::sync::Arc;

use kodiak_auth::{AuthError, Secret};
use kodiak_aws::S3Error;
use kodiak_storage_api::budget;
use kodiak_store::policy::{Identity, Limit, NamedPolicy, PolicyKind, SessionFacts, Tags, account_number};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::Result;
use super::accounts::Account;
use super::records::Kind;
use super::token::{self, Claims, Origin, PackedLimit};
use super::wire::{bad_request, compile, date};
use crate::{Holder, Iam};

pub const SESSION_KEY_PREFIX: &str = "ASIA";
const CACHE_BYTES: usize = 32 << 20;

/// What follows from a token alone, and so never changes.
pub struct Session {
    token: String,
    secret: Secret,
    pub(crate) claims: Claims,
    facts: Arc<SessionFacts>,
    /// Without managed policies.
    limits: Arc<[Limit]>,
    /// An estimate of its memory.
    bytes: usize,
}

impl Session {
    /// The long-term key that the chain of sessions started with.
    pub fn origin_key(&self) -> Option<&str> {
        match &self.claims.origin {
            Origin::Key(access_key, _) => Some(access_key.as_str()),
            Origin::Web(..) => None,
        }
    }
}

#[derive(Clone)]
struct BySize;

impl Weighter<String, Arc<Session>> for BySize {
    fn weight(&self, _: &String, session: &Arc<Session>) -> u64 {
        session.bytes as u64
    }
}

/// Decrypted sessions by access key.
pub(crate) struct SessionCache(Cache<String, Arc<Session>, BySize>);

impl Default for SessionCache {
    fn default() -> SessionCache {
        SessionCache(Cache::with_weighter(1024, budget::scaled(CACHE_BYTES) as u64, BySize))
    }
}

fn revoked(what: &str) -> S3Error {
    let message = format!("The session's {what} was removed, disabled or changed.");
    S3Error::new(http::StatusCode::FORBIDDEN, "InvalidAccessKeyId", message)
}

pub fn identity_unavailable(error: AuthError) -> S3Error {
    tracing::warn!(%error, "identity service unavailable");
    S3Error::unavailable()
}

fn unpack(limit: &PackedLimit) -> Result<Limit> {
    let policy = limit.policy.as_deref().map(|text| compile(text, PolicyKind::Identity)).transpose()?;
    let named =
        policy.map(|policy| NamedPolicy { name: "the session policy".into(), policy: Arc::new(policy) });
    Ok(Limit { policies: named.into_iter().collect(), tags: limit.tags.clone() })
}

impl Iam {
    pub(crate) async fn user_key(&self, number: u64, access_key: &str) -> Result<Option<(Secret, Holder)>> {
        let account = self.iam_account(number).await?;
        let Some((user, secret)) = account.keys.get(access_key) else { return Ok(None) };
        let Some(mut holder) = self.entity_holder(&account, user).await? else { return Ok(None) };
        let Some(key) = account.records.get(user).and_then(|user| user.keys.get(access_key)) else {
            return Ok(None);
        };
        let secret = match secret.get() {
            Some(known) => known,
            None => match self.keys_of(&key.key_version).await?.user_secret(access_key, user, key) {
                Some(derived) => secret.get_or_init(|| derived),
                None => return Ok(None),
            },
        };
        let imported = key.imported.as_ref();
        if let Some(expiry) =
            imported.and_then(|key| key.expires).filter(|expiry| *expiry <= self.store.now())
        {
            let message = format!("The access key expired at {}. Create a new one.", date(expiry));
            return Err(S3Error::new(http::StatusCode::FORBIDDEN, "InvalidAccessKeyId", message));
        }
        if let Some(document) = imported.and_then(|key| key.policy.as_deref()) {
            let policy =
                NamedPolicy { name: "the access key's policy".into(), policy: account.compiled(document)? };
            let limits = Arc::new([Limit { policies: vec![policy], tags: Tags::new() }]);
            let entity = holder.identity.and_then(|identity| identity.entity.clone());
            holder.identity = Some(Arc::new(Identity { entity, session: None, limits }));
        }
        Ok(Some((secret.clone(), holder)))
    }

    /// The holder that `user/NAME`, `role/NAME` or an ARN names in an account.
    pub async fn named_holder(&self, account: &str, name: &str) -> Result<Option<Holder>> {
        let account = self.iam_account(account_number(account)).await?;
        let find = |kind: Kind| match name.split_once('/')? {
            (noun, name) if noun == kind.noun() => account.records.named(kind, name.rsplit('/').next()?),
            _ => account.records.with_arn(kind, name),
        };
        let Some(record) = find(Kind::User).or_else(|| find(Kind::Role)) else { return Ok(None) };
        self.entity_holder(&account, &record.id).await
    }

    pub async fn is_active(&self, account: &str) -> Result<bool> {
        Ok(self.store.lives(account).await
            && !self.authenticator.is_suspended(account).await.map_err(identity_unavailable)?)
    }

    async fn entity_holder(&self, account: &Account, id: &str) -> Result<Option<Holder>> {
        let identity = account.identity(id)?;
        let Some(entity) = identity.as_ref().and_then(|identity| identity.entity.as_ref()) else {
            return Ok(None);
        };
        let principal = entity.principal.clone();
        Ok(self.is_active(&principal.account).await?.then_some(Holder { principal, scope: None, identity }))
    }

    /// `None` for a long-term key. SDKs can add the token of an unrelated AWS session to one, which limits nothing.
    pub async fn session(&self, access_key: &str, token: Option<&str>) -> Result<Option<Arc<Session>>> {
        let is_ours =
            |token: &&str| access_key.starts_with(SESSION_KEY_PREFIX) || token.starts_with(token::PREFIX);
        let Some(token) = token.filter(is_ours) else { return Ok(None) };
        Box::pin(self.open_session(access_key, token)).await.map(Some)
    }

    async fn open_session(&self, access_key: &str, token: &str) -> Result<Arc<Session>> {
        let cache = &self.sessions.0;
        if let Some(session) = cache.get(access_key).filter(|session| session.token == token)
            && self.is_accepted(&session.claims.key_version).await?
        {
            return Ok(session);
        }
        let invalid = || {
            bad_request(
                "InvalidToken",
                "The session token is malformed, revoked, or belongs to another access key.",
            )
        };
        let (current, earlier) = self.accepted_keys().await?;
        let mut accepted = std::iter::once(current).chain(earlier);
        let opened = accepted.find_map(|keys| Some((keys.tokens.decrypt(access_key, token)?, keys)));
        let ((mut claims, length), keys) = opened.ok_or_else(invalid)?;
        claims.key_version = keys.version.clone();
        let session = Arc::new(Session {
            token: token.to_owned(),
            secret: keys.secret_of(access_key, token),
            facts: Arc::new(claims.facts.clone()),
            limits: claims.limits.iter().map(unpack).collect::<Result<_>>()?,
            bytes: 16 * length + claims.limits.len() * (8 << 10),
            claims,
        });
        cache.insert(access_key.to_owned(), session.clone());
        Ok(session)
    }

    /// Checks every link of the session's chain, and gives it the current policies of the last one.
    pub async fn session_holder(&self, session: &Session) -> Result<(Secret, Holder)> {
        if session.claims.expires <= self.store.now() {
            return Err(bad_request("ExpiredToken", "The session token has expired."));
        }
        let mut holder = self.origin_holder(&session.claims).await?;
        for (number, role) in &session.claims.roles {
            let account = self.iam_account(*number).await?;
            holder = self.entity_holder(&account, role).await?.ok_or_else(|| revoked("role"))?;
        }
        let mut limits = session.limits.clone();
        for (index, limit) in session.claims.limits.iter().enumerate() {
            for id in &limit.managed {
                let account = self.iam_account(account_number(&holder.principal.account)).await?;
                let policy = account.records.get(id).ok_or_else(|| revoked("managed policy"))?;
                Arc::make_mut(&mut limits)[index].policies.push(account.managed(policy)?);
            }
        }
        // The policy of an imported key also binds its sessions.
        if let Some(of_key) = holder.identity.as_ref().filter(|identity| !identity.limits.is_empty()) {
            limits = of_key.limits.iter().chain(limits.iter()).cloned().collect();
        }
        // An administrator's `"Resource": "*"` must not open every account.
        if !limits.is_empty() {
            holder.principal.reseller_admin = false;
        }
        let entity = holder.identity.and_then(|identity| identity.entity.clone());
        holder.identity = Some(Arc::new(Identity { entity, session: Some(session.facts.clone()), limits }));
        Ok((session.secret.clone(), holder))
    }

    async fn origin_holder(&self, claims: &Claims) -> Result<Holder> {
        let keys = self.keys_of(&claims.key_version).await?;
        match &claims.origin {
            Origin::Key(access_key, fingerprint) => match self.long_term_key(access_key).await {
                Ok((secret, holder)) => {
                    let verify = |secret: &Secret| {
                        let is_same = keys.tokens.fingerprint(secret, &holder.principal) == *fingerprint;
                        is_same.then_some(()).ok_or_else(|| revoked("access key"))
                    };
                    self.verify_with(access_key, secret, verify).await?;
                    Ok(holder)
                }
                Err(error) if error.status.is_server_error() => Err(error),
                _ => Err(revoked("access key")),
            },
            Origin::Web(number, id, audience) => {
                let records = &self.iam_account(*number).await?.records;
                let is_trusted = records.get(id).map(|record| &record.provider).is_some_and(|provider| {
                    provider.client_ids.contains(audience)
                        && self.allows_issuer(&provider.url, &records.account)
                });
                is_trusted.then(Holder::default).ok_or_else(|| revoked("identity provider"))
            }
        }
    }
}
