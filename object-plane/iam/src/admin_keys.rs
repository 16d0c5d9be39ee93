//! Admin keys: the named access keys with which `kodiak login` administers the whole cloud.
//!
//! One store-wide record lists them, and is leased like an account's records. It holds no secret. A new key starts as an
//! invitation, which can do nothing but exchange itself for the real key, once.
//!
//! Only a full key is a credential for ordinary requests. Every other key fails their authentication, so it can reach
//! only the routes that ask for [`Iam::admin_key`] themselves.

use std::collections::{BTreeMap, BTreeSet};

use http::StatusCode;
use kodiak_auth::{Credential, Principal, Secret};
use kodiak_aws::S3Error;
use kodiak_store::policy::account_id;
use kodiak_store::store::{ADMIN_KEYS_RECORD, OUTLAST};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::records::{KeyVersion, Records};
use crate::wire::date;
use crate::{Iam, OldKey, Result};

/// An access key is this, and 24 random hex digits.
const PREFIX: &str = "KDAK";
const RANDOM_BYTES: usize = 12;
const MAX_KEYS: usize = 1000;

/// What a key may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scope {
    Full,
    /// Sees the state of the cloud, but no secret and no object's content.
    ReadOnly,
    /// Applies the file of one account.
    Apply,
}

/// The stored form of all keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminKeys {
    pub by_name: BTreeMap<String, AdminKey>,
    /// The IDs of revoked keys' OpenStack users, until the identity service has deleted them.
    pub ended_users: BTreeSet<String>,
}

/// Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdminKey {
    pub name: String,
    pub access_key: String,
    pub scope: Scope,
    /// The storage account in which the key acts.
    pub account: String,
    pub created: u64,
    pub expires: Option<u64>,
    /// Set while the key is an invitation.
    pub invited_until: Option<u64>,
    pub last_used: Option<u64>,
    /// Recorded before that user is created.
    pub openstack_user: Option<String>,
    key_version: KeyVersion,
}

/// The terms of a new key.
pub struct Invitation {
    pub name: String,
    pub scope: Scope,
    pub account: String,
    pub expires: Option<u64>,
    /// For how many seconds the invitation can be used.
    pub lifetime: u64,
}

/// Whether an access key has the form of an admin key.
#[inline]
pub fn is_admin_key(access_key: &str) -> bool {
    access_key.len() == PREFIX.len() + 2 * RANDOM_BYTES && access_key.starts_with(PREFIX)
}

fn new_access_key() -> String {
    format!("{PREFIX}{}", hex::encode_upper(rand::random::<[u8; RANDOM_BYTES]>()))
}

fn invalid_key(message: impl Into<String>) -> S3Error {
    S3Error::new(StatusCode::FORBIDDEN, "InvalidAccessKeyId", message.into())
}

fn unknown_key() -> S3Error {
    invalid_key(
        "The admin key was revoked, or the login token was used. Get a token from `kodiak admin token`.",
    )
}

impl AdminKey {
    /// The key's name in logs and in the audit trail.
    pub fn user(&self) -> String {
        format!("{}:admin-key/{}", account_id(&self.account), self.name)
    }

    /// Only a full key has these permissions in ordinary requests.
    pub fn principal(&self) -> Principal {
        Principal {
            user: self.user(),
            account: self.account.clone(),
            owner: true,
            reseller_admin: self.scope != Scope::Apply,
            ..Principal::default()
        }
    }

    fn check_dates(&self, now: u64) -> Result {
        let (what, end) = match (self.invited_until, self.expires) {
            (Some(end), _) if end <= now => ("login token", end),
            (_, Some(end)) if end <= now => ("admin key", end),
            _ => return Ok(()),
        };
        Err(invalid_key(format!(
            "The {what} expired at {}. Get a token from `kodiak admin token`.",
            date(end)
        )))
    }
}

impl AdminKeys {
    fn find(&self, access_key: &str) -> Result<&AdminKey> {
        self.by_name.values().find(|key| key.access_key == access_key).ok_or_else(unknown_key)
    }

    fn remove(&mut self, name: &str) -> Option<AdminKey> {
        let key = self.by_name.remove(name)?;
        self.ended_users.extend(key.openstack_user.clone());
        Some(key)
    }
}

impl Iam {
    /// All keys, with every change that was acknowledged before this call.
    pub async fn admin_keys(&self) -> Result<AdminKeys> {
        Ok(self.iam_account(ADMIN_KEYS_RECORD).await?.records.admin_keys.clone())
    }

    /// A key or an invitation that is valid now.
    pub async fn admin_key(&self, access_key: &str) -> Result<AdminKey> {
        let stored = self.iam_account(ADMIN_KEYS_RECORD).await?;
        let key = stored.records.admin_keys.find(access_key)?;
        key.check_dates(self.store.now())?;
        Ok(key.clone())
    }

    /// Like [`Iam::admin_key`], by the last list that this node could read. The key may have been revoked since.
    pub fn last_known_admin_key(&self, access_key: &str) -> Option<AdminKey> {
        let stored = self.last_known_account(ADMIN_KEYS_RECORD)?;
        let key = stored.records.admin_keys.find(access_key).ok()?;
        key.check_dates(self.store.now()).is_ok().then(|| key.clone())
    }

    /// The secret that signs requests.
    pub async fn admin_secret(&self, key: &AdminKey) -> Result<Secret> {
        Ok(self.keys_of(&key.key_version).await?.secret_of(&key.access_key, "admin key"))
    }

    /// The secret of the key's OpenStack application credential.
    pub async fn admin_openstack_secret(&self, key: &AdminKey) -> Result<Secret> {
        Ok(self.keys_of(&key.key_version).await?.secret_of(&key.access_key, "application credential"))
    }

    /// The credential of a full key.
    pub(crate) async fn admin_credential(&self, access_key: &str) -> Result<Credential> {
        let key = self.admin_key(access_key).await?;
        if key.scope != Scope::Full || key.invited_until.is_some() {
            return Err(S3Error::denied("This request needs an admin key with full access."));
        }
        Ok(Credential { secret: self.admin_secret(&key).await?, principal: key.principal() })
    }

    /// Replaces an unused invitation or an expired key of the same name.
    pub async fn invite_admin(&self, invitation: Invitation) -> Result<AdminKey> {
        let now = self.store.now();
        let new = AdminKey {
            name: invitation.name,
            access_key: new_access_key(),
            scope: invitation.scope,
            account: invitation.account,
            created: now,
            expires: invitation.expires,
            invited_until: Some(now + invitation.lifetime),
            last_used: None,
            openstack_user: None,
            key_version: self.current_keys().await?.version.clone(),
        };
        if new.expires.is_some_and(|end| end <= now) {
            return Err(S3Error::invalid_argument("The expiry is in the past."));
        }

        self.change_admin_keys(|keys| {
            let name = &new.name;
            if keys.remove(name).is_some_and(|old| old.invited_until.is_none() && old.check_dates(now).is_ok()) {
                return Err(S3Error::invalid_request(format!(
                    "The key {name} is in use. Choose another name, or run `kodiak admin revoke {name}` first."
                )));
            }
            if keys.by_name.len() >= MAX_KEYS {
                return Err(S3Error::invalid_request(format!("There are {MAX_KEYS} keys. Revoke one first.")));
            }
            keys.by_name.insert(name.clone(), new.clone());
            Ok(())
        })
        .await?;
        Ok(new)
    }

    /// Exchanges an invitation for its key. Of several calls, one succeeds.
    pub async fn accept_invitation(&self, access_key: &str) -> Result<AdminKey> {
        let version = self.current_keys().await?.version.clone();
        self.change_admin_keys(|keys| {
            let invited = keys.find(access_key)?;
            invited.check_dates(self.store.now())?;
            if invited.invited_until.is_none() {
                return Err(S3Error::invalid_request("This is an admin key, not a login token."));
            }

            let key = AdminKey {
                access_key: new_access_key(),
                invited_until: None,
                last_used: Some(self.store.now()),
                key_version: version.clone(),
                ..invited.clone()
            };
            keys.by_name.insert(key.name.clone(), key.clone());
            Ok(key)
        })
        .await
    }

    /// The key is refused on every node when this returns.
    pub async fn revoke_admin_key(&self, name: &str) -> Result<AdminKey> {
        let missing =
            || S3Error::new(StatusCode::NOT_FOUND, "NoSuchEntity", format!("There is no key {name}."));
        self.change_admin_keys(|keys| keys.remove(name).ok_or_else(missing)).await
    }

    /// Like [`Iam::revoke_admin_key`], but spares a newer key of the same name.
    pub async fn revoke_admin_access_key(&self, access_key: &str) -> Result {
        self.change_admin_keys(|keys| {
            if let Ok(name) = keys.find(access_key).map(|key| key.name.clone()) {
                keys.remove(&name);
            }
            Ok(())
        })
        .await
    }

    /// Records that the key's revocation must delete this OpenStack user.
    pub async fn set_admin_openstack_user(&self, access_key: &str, user_id: &str) -> Result {
        self.change_admin_keys(|keys| {
            let key = AdminKey { openstack_user: Some(user_id.to_owned()), ..keys.find(access_key)?.clone() };
            keys.by_name.insert(key.name.clone(), key);
            Ok(())
        })
        .await
    }

    /// Call it once the identity service has deleted the user.
    pub async fn forget_admin_openstack_user(&self, user_id: &str) -> Result {
        self.change_admin_keys(|keys| {
            keys.ended_users.remove(user_id);
            Ok(())
        })
        .await
    }

    /// Call it after a signature is verified. Other access keys are ignored.
    #[inline]
    pub fn note_admin_key_use(&self, access_key: &str) {
        if is_admin_key(access_key) {
            self.admin_key_uses.lock().insert(access_key.to_owned(), self.store.now());
        }
    }

    /// Stores the uses that this node has seen, and renews what [`Iam::last_known_admin_key`] knows.
    pub async fn sync_admin_keys(&self) -> Result<AdminKeys> {
        let uses = self.admin_key_uses.lock().clone();
        if !uses.is_empty() {
            let record = |records: &Records| {
                let mut records = records.clone();
                for key in records.admin_keys.by_name.values_mut() {
                    key.last_used = key.last_used.max(uses.get(&key.access_key).copied());
                }
                Ok((records, ()))
            };
            self.swap_records(ADMIN_KEYS_RECORD, record).await?;
            self.admin_key_uses.lock().retain(|access_key, time| uses.get(access_key) != Some(time));
        }

        let keys = self.latest_account(ADMIN_KEYS_RECORD).await?.records.admin_keys.clone();
        for key in keys.by_name.values() {
            // This caches the version, for the time when the keyring cannot be read.
            let _ = self.keys_of(&key.key_version).await;
        }
        Ok(keys)
    }

    /// The valid keys whose secrets come from certain versions of the credential key.
    pub(crate) async fn admin_keys_of(&self, is_wanted: impl Fn(&KeyVersion) -> bool) -> Result<Vec<OldKey>> {
        let keys = self.admin_keys().await?.by_name.into_values();
        let wanted =
            keys.filter(|key| is_wanted(&key.key_version) && key.check_dates(self.store.now()).is_ok());
        let describe = |key: AdminKey| OldKey {
            holder: format!("admin key {}", key.name),
            access_key: key.access_key,
            account: key.account,
        };
        Ok(wanted.map(describe).collect())
    }

    async fn change_admin_keys<T>(&self, change: impl Fn(&mut AdminKeys) -> Result<T>) -> Result<T> {
        let changed = |records: &Records| {
            let mut records = records.clone();
            let result = change(&mut records.admin_keys)?;
            Ok((records, result))
        };
        let result = self.swap_records(ADMIN_KEYS_RECORD, changed).await;
        // Also after an error, because a repeated revocation finds no key.
        sleep(OUTLAST).await;
        result
    }
}
