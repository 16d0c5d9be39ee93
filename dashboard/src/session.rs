//! Sessions, kept in memory. The browser gets a random id or an encrypted cookie, and never sees a Keystone token.

mod attempt;
pub mod key;
mod login;
pub mod portable;
mod provider;
mod scope;

use std::collections::HashMap;
use std::sync::Arc;

pub use attempt::Attempt;
use http::HeaderMap;
use http::header::COOKIE;
use kodiak_auth::Secret;
pub use login::Login;
use parking_lot::Mutex;
pub use provider::{SsoProvider, SsoSettings, refused};
pub use scope::{SUBJECT_TOKEN, keystone, scope, scope_to_any};
use time::OffsetDateTime;

use crate::api::{Named, Service};

/// One more login ends the user's oldest session.
const MAX_PER_USER: usize = 32;
/// One more login ends the session that is closest to expiry.
const MAX_SESSIONS: usize = 20_000;

/// A login's access to one project.
pub struct Session {
    pub token: Secret,
    pub expires: OffsetDateTime,
    pub user: Named,
    pub user_domain: Named,
    pub project: Named,
    pub is_admin: bool,
    /// False if `reader` is the only role. The services make the real decision.
    pub may_write: bool,
    pub region: String,
    pub endpoints: HashMap<Service, Endpoint>,
    /// Takes the place of `token` in a login by S3 key.
    pub key: Option<key::KeyLogin>,
}

pub struct Endpoint {
    /// For the dashboard's own calls.
    pub internal: String,
    /// For links and client configuration.
    pub public: String,
}

#[derive(Default)]
pub struct Sessions(Mutex<HashMap<blake3::Hash, Arc<Login>>>);

fn key(id: &str) -> blake3::Hash {
    blake3::hash(id.as_bytes())
}

impl Sessions {
    pub fn get(&self, id: &str) -> Option<Arc<Login>> {
        self.0.lock().get(&key(id)).filter(|session| session.expires() > OffsetDateTime::now_utc()).cloned()
    }

    pub fn insert(&self, session: Arc<Login>) {
        let now = OffsetDateTime::now_utc();
        let mut sessions = self.0.lock();
        sessions.retain(|_, other| other.expires() > now);
        let is_own = |other: &Login| other.user == session.user;
        let is_user_full = sessions.values().filter(|other| is_own(other)).count() >= MAX_PER_USER;
        if is_user_full || sessions.len() >= MAX_SESSIONS {
            let candidates = sessions.iter().filter(|(_, other)| !is_user_full || is_own(other));
            if let Some(oldest) = candidates.min_by_key(|(_, other)| other.expires()).map(|(key, _)| *key) {
                sessions.remove(&oldest);
            }
        }
        sessions.insert(key(session.id.expose()), session);
    }

    pub fn remove(&self, session: &Login) {
        session.end();
        self.0.lock().remove(&key(session.id.expose()));
    }
}

/// 256 random bits in hex.
pub fn random_secret() -> Secret {
    Secret::new(hex::encode(rand::random::<[u8; 32]>()))
}

/// Every value of a cookie. A page on another port may have set some of them.
pub fn cookies<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> {
    let pairs = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| std::str::from_utf8(pair).ok()?.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The first item, unless there is a second.
pub fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

/// A cookie's value. A cookie that is sent twice counts as missing.
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    only(cookies(headers, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Id;

    fn session(user: &str, seconds: i64) -> Arc<Login> {
        let session = Session {
            may_write: true,
            token: random_secret(),
            expires: OffsetDateTime::now_utc() + time::Duration::seconds(seconds),
            user: Named { id: Id(user.into()), name: user.into() },
            user_domain: Named::default(),
            project: Named::default(),
            is_admin: false,
            region: String::new(),
            endpoints: HashMap::new(),
            key: None,
        };
        Arc::new(Login::new(random_secret(), session, String::new()))
    }

    #[test]
    fn a_users_logins_evict_only_their_own_oldest_session() {
        let sessions = Sessions::default();
        let (other, oldest, expired) = (session("bob", 50), session("ada", 100), session("eve", -1));
        let newer = (0..MAX_PER_USER).map(|_| session("ada", 200));
        for session in [other.clone(), oldest.clone()].into_iter().chain(newer).chain([expired.clone()]) {
            sessions.insert(session);
        }
        assert!(sessions.get(other.id.expose()).is_some());
        assert!(sessions.get(oldest.id.expose()).is_none());
        assert!(sessions.get(expired.id.expose()).is_none());
    }

    #[test]
    fn a_repeated_cookie_is_ignored() {
        let mut headers = HeaderMap::new();
        headers.insert(COOKIE, "ab=0; a=1; b=2; b=3".parse().unwrap());
        assert_eq!((cookie(&headers, "a"), cookie(&headers, "b")), (Some("1"), None));
    }
}
