//! Logins by S3 key.
//!
//! The encrypted cookie holds the whole login, so every node can serve it, and logging in writes nothing: an
//! administrator must get in when the store is full. Only a logout is recorded in the store. Each
//! request checks that record and the key.
//!
//! The cookie has only a hash of the secret key. The cluster's secret, which encrypts it, is therefore not enough to
//! forge a login or to read a secret key.

use std::sync::{Arc, OnceLock};

use http::{Method, StatusCode};
use kodiak_auth::{AuthError, Secret};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::login::MAX_AGE;
use super::{Endpoint, Session, random_secret};
use crate::api::{Id, Named, Service};
use crate::error::{Error, Result};
use crate::key_logins::{KeyHolder, KeyLogins, unavailable};
use crate::s3::sign::{KeyPair, now};
use crate::server::App;

const PURPOSE: &str = "dashboard login";
/// An unused login ends after this time.
const IDLE: Duration = Duration::HOUR;
const RENEW_AFTER: Duration = Duration::minutes(5);

/// The content of the cookie. Times are in seconds since 1970.
#[derive(Clone, Serialize, Deserialize)]
pub struct Claims {
    pub id: Secret,
    pub binding: String,
    access_key: String,
    proof: Secret,
    started: i64,
    renewed: i64,
}

/// A login whose key was valid when the request arrived.
pub struct KeyLogin {
    pub claims: Claims,
    pub pair: KeyPair,
    pub holder: KeyHolder,
    pub logins: Arc<KeyLogins>,
}

/// A request extension that takes a renewed cookie to the response.
#[derive(Clone, Default)]
pub struct Renewal(pub Arc<OnceLock<String>>);

fn proof(secret_key: &Secret, id: &Secret, started: i64) -> Secret {
    let key = blake3::derive_key("kodiak dashboard login proof", secret_key.expose().as_bytes());
    Secret::new(blake3::keyed_hash(&key, format!("{} {started}", id.expose()).as_bytes()).to_string())
}

fn refusal(error: AuthError) -> Error {
    match error {
        AuthError::Invalid => Error::expired(),
        AuthError::Unavailable(cause) => unavailable(cause),
    }
}

impl Claims {
    pub fn new(pair: KeyPair, binding: String) -> Claims {
        let started = now().unix_timestamp();
        let id = random_secret();
        let proof = proof(&pair.secret, &id, started);
        Claims { id, binding, access_key: pair.access, proof, started, renewed: started }
    }

    /// `None` if the cookie is not this cluster's, or has expired.
    pub fn decrypt(logins: &KeyLogins, cookie: &str) -> Option<Claims> {
        let claims: Claims = serde_json::from_slice(&logins.vault.unseal(PURPOSE, cookie).ok()?).ok()?;
        claims.is_valid_at(now().unix_timestamp()).then_some(claims)
    }

    fn is_valid_at(&self, time: i64) -> bool {
        time - self.renewed < IDLE.whole_seconds() && time - self.started < MAX_AGE.whole_seconds()
    }

    /// The name of one of this login's records. It does not reveal the id, from which the CSRF token is derived.
    pub fn record(&self, name: &str) -> String {
        format!("{}/{name}", blake3::hash(self.id.expose().as_bytes()))
    }

    /// Fails with 401 after [`Claims::end`].
    pub async fn check_not_ended(&self, logins: &KeyLogins) -> Result<()> {
        match logins.get::<bool>(&self.record("ended")).await? {
            Some(_) => Err(Error::expired()),
            None => Ok(()),
        }
    }

    /// Makes every node refuse copies of the cookie.
    pub async fn end(&self, logins: &KeyLogins) -> Result<()> {
        let recorded = logins.put(&self.record("ended"), true, MAX_AGE.unsigned_abs()).await;
        if let Err(error) = &recorded {
            tracing::warn!(error = error.message, "failed to record the end of a dashboard login");
        }
        recorded
    }

    /// Fails with 401 unless the store accepts the key pair now.
    pub async fn verify(&self, app: &App, logins: &Arc<KeyLogins>) -> Result<KeyLogin> {
        let secrets = logins.backend.secrets(&self.access_key).await.map_err(refusal)?;
        let secret = secrets.into_iter().find(|secret| proof(secret, &self.id, self.started) == self.proof);
        let pair = KeyPair { access: self.access_key.clone(), secret: secret.ok_or_else(Error::expired)? };

        let url = logins.local_url.parse::<reqwest::Url>().map_err(Error::unexpected)?;
        let mut signed = reqwest::Request::new(Method::GET, url);
        pair.signer(&app.upstream.s3_region, "s3")?.sign(&mut signed)?;
        let (mut parts, ()) = http::Request::new(()).into_parts();
        parts.headers = std::mem::take(signed.headers_mut());
        let holder = logins.backend.identify(parts).await.map_err(refusal)?;
        Ok(KeyLogin { claims: self.clone(), pair, holder, logins: logins.clone() })
    }

    /// Checks the login of a request. The error beside it means that the store cannot tell whether it has ended.
    pub async fn resume(&self, app: &App, logins: &Arc<KeyLogins>) -> Result<(KeyLogin, Option<Error>)> {
        let outage = match self.check_not_ended(logins).await {
            Err(error) if error.status == StatusCode::UNAUTHORIZED => return Err(error),
            checked => checked.err(),
        };
        let verified = self.verify(app, logins).await;
        if verified.as_ref().is_err_and(|error| error.status == StatusCode::UNAUTHORIZED) {
            // The login stays ended if the key is activated again.
            let _ = self.end(logins).await;
        }
        Ok((verified?, outage))
    }
}

impl KeyLogin {
    pub fn is_due_for_renewal(&self) -> bool {
        now().unix_timestamp() - self.claims.renewed >= RENEW_AFTER.whole_seconds()
    }

    /// The `Set-Cookie` value, with which the idle time starts again.
    pub fn cookie(&self, app: &App) -> Result<String> {
        let claims = Claims { renewed: now().unix_timestamp(), ..self.claims.clone() };
        let text = serde_json::to_vec(&claims).map_err(Error::unexpected)?;
        Ok(app.session_cookie(&self.logins.vault.seal(PURPOSE, &text).map_err(Error::unexpected)?))
    }

    /// The key's account takes the place of a project.
    pub fn into_session(self, app: &App) -> Session {
        let KeyLogin { pair, holder, logins, .. } = &self;
        let account = holder.account.strip_prefix("AUTH_").unwrap_or(&holder.account);
        // A limited key has the name of its creator, so its access key is shown instead.
        let name = holder.name.rsplit_once('/').map_or(pair.access.as_str(), |(_, iam_user)| iam_user);
        let s3 = Endpoint { internal: logins.local_url.clone(), public: logins.public_url.clone() };
        let admin = Endpoint { internal: app.upstream.admin.clone(), public: String::new() };
        Session {
            token: Secret::new(""),
            expires: OffsetDateTime::now_utc() + IDLE,
            user: Named { id: Id(pair.access.clone()), name: name.to_owned() },
            user_domain: Named::default(),
            project: Named { id: Id(account.to_owned()), name: account.to_owned() },
            is_admin: holder.is_admin,
            may_write: !holder.is_read_only,
            region: String::new(),
            endpoints: [(Service::S3, s3), (Service::Admin, admin)].into(),
            key: Some(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_ends_after_an_idle_hour_or_seven_days() {
        let pair = KeyPair { access: "a".into(), secret: Secret::new("s") };
        let mut claims = Claims { started: 0, renewed: 0, ..Claims::new(pair, String::new()) };
        assert!(claims.is_valid_at(3599) && !claims.is_valid_at(3600));

        let week = 7 * 86_400;
        claims.renewed = week - 10;
        assert!(claims.is_valid_at(week - 1) && !claims.is_valid_at(week));
    }
}
