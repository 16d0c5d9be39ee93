//! Imports users, groups, policies and keys from MinIO's IAM export.
//!
//! `export` is the format, `policy` translates policies, and `merge` adds the result to an account's records. `index`
//! finds the account of an imported key.

mod export;
mod index;
mod merge;
mod policy;

use std::collections::BTreeSet;

use kodiak_auth::Principal;
use kodiak_listener::audit;
use kodiak_store::policy::{account_id, account_number};
use serde::{Deserialize, Serialize};

use super::Result;
use super::accounts::damaged;
use super::credentials::SESSION_KEY_PREFIX;
use super::records::{Records, account_of_key};
use crate::Iam;
use crate::limited::is_limited;
use export::{Export, Files};
use merge::Import;
pub use merge::{MAX_NAME, is_name};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    files: Files,
    dry_run: bool,
    replace: bool,
    #[serde(default)]
    replace_policies: bool,
    root_user: Option<String>,
}

impl Iam {
    /// Returns what it has done with each item, or would do.
    pub async fn import_users(&self, owner: &Principal, request: Request) -> Result<impl Serialize + use<>> {
        let Request { files, dry_run, replace, replace_policies, root_user } = request;
        audit::detail("dry_run", &dry_run.to_string());
        let (export, account) = (Export::parse(files)?, &owner.account);
        let (number, index) = (account_number(account), self.key_index().await?);
        let (mut taken_keys, mut taken_names) = (BTreeSet::new(), BTreeSet::new());
        for key in export.access_keys().filter(|key| merge::is_name(key, merge::MAX_NAME)) {
            if self.is_key_taken(key, number, &index.records).await? {
                taken_keys.insert(key.clone());
            }
            if export.users.contains_key(key)
                && self.is_known(&format!("{}:{key}", account_id(account))).await?
            {
                taken_names.insert(key.clone());
            }
        }
        let (keys, earlier) = self.accepted_keys().await?;
        let now = self.store.now();
        let import = Import {
            export,
            taken_keys,
            taken_names,
            replace,
            replace_policies,
            root_user,
            keys: &keys,
            now,
        };
        let merge = |records: &Records| {
            if !records.account.is_empty() && records.account != *account {
                return Err(damaged(format!(
                    "the accounts {account} and {} have the same number",
                    records.account
                )));
            }
            let mut records = Records { account: account.clone(), ..records.clone() };
            records.note_aliases(owner);
            // Unchanged secrets must compare as equal after a rotation.
            keys.encrypt_again(&mut records, &earlier);
            import.merge(records)
        };
        if dry_run {
            return Ok(merge(&self.iam_account(number).await?.records)?.1);
        }
        let report = self.change_account(account, merge).await?;
        for action in ["create", "replace", "skip"] {
            audit::detail(action, &report.iter().filter(|entry| entry.action == action).count().to_string());
        }
        let stored = self.iam_account(number).await?;
        let held = stored.records.entities.values().flat_map(|user| user.keys.keys());
        let offered: BTreeSet<_> =
            import.export.access_keys().filter(|key| !import.taken_keys.contains(*key)).collect();
        let claimed: Vec<&String> = held.filter(|key| offered.contains(key)).collect();
        self.claim_keys(&claimed, number, &index.records).await?;
        Ok(report)
    }

    /// Whether the key belongs to anything but an import into the account `number`, or could be generated later.
    pub async fn is_key_taken(&self, key: &str, number: u64, index: &Records) -> Result<bool> {
        if self.is_reserved(key)
            || account_of_key(key).is_some()
            || is_limited(key)
            || key.starts_with(SESSION_KEY_PREFIX)
        {
            return Ok(true);
        }
        if let Some(&owner) = index.imported_keys.get(key)
            && self.iam_account(owner).await?.records.user_of_key(key).is_some()
        {
            return Ok(owner != number);
        }
        self.is_known(key).await
    }

    /// Whether a configured user or an EC2 credential has this access key.
    pub async fn is_known(&self, key: &str) -> Result<bool> {
        match self.credential(key).await {
            Err(error) if error.status.is_server_error() => Err(error),
            found => Ok(found.is_ok()),
        }
    }
}
