//! Keeps a container's entry in its account's listing up to date.

use kodiak_storage_api::{DirectoryInfo, Entry, ListQuery, NodeError, Replica, Row};

use super::as_account;
use crate::boxed;
use crate::store::accounts::{Life, owner_of};
use crate::store::{Store, StoreError, missing_record, pair, quorum};

/// Times a container's row is written again because the container has changed meanwhile.
const SHOW_ATTEMPTS: usize = 4;

impl Store {
    /// Gives the account a container's totals.
    pub(in crate::store) async fn report_totals(&self, info: &DirectoryInfo) -> Result<(), StoreError> {
        let Some((account, container)) = info.directory.name.split_once('/') else { return Ok(()) };
        let show = || async {
            let _lock = self.locks.lock(self.map().container(&info.directory.name).hash).await;
            self.show_container(account, container).await
        };

        let mut shown = show().await;
        // A creation that failed while the account's replicas were unavailable can leave a container without an account.
        if shown == Err(StoreError::NoAccount)
            && info.directory.exists()
            && self.life(owner_of(account)).await? == Life::Lives
        {
            Box::pin(self.create_account(account, Vec::new())).await?;
            shown = show().await;
        }
        match shown {
            Err(StoreError::NoAccount) => Ok(()),
            Ok(()) => self.tell_container_of(account).await,
            other => other,
        }
    }

    /// Looks whether an account still shows what it was told of a container. A message of somebody who has died since, or whose
    /// clock is ahead, may have come later than the truth.
    #[doc(hidden)]
    pub async fn confirm_totals(&self, path: &str) -> Result<(), StoreError> {
        let Some((account, container)) = path.split_once('/') else { return Ok(()) };
        let key = self.map().container(path);
        let Some(info) = self.undisputed(&self.map().container_replicas(key), key).await? else {
            return Ok(());
        };
        let row = self.account_row(account, container).await?.filter(|row| !row.deleted);
        let shown = row.map(|row| (row.objects, row.bytes));
        let is = info.directory.exists().then_some((info.stats.rows, info.stats.bytes));
        if shown == is { Ok(()) } else { self.report_totals(&info).await }
    }

    /// Completes a creation that was interrupted between the container's record and its listing entry. No background
    /// job does that while the container is empty.
    #[doc(hidden)]
    pub async fn ensure_listed(&self, account: &str, container: &str) -> Result<(), StoreError> {
        // Many clients create their bucket before each upload. That must work while the account's listing is down.
        let entry = self.account_row(account, container).await;
        if entry.is_ok_and(|entry| entry.is_none_or(|row| row.deleted)) {
            Box::pin(self.confirm_totals(&format!("{account}/{container}"))).await?;
        }
        Ok(())
    }

    /// Makes the account show a container as it is, or that it is gone. Others may do the same for what they
    /// have seen: each writes a row newer than the one that is there, and then looks whether it is still
    /// true. Whoever writes last makes it so.
    #[boxed]
    pub(in crate::store) async fn show_container(
        &self,
        account: &str,
        container: &str,
    ) -> Result<(), StoreError> {
        let key = self.map().container(&format!("{account}/{container}"));
        let look = || async { self.undisputed(&self.map().container_replicas(key), key).await };
        let state = || self.by_newest_map(look);
        let Some(mut info) = state().await? else { return Ok(()) };
        for _ in 0..SHOW_ATTEMPTS {
            // The clock knows it from now on.
            self.account_row(account, container).await?;
            let row = match info.directory.exists() {
                true => self.container_row(container, &info),
                false => Row::tombstone(container.to_owned(), self.clock.now()),
            };
            // The deletion must be seen after the tombstone got its time. Otherwise a proxy that stalls, writes
            // and then crashes would hide a container that was re-created meanwhile.
            if row.deleted
                && let Some(recreated) = state().await?.filter(|now| now.directory.exists())
            {
                info = recreated;
                continue;
            }
            self.write_account_row(account, row).await?;
            let Some(now) = state().await? else { return Ok(()) };
            let shown = |info: &DirectoryInfo| (info.directory.exists(), info.stats);
            if shown(&now) == shown(&info) {
                return Ok(());
            }
            info = now;
        }
        // Totals that change faster than they are told are told again: their replicas queue them.
        Ok(())
    }

    /// The newest row that an account has of a container.
    #[boxed]
    async fn account_row(&self, account: &str, container: &str) -> Result<Option<Row>, StoreError> {
        let key = self.map().account(account);
        let prefix = container.to_owned();
        let query = ListQuery { prefix, limit: 1, tombstones: true, ..ListQuery::default() };
        let ask = |_, replica: Replica| {
            let query = query.clone();
            async move { replica.node.list_rows(replica.device, key, query).await }
        };
        let mut newest: Option<Row> = None;
        let read = || async { Ok(quorum::read(&self.map().account_replicas(key), ask).await?) };
        for (_, mut page) in self.by_newest_map(read).await? {
            if let Some(Entry::Row(row)) = page.entries.pop().filter(|entry| entry.name() == container) {
                self.clock.observe(row.timestamp);
                newest = [newest, Some(row)].into_iter().flatten().max_by_key(|row| row.timestamp);
            }
        }
        Ok(newest)
    }

    /// The row that shows a container in its account.
    fn container_row(&self, container: &str, info: &DirectoryInfo) -> Row {
        Row {
            name: container.to_owned(),
            timestamp: self.clock.now(),
            deleted: false,
            objects: info.stats.rows,
            bytes: info.stats.bytes,
            etag: String::new(),
            content_type: String::new(),
            extra: vec![
                ("created".into(), info.directory.created.micros().to_string()),
                ("policy".into(), crate::store::data_policy(&info.directory).0.to_string()),
            ],
        }
    }

    #[boxed]
    async fn write_account_row(&self, account: &str, row: Row) -> Result<(), StoreError> {
        let key = self.map().account(account);
        let write_all = || async {
            let replicas = self.map().account_replicas(key);
            let write = |_, replica: Replica| {
                let written = pair::write_row(replica, pair::sources(&replicas), key, row.clone());
                async move {
                    match written.await {
                        // Accounts have no bounds.
                        Err(NodeError::NoVote) => Ok(()),
                        written => written,
                    }
                }
            };
            Ok(missing_record::write(replicas.clone(), key, write).await?)
        };
        let written = self.by_newest_map(write_all).await;
        written.map(drop).map_err(as_account)
    }
}
