//! The store-wide index from imported access keys to accounts.
//!
//! It is stored and leased like an account's records. An entry grants nothing: the account's own records decide.
//! A request consults this node's last copy without I/O. Only a request that would otherwise fail renews that copy, so any
//! number of unknown keys costs one read for each lease.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::request::Parts;
use kodiak_auth::Secret;
use tokio::time::sleep;

use crate::s3::S3Front;
use crate::s3::auth::{Holder, Sender};
use crate::s3::error::S3Error;
use crate::s3::iam::Result;
use crate::s3::iam::accounts::Account;
use crate::s3::iam::records::{Records, account_of_key};
use crate::store::OUTLAST;

/// Account numbers have 12 digits.
const INDEX: u64 = u64::MAX;

impl S3Front {
    /// Names the access keys of the configured users, which no imported key can then hide. Only the first call has an effect.
    pub fn reserve_access_keys(&self, access_keys: BTreeSet<String>) {
        self.iam.reserved_keys.get_or_init(|| access_keys);
    }

    pub(in crate::s3::iam) fn is_reserved(&self, access_key: &str) -> bool {
        self.iam.reserved_keys.get().is_some_and(|reserved| reserved.contains(access_key))
    }

    /// The account to ask for an IAM user's key, as far as this node knows.
    pub(in crate::s3) fn likely_account(&self, access_key: &str) -> Option<u64> {
        account_of_key(access_key)
            .or_else(|| self.iam.key_index.load().as_ref()?.records.imported_keys.get(access_key).copied())
            .filter(|_| !self.is_reserved(access_key))
    }

    pub(in crate::s3::iam) async fn key_index(&self) -> Result<Arc<Account>> {
        let index = self.iam_account(INDEX).await?;
        if !index.records.imported_keys.is_empty() {
            self.iam.key_index.store(Some(index.clone()));
        }
        Ok(index)
    }

    /// Looks for a key that every other source has refused with `error`.
    pub(in crate::s3) async fn imported_key(
        &self,
        access_key: &str,
        error: S3Error,
    ) -> Result<(Secret, Holder)> {
        match self.key_index().await?.records.imported_keys.get(access_key) {
            Some(number) => self.user_key(*number, access_key).await?.ok_or(error),
            None => Err(error),
        }
    }

    /// Keystone's users choose the names of their EC2 credentials. One must not hide an imported key from a node whose
    /// copy of the index is out of date.
    pub(in crate::s3) async fn authenticate_again(
        &self,
        parts: &mut Parts,
        query: &[(String, String)],
        error: S3Error,
    ) -> Result<Sender> {
        let has_keys = |index: Arc<Account>| !index.records.imported_keys.is_empty();
        if error.code == "SignatureDoesNotMatch" && self.key_index().await.is_ok_and(has_keys) {
            return self.authenticate(parts, query).await.or(Err(error));
        }
        Err(error)
    }

    /// Points keys at the account that now stores them. `checked` is the index in which they were found to be free.
    pub(in crate::s3::iam) async fn claim_keys(
        &self,
        keys: &[&String],
        number: u64,
        checked: &Records,
    ) -> Result {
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
