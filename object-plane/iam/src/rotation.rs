//! Rotates the [credential key](super::keys) and retires its earlier versions.
//!
//! A rotation invalidates nothing. Retiring ends the sessions of the earlier versions and deletes their access keys. Each
//! of its steps can be repeated.

use std::collections::BTreeSet;

use kodiak_aws::S3Error;
use kodiak_listener::audit;
use kodiak_store::store::{KeyError, OUTLAST, StoreError};
use serde::Serialize;
use tokio::time::sleep;

use super::Result;
use super::keys::{ROTATIONS, rotations};
use super::records::{KeyVersion, Records, Rotation};
use super::session_request::HOUR;
use super::wire::date;
use crate::Iam;
use crate::admin_keys::is_admin_key;
use crate::limited::is_limited;
use crate::limited::manage::revoke;

/// The credential key's name in the keyring.
const MASTER_KEY: &str = "kodiak.credentials";
/// A session token is tried with each version that is not retired.
const MAX_ACCEPTED: usize = 32;
/// Longer than any session, with the roles that it assumes in turn.
const SESSIONS_END: u64 = 48 * HOUR;

/// An access key of an earlier version.
#[derive(Serialize)]
#[non_exhaustive]
pub struct OldKey {
    pub access_key: String,
    pub account: String,
    /// Such as `user app`.
    pub holder: String,
}

#[derive(Serialize)]
struct VersionView {
    id: String,
    created: Option<String>,
    state: &'static str,
}

#[derive(Serialize)]
pub struct Status {
    versions: Vec<VersionView>,
    /// The keys to replace before the earlier versions are retired.
    old_keys: Vec<OldKey>,
    /// The keys that this request has deleted.
    deleted_keys: Vec<OldKey>,
}

/// What depends on the earlier versions.
#[derive(Default)]
struct Dependents {
    derived: Vec<OldKey>,
    /// The versions that encrypt imported secrets. Any other can be retired even if the keyring has lost it.
    of_imported: BTreeSet<KeyVersion>,
    /// The numbers of the accounts with derived or imported IAM keys.
    accounts: BTreeSet<u64>,
}

fn contains(versions: &[Rotation], version: &KeyVersion) -> bool {
    versions.iter().any(|rotation| rotation.version == *version)
}

impl Iam {
    pub async fn credential_key_status(&self, deleted_keys: Vec<OldKey>) -> Result<Status> {
        let stored = self.iam_account(ROTATIONS).await?;
        let all = rotations(&stored.records);
        let old_keys = self.dependents(&all[1..]).await?.derived;
        let view = |(index, rotation): (usize, &Rotation)| VersionView {
            id: rotation.version.0.clone().unwrap_or_else(|| "placement.key".into()),
            created: (rotation.created > 0).then(|| date(rotation.created)),
            state: match index {
                0 => "current",
                _ if rotation.retired => "retired",
                _ => "accepted",
            },
        };
        Ok(Status { versions: all.iter().enumerate().map(view).collect(), old_keys, deleted_keys })
    }

    pub async fn rotate_credential_key(&self) -> Result {
        self.store.require_latest_level("the rotation of the credential key").await?;
        let stored = self.iam_account(ROTATIONS).await?;
        if rotations(&stored.records).iter().filter(|rotation| !rotation.retired).count() >= MAX_ACCEPTED {
            let message =
                format!("{MAX_ACCEPTED} versions are in use. Run `kodiak keyring credentials retire` first.");
            return Err(S3Error::invalid_request(message));
        }

        let master = match self.store.rotate_key(MASTER_KEY).await {
            Err(KeyError::NoSuchKey(_)) => self.store.create_key(MASTER_KEY).await?,
            rotated => rotated?,
        };
        audit::detail("version", &master.id);
        let new =
            Rotation { version: KeyVersion(Some(master.id)), created: self.store.now(), retired: false };
        self.change_rotations(|all| all.insert(0, new.clone())).await
    }

    /// Returns the deleted keys. A version that is added meanwhile is not affected.
    pub async fn retire(&self, force: bool) -> Result<Vec<OldKey>> {
        let stored = self.iam_account(ROTATIONS).await?;
        let all = rotations(&stored.records);
        let earlier = &all[1..];
        if earlier.is_empty() {
            return Err(S3Error::invalid_request(
                "There is no earlier version. Run `kodiak keyring credentials rotate` first.",
            ));
        }
        let dependents = self.dependents(earlier).await?;
        if !force {
            self.refuse_outage(all, &dependents)?;
        }

        let current = self.keys_of(&all[0].version).await?;
        let mut old = Vec::new();
        for version in &dependents.of_imported {
            old.push(self.keys_of(version).await?);
        }
        let listed: BTreeSet<&String> = dependents.derived.iter().map(|key| &key.access_key).collect();
        for &number in &dependents.accounts {
            let change = |records: &Records| {
                let mut records = records.clone();
                current.encrypt_again(&mut records, &old);
                for user in records.entities.values_mut() {
                    user.keys.retain(|access_key, _| !listed.contains(access_key));
                }
                Ok((records, ()))
            };
            self.swap_records(number, change).await?;
        }
        for key in &dependents.derived {
            if is_limited(&key.access_key) {
                match revoke(&self.store, &key.account, &key.access_key).await {
                    Err(StoreError::NoContainer) => {}
                    revoked => revoked?,
                }
            }
            if is_admin_key(&key.access_key) {
                self.revoke_admin_access_key(&key.access_key).await?;
            }
            tracing::info!(
                access_key = key.access_key,
                account = key.account,
                "deleted a key of a retired version"
            );
        }

        // `revoke` has put its own key there.
        crate::audit_resource(MASTER_KEY);
        audit::detail("deleted_keys", &listed.len().to_string());
        self.change_rotations(|all| {
            all.iter_mut().for_each(|it| it.retired |= contains(earlier, &it.version))
        })
        .await?;
        Ok(dependents.derived)
    }

    fn refuse_outage(&self, all: &[Rotation], dependents: &Dependents) -> Result {
        if !dependents.derived.is_empty() {
            return Err(S3Error::invalid_request(format!(
                "Access keys still use an earlier version: {}. Replace the keys that `kodiak keyring credentials status` \
                 lists, or pass --force to delete them.",
                dependents.derived.len()
            )));
        }
        let end = all[0].created + SESSIONS_END;
        if self.store.now() < end && all[1..].iter().any(|rotation| !rotation.retired) {
            return Err(S3Error::invalid_request(format!(
                "Sessions of an earlier version can be valid until {}. Wait until then, or pass --force to end them.",
                date(end)
            )));
        }
        Ok(())
    }

    /// The change, and every earlier change of IAM records, holds on every node when this returns.
    async fn change_rotations(&self, change: impl Fn(&mut Vec<Rotation>)) -> Result {
        let changed = |records: &Records| {
            let mut all = rotations(records).to_vec();
            change(&mut all);
            Ok((Records { rotations: all, ..records.clone() }, ()))
        };
        self.swap_records(ROTATIONS, changed).await?;
        sleep(OUTLAST).await;
        Ok(())
    }

    async fn dependents(&self, earlier: &[Rotation]) -> Result<Dependents> {
        let mut found = Dependents::default();
        if earlier.is_empty() {
            return Ok(found);
        }
        for number in self.accounts_with_records().await? {
            let records = &self.iam_account(number).await?.records;
            for user in records.entities.values() {
                for (access_key, key) in
                    user.keys.iter().filter(|(_, key)| contains(earlier, &key.key_version))
                {
                    found.accounts.insert(number);
                    if key.imported.is_some() {
                        found.of_imported.insert(key.key_version.clone());
                    } else {
                        let holder = format!("user {}", user.name);
                        found.derived.push(OldKey {
                            access_key: access_key.clone(),
                            account: records.account.clone(),
                            holder,
                        });
                    }
                }
            }
        }
        found.derived.extend(self.limited_keys_of(|version| contains(earlier, version)).await?);
        found.derived.extend(self.admin_keys_of(|version| contains(earlier, version)).await?);
        Ok(found)
    }
}
