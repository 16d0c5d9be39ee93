//! The credential key, which derives the secrets of access keys and encrypts session tokens and imported secrets.
//!
//! Its first version comes from the cluster's secret. Later ones are versions of a master key in the keyring. A store-wide
//! record lists them, and is leased like an account's records. An access key names its version, so only sessions and new
//! keys read that list.

use std::sync::Arc;

use kodiak_auth::Secret;
use kodiak_aws::S3Error;

use super::Result;
use super::records::{AccessKey, KeyVersion, Records, Rotation};
use super::token::TokenKey;
use crate::Iam;
use crate::limited::RootKey;

/// The number of the record that lists the versions. Account numbers have 12 digits.
pub(crate) const ROTATIONS: u64 = u64::MAX - 1;

/// The keys that follow from one version.
pub struct Keys {
    pub version: KeyVersion,
    pub(crate) limited: RootKey,
    secrets: RootKey,
    pub(crate) tokens: TokenKey,
    pub imported: TokenKey,
}

impl Keys {
    /// Changing a context would change every secret, or end every session.
    pub fn derive(secret: &[u8; 32]) -> Keys {
        Keys {
            version: KeyVersion::default(),
            limited: RootKey::derive("kodiak 2026-12-26 secrets of limited S3 keys v1", secret),
            secrets: RootKey::derive("kodiak secrets of IAM and STS keys v1", secret),
            tokens: TokenKey::derive("kodiak STS session tokens v1", secret),
            imported: TokenKey::derive("kodiak secrets of imported keys v1", secret),
        }
    }

    /// `unique` is the ID of the key's user, or the session's token.
    pub(crate) fn secret_of(&self, access_key: &str, unique: &str) -> Secret {
        self.secrets.secret_of(&[access_key, unique].concat())
    }

    /// `None` for an imported secret that another key has encrypted.
    pub fn user_secret(&self, access_key: &str, user_id: &str, key: &AccessKey) -> Option<Secret> {
        match &key.imported {
            Some(imported) => self.imported.decrypt_secret(access_key, &imported.secret),
            None => Some(self.secret_of(access_key, user_id)),
        }
    }

    /// Moves the imported secrets of the `earlier` versions to this one.
    pub(crate) fn encrypt_again(&self, records: &mut Records, earlier: &[Arc<Keys>]) {
        for (access_key, key) in records.entities.values_mut().flat_map(|user| &mut user.keys) {
            if let Some(old) = earlier.iter().find(|old| old.version == key.key_version)
                && let Some(imported) = &mut key.imported
                && let Some(secret) = old.imported.decrypt_secret(access_key, &imported.secret)
                && let Some(encrypted) = self.imported.encrypt_secret(access_key, &secret)
            {
                imported.secret = encrypted;
                key.key_version = self.version.clone();
            }
        }
    }
}

/// The versions in the store-wide record, newest first. There is at least one.
pub(crate) fn rotations(records: &Records) -> &[Rotation] {
    static NEVER_ROTATED: [Rotation; 1] =
        [Rotation { version: KeyVersion(None), created: 0, retired: false }];
    if records.rotations.is_empty() { &NEVER_ROTATED } else { &records.rotations }
}

impl Iam {
    pub async fn keys_of(&self, version: &KeyVersion) -> Result<Arc<Keys>> {
        let KeyVersion(Some(id)) = version else {
            return self.initial_keys.get().cloned().ok_or_else(S3Error::not_implemented);
        };
        let cached = self.rotated_keys.read().get(id).cloned();
        if let Some(keys) = cached {
            return Ok(keys);
        }
        let secret = Box::pin(self.store.derived_key(id, "kodiak credential key")).await?;
        let keys = Arc::new(Keys { version: version.clone(), ..Keys::derive(&secret) });
        self.rotated_keys.write().insert(id.clone(), keys.clone());
        Ok(keys)
    }

    /// The version for new access keys and sessions.
    pub(crate) async fn current_keys(&self) -> Result<Arc<Keys>> {
        let stored = self.iam_account(ROTATIONS).await?;
        self.keys_of(&rotations(&stored.records)[0].version).await
    }

    /// The current version, and the earlier ones that are not retired.
    pub async fn accepted_keys(&self) -> Result<(Arc<Keys>, Vec<Arc<Keys>>)> {
        let stored = self.iam_account(ROTATIONS).await?;
        let all = rotations(&stored.records);
        let mut earlier = Vec::new();
        for rotation in &all[1..] {
            if !rotation.retired {
                earlier.push(self.keys_of(&rotation.version).await?);
            }
        }
        Ok((self.keys_of(&all[0].version).await?, earlier))
    }

    pub(crate) async fn is_accepted(&self, version: &KeyVersion) -> Result<bool> {
        let stored = self.iam_account(ROTATIONS).await?;
        Ok(rotations(&stored.records)
            .iter()
            .any(|rotation| rotation.version == *version && !rotation.retired))
    }
}
