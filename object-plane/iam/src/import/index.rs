//! The store-wide index from imported access keys to accounts.
//!
//! It is stored and leased like an account's records. An entry grants nothing: the account's own records decide.
//! A request consults this node's last copy without I/O. Only a request that would otherwise fail renews that copy, so any
//! number of unknown keys costs one read for each lease.

use std::collections::BTreeSet;
use std::sync::Arc;

use kodiak_auth::Secret;
use kodiak_aws::S3Error;
use kodiak_store::store::OUTLAST;
use tokio::time::sleep;

use crate::accounts::Account;
use crate::records::{Records, account_of_key};
use crate::{Holder, Iam, Result};

/// Account numbers have 12 digits.
const INDEX: u64 = u64::MAX;

impl Iam {
    pub fn reserve_access_keys(&self, access_keys: BTreeSet<String>) {
        self.reserved_keys.get_or_init(|| access_keys);
    }

    pub fn is_reserved(&self, access_key: &str) -> bool {
        self.reserved_keys.get().is_some_and(|reserved| reserved.contains(access_key))
    }

    /// The account to ask for an IAM user's key, as far as this node knows.
    pub(crate) fn likely_account(&self, access_key: &str) -> Option<u64> {
        account_of_key(access_key)
            .or_else(|| self.key_index.load().as_ref()?.records.imported_keys.get(access_key).copied())
            .filter(|_| !self.is_reserved(access_key))
    }

    pub async fn key_index(&self) -> Result<Arc<Account>> {
        let index = self.iam_account(INDEX).await?;
        if !index.records.imported_keys.is_empty() {
            self.key_index.store(Some(index.clone()));
        }
        Ok(index)
    }

    /// False if the index cannot be read.
    pub async fn has_imported_keys(&self) -> bool {
        self.key_index().await.is_ok_and(|index| !index.records.imported_keys.is_empty())
    }

    /// Looks for a key that every other source has refused with `error`.
    pub(crate) async fn imported_key(&self, access_key: &str, error: S3Error) -> Result<(Secret, Holder)> {
        match self.key_index().await?.records.imported_keys.get(access_key) {
            Some(number) => self.user_key(*number, access_key).await?.ok_or(error),
            None => Err(error),
        }
    }

    /// Points keys at the account that now stores them. `checked` is the index in which they were found to be free.
    pub async fn claim_keys(&self, keys: &[&String], number: u64, checked: &Records) -> Result {
        let claim = |index: &Records| {
            let mut index = index.clone();
            for &key in keys {
                let owner = index.imported_keys.insert(key.clone(), number);
                if owner != Some(number) && owner.as_ref() != checked.imported_keys.get(key) {
                    let message =
                        format!("Another account has just imported the key {key}. Repeat with --replace.");
                    return Err(S3Error::invalid_request(message));
                }
            }
            Ok((index, ()))
        };
        self.swap_records(INDEX, claim).await?;
        sleep(OUTLAST).await;
        Ok(())
    }
}
