//! The declared access keys. They are stored like imported ones. Only a rollback restores a revoked key pair.

use std::collections::HashSet;

use kodiak_auth::{Principal, Secret};
use kodiak_iam::import::{MAX_NAME, is_name};
use kodiak_iam::records::{AccessKey, ImportedKey, Kind, account_of_key};

use super::entities::policy_text;
use super::{Merge, label};
use crate::policy::PolicyKind;
use crate::s3::apply::Declaration;
use crate::s3::apply::ledger::{Origin, OwnedKey, outdated};
use crate::s3::apply::node::Node;
use crate::s3::apply::report::Action;
use crate::s3::error::S3Error;
use crate::s3::iam::Result;
use crate::s3::lock::parse_date;

pub(super) struct DeclaredKey<'a> {
    pub(super) id: String,
    pub(super) node: &'a Node,
    user: &'a str,
    /// `None` keeps the stored secret.
    secret: Option<Secret>,
    active: bool,
}

pub(super) fn parse(file: &Declaration) -> Result<Vec<DeclaredKey<'_>>> {
    let mut keys = Vec::new();
    let mut ids = HashSet::new();
    for (user, entity) in file.root.map("users")? {
        for node in entity.list("keys")? {
            node.allow_only(&["access_key", "secret_key", "active", "expires", "policy"])?;
            let source = node.require("access_key")?;
            let id = match source.text() {
                Ok(id) => id.to_owned(),
                Err(_) => file.resolved(source)?.expose().to_owned(),
            };
            if !is_name(&id, MAX_NAME) {
                return Err(
                    source.error(format!("An access key has 1 to {MAX_NAME} letters, digits or _+=,.@-"))
                );
            }
            if account_of_key(&id).is_some() {
                return Err(source.error("The access key has the form of a generated key. Choose another."));
            }
            if !ids.insert(id.clone()) {
                return Err(source.error("This access key appears twice."));
            }

            let secret = node.get("secret_key").map(|source| file.resolved(source)).transpose()?;
            if secret.as_ref().is_some_and(|secret| secret.expose() == id || secret.expose().is_empty()) {
                return Err(node.error("The secret must not be empty, or equal the access key."));
            }
            let active = node.get("active").map_or(Ok(true), Node::flag)?;
            keys.push(DeclaredKey { id, node, user, secret, active });
        }
    }
    Ok(keys)
}

impl DeclaredKey<'_> {
    /// The key's policy and expiry, without its secret.
    fn limits(&self, stored: Option<&ImportedKey>) -> Result<ImportedKey> {
        let mut limits = ImportedKey::default();
        if let Some(node) = self.node.get("policy") {
            let stored = stored.and_then(|key| key.policy.as_deref());
            limits.policy = Some(policy_text(node, PolicyKind::Identity, stored)?);
        }
        if let Some(node) = self.node.get("expires") {
            let invalid = || node.error("Expected a time such as 2030-01-31T00:00:00Z.");
            limits.expires = Some(parse_date(node.text()?).ok_or_else(invalid)? / 1000);
        }
        Ok(limits)
    }
}

impl Merge<'_> {
    pub(super) fn keys(&mut self, declared: &[DeclaredKey<'_>]) -> Result {
        let before = self.before;
        self.ledger.keys.clear();
        for key in declared {
            self.key(key)?;
        }

        for (id, old) in &before.declared.keys {
            let name = before.user_of_key(id).map(|user| format!("{}: key {id}", label(user)));
            match (self.ledger.keys.get(id), name) {
                (Some(new), _) if new.fingerprint == old.fingerprint => continue,
                (None, Some(name))
                    if old.origin == Origin::Adopted && self.records.user_of_key(id).is_some() =>
                {
                    self.report.keep_adopted(&name);
                }
                (None, Some(name)) => {
                    self.remove_key(id);
                    self.report.add(Action::Remove, name);
                }
                _ => {}
            }
            self.ledger.revoked.insert(old.fingerprint);
        }
        Ok(())
    }

    fn remove_key(&mut self, id: &str) {
        for user in self.records.entities.values_mut() {
            user.keys.remove(id);
        }
    }

    fn fingerprint(&self, id: &str, secret: &Secret) -> u64 {
        self.initial.imported.fingerprint(secret, &Principal { user: id.to_owned(), ..Principal::default() })
    }

    fn key(&mut self, key: &DeclaredKey<'_>) -> Result {
        let id = &key.id;
        let name = format!("user {}: key {id}", key.user);
        let before = self.before;
        let earlier = before.declared.keys.get(id);
        let holder = before.user_of_key(id);
        let stored = holder.and_then(|user| user.keys.get(id));
        let stored_secret = stored.and_then(|stored| {
            let keys = self.versions.iter().find(|keys| keys.version == stored.key_version)?;
            keys.imported.decrypt_secret(id, &stored.imported.as_ref()?.secret)
        });
        let limits = key.limits(stored.and_then(|stored| stored.imported.as_ref()))?;
        if earlier.is_none()
            && let Some(holder) = holder
        {
            check_adoption(key, &holder.name, stored.and_then(|stored| stored.imported.as_ref()))?;
        }

        let secret = key.secret.as_ref().or(stored_secret.as_ref());
        let missing = || key.node.error(format!("The store has no key {id}. Add its secret_key."));
        let fingerprint = secret.map(|secret| self.fingerprint(id, secret));
        let fingerprint = fingerprint.or(earlier.map(|old| old.fingerprint)).ok_or_else(missing)?;
        let is_stored = secret.is_some() && secret == stored_secret.as_ref();
        if !is_stored {
            self.refuse_old_secret(key, fingerprint)?;
            let replaced = stored_secret.as_ref().map(|old| self.fingerprint(id, old));
            self.ledger.revoked.extend(replaced);
        }
        self.ledger.revoked.remove(&fingerprint);

        // The key was revoked by hand if the store lacks what the file last gave it.
        let unchanged = earlier.filter(|old| old.fingerprint == fingerprint);
        let is_deleted = unchanged.is_some() && !is_stored && !self.file.rollback;
        let is_deactivated = is_stored
            && stored.is_some_and(|stored| !stored.active)
            && unchanged.is_none_or(|old| old.active)
            && !self.file.rollback;
        if key.active && (is_deleted || is_deactivated) {
            self.report
                .warnings
                .push(format!("{name} was revoked by hand, and stays so. Give it a new secret."));
            self.report.revoked.push(name.clone());
        }
        let origin = if is_stored || is_deleted {
            earlier.map(|old| old.origin).unwrap_or_default()
        } else {
            Origin::Created
        };
        // A file that repeats a deactivation must not take it over, or its predecessor would undo it.
        let active = key.active || (is_deactivated && unchanged.is_some());
        self.ledger.keys.insert(id.clone(), OwnedKey { origin, fingerprint, active });
        if is_deleted {
            return Ok(());
        }

        let mut new = match stored.filter(|_| is_stored) {
            Some(stored) => stored.clone(),
            None => self.encrypt(id, secret.ok_or_else(missing)?)?,
        };
        new.active = key.active && !is_deactivated;
        // Not a mistake: a file that was valid must still apply after one of its keys has expired.
        if new.active && limits.expires.is_some_and(|expiry| expiry <= self.now) {
            self.report.warnings.push(format!("{name} has expired. Change `expires`, or remove the key."));
        }
        new.imported = new.imported.map(|imported| ImportedKey { secret: imported.secret, ..limits });
        self.store_key(key, new, name)
    }

    fn refuse_old_secret(&self, key: &DeclaredKey<'_>, fingerprint: u64) -> Result {
        let id = &key.id;
        let stored = &self.before.declared;
        let is_variable = |field: &str| key.node.get(field).is_some_and(|source| source.get("env").is_some());
        let is_overtaken = self.file.is_retry
            && self.ledger.digest == stored.digest
            && (is_variable("access_key") || is_variable("secret_key"))
            && stored.keys.get(id).is_none_or(|old| old.fingerprint != fingerprint);

        let why = if stored.revoked.contains(&fingerprint) && !self.file.rollback {
            format!("The key {id} was revoked with this secret. Give it a new secret")
        } else if is_overtaken {
            format!(
                "The file was applied with other variables for the key {id}. Restart with the current ones"
            )
        } else {
            return Ok(());
        };
        Err(outdated(key.node.error(why).message()))
    }

    fn encrypt(&self, id: &str, secret: &Secret) -> Result<AccessKey> {
        let keys = &self.versions[0];
        let secret = keys.imported.encrypt_secret(id, secret).ok_or_else(S3Error::internal)?;
        let imported = Some(ImportedKey { secret, ..ImportedKey::default() });
        Ok(AccessKey { created: self.now, active: true, key_version: keys.version.clone(), imported })
    }

    fn store_key(&mut self, key: &DeclaredKey<'_>, new: AccessKey, name: String) -> Result {
        let user = self.records.named(Kind::User, key.user).ok_or_else(S3Error::internal)?;
        if user.keys.get(&key.id) == Some(&new) {
            return Ok(());
        }
        let user = user.id.clone();
        let existed = self.before.user_of_key(&key.id).is_some();
        self.report.add(if existed { Action::Update } else { Action::Create }, name);
        self.remove_key(&key.id);
        self.record_mut(&user)?.keys.insert(key.id.clone(), new);
        Ok(())
    }
}

/// Naming an existing key must not give it another user's permissions, or lift its limits.
fn check_adoption(key: &DeclaredKey<'_>, holder: &str, stored: Option<&ImportedKey>) -> Result {
    if holder != key.user {
        return Err(key.node.error(format!("The access key belongs to the user {holder}.")));
    }
    let Some(stored) = stored else { return Ok(()) };
    for (field, is_set) in [("policy", stored.policy.is_some()), ("expires", stored.expires.is_some())] {
        if is_set && key.node.get(field).is_none() {
            return Err(key
                .node
                .error(format!("The existing key has the field {field}. Copy it from `kodiak export`.")));
        }
    }
    Ok(())
}
