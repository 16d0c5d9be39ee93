//! Imports users, groups, policies and keys from MinIO's IAM export.
//!
//! `export` is the format, `policy` translates policies, and `merge` adds the result to an account's records. `index`
//! finds the account of an imported key.

mod export;
mod index;
mod merge;
mod policy;

use std::collections::BTreeSet;

use http::Method;
use kodiak_listener::audit;
use serde::Deserialize;

use super::Result;
use super::accounts::damaged;
use super::credentials::{SESSION_KEY_PREFIX, identity_unavailable};
use super::records::{Records, account_of_key};
use crate::http::RequestBody;
use crate::policy::{account_id, account_number};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::keys::{is_limited, routes::json};
use export::{Export, Files};
use merge::Import;
pub(super) use merge::{MAX_NAME, is_name};

/// The query parameter of `POST /?kodiak-import-users`, which takes the files of MinIO's IAM export.
pub const ROUTE: &str = "kodiak-import-users";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    files: Files,
    dry_run: bool,
    replace: bool,
    #[serde(default)]
    replace_policies: bool,
    root_user: Option<String>,
}

impl S3Front {
    pub(in crate::s3) async fn import_users(&self, call: &Call, body: &mut RequestBody) -> Answer {
        crate::s3::audit::describe(call, "ImportUsers", "");
        self.authorize_chosen_keys(call, "import users").await?;
        let Request { files, dry_run, replace, replace_policies, root_user } =
            serde_json::from_slice(&self.receive_xml(call, body).await?).map_err(|_| {
                S3Error::invalid_argument("The body must be JSON with files, dry_run and replace.")
            })?;
        audit::detail("dry_run", &dry_run.to_string());
        let (export, account) = (Export::parse(files)?, &call.principal.account);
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
            records.note_aliases(&call.principal);
            // Unchanged secrets must compare as equal after a rotation.
            keys.encrypt_again(&mut records, &earlier);
            import.merge(records)
        };
        if dry_run {
            return json(&merge(&self.iam_account(number).await?.records)?.1);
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
        json(&report)
    }

    /// Access keys are unique in the whole store, so an account's owner cannot choose them.
    pub(in crate::s3) async fn authorize_chosen_keys(&self, call: &Call, action: &str) -> Result {
        let denied = || {
            S3Error::denied(format!(
                "Only an administrator of the store, with an unlimited key, can {action}."
            ))
        };
        if call.is_restricted() || !call.principal.reseller_admin {
            return Err(denied());
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        if self
            .authenticator
            .is_delegated(&self.parent_key(call).await?)
            .await
            .map_err(identity_unavailable)?
        {
            return Err(denied());
        }
        if self.store.account_is_deleted(&call.principal.account).await? {
            return Err(S3Error::account_problem());
        }
        self.require_iam_everywhere().await
    }

    /// Whether the key belongs to anything but an import into the account `number`, or could be generated later.
    pub(super) async fn is_key_taken(&self, key: &str, number: u64, index: &Records) -> Result<bool> {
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
    pub(super) async fn is_known(&self, key: &str) -> Result<bool> {
        match self.credential(key).await {
            Err(error) if error.status.is_server_error() => Err(error),
            found => Ok(found.is_ok()),
        }
    }
}
