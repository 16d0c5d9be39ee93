//! Users from the configuration, as Swift's TempAuth has them.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::token::{Claim, ClusterSecret, TokenKey};
use crate::{AuthError, Authenticator, Credential, Login, Principal, Request, Secret};

/// One user of the configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixedUser {
    /// The account, without the `AUTH_` of its storage account.
    pub account: String,
    /// The user's name within the account.
    pub name: String,
    /// The key: Swift's password, and the secret of the S3 access key `account:name`.
    pub key: Secret,
    /// One more S3 access key, with `key` as its secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// Owns the account (Swift's `.admin`).
    #[serde(default)]
    pub admin: bool,
    /// Owns every account (Swift's `.reseller_admin`).
    #[serde(default)]
    pub reseller_admin: bool,
}

/// How long a token lives.
#[derive(Clone, Copy, Debug)]
pub struct TokenLife(pub Duration);

struct Known {
    key: Secret,
    tokens: TokenKey,
    principal: Principal,
}

/// An [`Authenticator`] over a fixed list. It keeps no tokens: every machine with the same list and the same secret
/// takes what another one has issued.
pub struct FixedUsers {
    users: HashMap<String, Known>,
    access_keys: HashMap<String, (Secret, Principal)>,
    accounts: HashSet<String>,
    life: Duration,
    now: fn() -> SystemTime,
}

impl FixedUsers {
    /// An authenticator for these users.
    pub fn new(users: &[FixedUser], life: TokenLife, secret: &ClusterSecret) -> FixedUsers {
        let mut by_name = HashMap::new();
        let mut access_keys = HashMap::new();
        for user in users {
            let name = format!("{}:{}", user.account, user.name);
            let principal = Principal {
                user: name.clone(),
                account: format!("AUTH_{}", user.account),
                owner: user.admin,
                reseller_admin: user.reseller_admin,
                ..Principal::default()
            };
            for access_key in [Some(name.clone()), user.access_key.clone()].into_iter().flatten() {
                access_keys.insert(access_key, (user.key.clone(), principal.clone()));
            }
            let (key, tokens) = (user.key.clone(), TokenKey::of(secret, &user.key));
            by_name.insert(name, Known { key, tokens, principal });
        }
        let accounts = by_name.values().map(|known| known.principal.account.clone()).collect();
        FixedUsers { users: by_name, access_keys, accounts, life: life.0, now: SystemTime::now }
    }

    /// Issues and checks tokens by another clock than the system's.
    #[must_use]
    pub fn with_clock(self, now: fn() -> SystemTime) -> FixedUsers {
        FixedUsers { now, ..self }
    }

    fn login_at(&self, user: &str, key: &Secret, now: SystemTime) -> Result<Login, AuthError> {
        let known = self.users.get(user).filter(|known| known.key == *key).ok_or(AuthError::Invalid)?;
        let token = Secret::new(known.tokens.issue(user, now, self.life));
        Ok(Login { token, expires_in: self.life.as_secs(), principal: known.principal.clone() })
    }

    fn validate_at(&self, token: &str, now: SystemTime) -> Result<Principal, AuthError> {
        let claim = Claim::read(token).ok_or(AuthError::Invalid)?;
        let known = claim.user().and_then(|user| self.users.get(user)).ok_or(AuthError::Invalid)?;
        if claim.holds(&known.tokens, now) { Ok(known.principal.clone()) } else { Err(AuthError::Invalid) }
    }
}

#[async_trait]
impl Authenticator for FixedUsers {
    async fn login(&self, user: &str, key: &Secret) -> Result<Login, AuthError> {
        self.login_at(user, key, (self.now)())
    }

    async fn validate(&self, token: &str, _: Request<'_>) -> Result<Principal, AuthError> {
        self.validate_at(token, (self.now)())
    }

    async fn credential(&self, access_key: &str) -> Result<Credential, AuthError> {
        let (secret, principal) = self.access_keys.get(access_key).ok_or(AuthError::Invalid)?;
        Ok(Credential { secret: secret.clone(), principal: principal.clone() })
    }

    async fn is_suspended(&self, account: &str) -> Result<bool, AuthError> {
        Ok(!self.accounts.contains(account))
    }

    async fn possible_callers(&self, _user: Option<&str>) -> Result<Option<Vec<Principal>>, AuthError> {
        Ok(Some(self.users.values().map(|known| known.principal.clone()).collect()))
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    const LIFE: Duration = Duration::from_secs(60);
    const NOW: SystemTime = SystemTime::UNIX_EPOCH;

    fn user(name: &str, key: &str) -> FixedUser {
        FixedUser {
            account: "test".into(),
            name: name.into(),
            key: Secret::new(key),
            access_key: (name == "tester").then(|| "AK".into()),
            admin: true,
            reseller_admin: false,
        }
    }

    /// A machine of the cluster with this secret.
    fn machine(users: &[FixedUser], secret: u8) -> FixedUsers {
        FixedUsers::new(users, TokenLife(LIFE), &ClusterSecret::new([secret; 32]))
    }

    fn users() -> FixedUsers {
        machine(&[user("tester", "testing"), user("other", "testing2")], 1)
    }

    fn token(machine: &FixedUsers) -> String {
        let login = machine.login_at("test:tester", &Secret::new("testing"), NOW).unwrap();
        assert_eq!(login.expires_in, LIFE.as_secs());
        login.token.expose().to_owned()
    }

    #[test]
    fn a_token_is_good_on_every_machine_that_has_the_user_until_it_ends() {
        let (token, elsewhere) = (token(&users()), users());
        assert!(token.starts_with("AUTH_tk") && token.len() < 100, "{token}");
        let principal = elsewhere.validate_at(&token, NOW + LIFE - Duration::from_secs(1)).unwrap();
        assert!(principal.owns("AUTH_test") && !principal.owns("AUTH_other"));
        assert!(
            ["test", "*:tester"].iter().all(|element| principal.is_named(element, "AUTH_other"))
                && !principal.is_named("test:x", "AUTH_test")
        );
        assert_eq!(elsewhere.validate_at(&token, NOW + LIFE).unwrap_err(), AuthError::Invalid);
        let before = NOW - Duration::from_secs(1);
        assert_eq!(elsewhere.validate_at(&token, before).unwrap_err(), AuthError::Invalid);
    }

    #[test]
    fn a_new_key_a_removed_user_or_another_cluster_ends_a_token() {
        let token = token(&users());
        let others = [
            machine(&[user("tester", "changed")], 1),
            machine(&[user("other", "testing")], 1),
            machine(&[user("tester", "testing")], 2),
        ];
        for other in others {
            assert_eq!(other.validate_at(&token, NOW).unwrap_err(), AuthError::Invalid);
        }
        assert!(machine(&[user("tester", "testing")], 1).validate_at(&token, NOW).is_ok());
    }

    #[test]
    fn a_token_with_any_byte_changed_missing_or_added_is_refused() {
        let (users, token) = (users(), token(&users()));
        assert!(users.validate_at(&token, NOW).is_ok());
        for at in 0..token.len() {
            let mut other = token.clone().into_bytes();
            other[at] = if other[at] == b'A' { b'B' } else { b'A' };
            let other = String::from_utf8(other).unwrap();
            assert_eq!(users.validate_at(&other, NOW).unwrap_err(), AuthError::Invalid, "{other}");
            assert_eq!(users.validate_at(&token[..at], NOW).unwrap_err(), AuthError::Invalid);
        }
        for more in ["A", "=", "AAAA", &"A".repeat(1 << 16)] {
            assert_eq!(users.validate_at(&format!("{token}{more}"), NOW).unwrap_err(), AuthError::Invalid);
        }
    }

    #[test]
    fn the_signature_of_one_user_does_not_make_another() {
        let (users, token) = (users(), token(&users()));
        let mut bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix("AUTH_tk").unwrap()).unwrap();
        let name = bytes.windows(6).position(|name| name == b"tester").unwrap();
        bytes.splice(name..name + 6, *b"other");
        let forged = format!("AUTH_tk{}", URL_SAFE_NO_PAD.encode(bytes));
        assert_eq!(users.validate_at(&forged, NOW).unwrap_err(), AuthError::Invalid);
    }

    const ANY: Request<'_> = Request { method: "GET", path: "/v1/AUTH_test" };

    #[tokio::test]
    async fn a_wrong_key_user_token_or_access_key_is_invalid() {
        let users = users();
        let login = users.login("test:tester", &Secret::new("testing")).await.unwrap();
        assert!(users.validate(login.token.expose(), ANY).await.is_ok());
        assert_eq!(users.login("test:tester", &Secret::new("no")).await.unwrap_err(), AuthError::Invalid);
        assert_eq!(users.login("test:none", &Secret::new("testing")).await.unwrap_err(), AuthError::Invalid);
        assert_eq!(users.validate("AUTH_tk0", ANY).await.unwrap_err(), AuthError::Invalid);
        assert_eq!(users.credential("none").await.unwrap_err(), AuthError::Invalid);
        assert_eq!(users.credential("AK").await.unwrap().secret, Secret::new("testing"));
    }

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", Secret::new("hidden")), "Secret(..)");
    }
}
