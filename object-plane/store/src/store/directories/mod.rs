//! Accounts and containers.
//!
//! A container's record and its row in the account are both on stable storage at a majority when its
//! creation answers; the row comes second, so that a listed container always exists.

mod delete;
mod replicas;
mod totals;
mod undo;

use kodiak_storage_api::{Directory, DirectoryChange, DirectoryInfo, NodeError, PolicyIndex, Timestamp};

use super::accounts::{Life, owner_of};
use super::{Store, StoreError};
use crate::boxed;

pub(super) use replicas::{CHANGE_ATTEMPTS, merge};

impl Store {
    /// Creates an account or sets headers of it; whether it is new.
    pub async fn create_account(
        &self,
        account: &str,
        headers: Vec<(String, String)>,
    ) -> Result<bool, StoreError> {
        self.refuse_deleted(account).await?;
        let key = self.map().account(account);
        let change = DirectoryChange::Create { policy: PolicyIndex(0), headers };
        let (_, created) = self.change(key, account, change).await?;
        self.note_life(account);
        Ok(created.everywhere)
    }

    /// The account's record and totals.
    pub async fn account(&self, account: &str) -> Result<DirectoryInfo, StoreError> {
        let key = self.map().account(account);
        let info = self
            .by_newest_map(|| async { Ok(self.directory(&self.map().account_replicas(key), key).await?) })
            .await?;
        let lives = |info: &DirectoryInfo| info.directory.exists() && info.directory.doomed().is_none();
        info.filter(lives).ok_or(StoreError::NoAccount)
    }

    /// Sets headers of an account; an empty value removes.
    pub async fn update_account(
        &self,
        account: &str,
        headers: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let key = self.map().account(account);
        let change = DirectoryChange::Update { headers };
        let changed = self.change(key, account, change).await;
        changed.map(drop).map_err(as_account)
    }

    /// Creates a container, and its account if there is none, or sets headers of it; whether it is new.
    pub async fn create_container(
        &self,
        account: &str,
        container: &str,
        policy: PolicyIndex,
        headers: Vec<(String, String)>,
    ) -> Result<(DirectoryInfo, bool), StoreError> {
        self.write_container(account, container, DirectoryChange::Create { policy, headers }).await
    }

    /// Sets headers of a container that the caller found, and completes its creation if that has reached only some
    /// replicas. Unlike a creation, this cannot bring back a container that was deleted since.
    #[doc(hidden)]
    pub async fn update_found_container(
        &self,
        found: Directory,
        headers: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let path = found.name.clone();
        let (account, container) = path.split_once('/').ok_or(StoreError::NoContainer)?;
        self.write_container(account, container, DirectoryChange::Merge(Box::new(found))).await?;
        self.ensure_listed(account, container).await?;
        if headers.is_empty() { Ok(()) } else { self.update_container(account, container, headers).await }
    }

    async fn write_container(
        &self,
        account: &str,
        container: &str,
        change: DirectoryChange,
    ) -> Result<(DirectoryInfo, bool), StoreError> {
        if let Err(StoreError::NoAccount) = self.account(account).await {
            self.create_account(account, Vec::new()).await?;
        }
        let path = format!("{account}/{container}");
        let key = self.map().container(&path);
        let _lock = self.locks.lock(key.hash).await;
        let unchanged = !matches!(&change, DirectoryChange::Create { headers, .. } if !headers.is_empty());
        let several = self.map().container_replicas(key).len();
        let (info, created) = self.change(key, &path, change).await?;
        if created.somewhere {
            let mut shown = self.show_container(account, container).await;
            // A concurrent or failed creation may have left the account on a minority of its replicas.
            if shown == Err(StoreError::NoAccount) && self.life(account).await? == Life::Lives {
                self.create_account(account, Vec::new()).await?;
                shown = self.show_container(account, container).await;
            }
            let own = account.starts_with('\0');
            let gone = shown == Err(StoreError::NoAccount)
                || own && self.life(owner_of(account)).await? != Life::Lives;
            if gone {
                // The account was deleted meanwhile: whoever empties it may have looked already.
                self.delete_empty(key, &path, DirectoryChange::Delete).await?;
                return Err(StoreError::AccountDeleted);
            }
            shown?;
        }
        // Of what was never there nobody has a record.
        let new = created.everywhere && info.directory.deleted == Timestamp::ZERO;
        if !new && (created.somewhere || !unchanged) {
            self.outlast_leases(several).await;
        }
        Ok((info, created.everywhere))
    }

    /// A container's record and totals, if its account lives.
    pub async fn container(&self, account: &str, container: &str) -> Result<DirectoryInfo, StoreError> {
        let info = self.own_directory(account, container).await?;
        self.with_shards(info).await
    }

    /// A container's record, and the totals of its own directory alone.
    #[boxed]
    pub(super) async fn own_directory(
        &self,
        account: &str,
        container: &str,
    ) -> Result<DirectoryInfo, StoreError> {
        let key = self.map().container(&format!("{account}/{container}"));
        let ask = || async {
            let replicas = self.map().container_replicas(key);
            Ok(match self.directory(&replicas, key).await {
                Err(NodeError::Unavailable(why)) => {
                    Some(self.available_container(&replicas, key).await.ok_or(StoreError::Unavailable(why))?)
                }
                known => known?,
            })
        };
        let info = self.by_newest_map(ask).await?;
        let info = info.filter(|info| info.directory.exists()).ok_or(StoreError::NoContainer)?;
        if self.lives(account).await { Ok(info) } else { Err(StoreError::NoContainer) }
    }

    /// Sets headers of a container; an empty value removes.
    pub async fn update_container(
        &self,
        account: &str,
        container: &str,
        headers: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let path = format!("{account}/{container}");
        let key = self.map().container(&path);
        if self.map().container_replicas(key).len() == 1 {
            self.change(key, &path, DirectoryChange::Update { headers }).await?;
        } else {
            self.update_with_intents(&path, headers).await?;
        }
        self.outlast_leases(self.map().container_replicas(key).len()).await;
        Ok(())
    }
}

fn as_account(error: StoreError) -> StoreError {
    match error {
        StoreError::NoContainer => StoreError::NoAccount,
        other => other,
    }
}
