//! Remembers a refused import of a whole remote. If no bucket has started, nothing else shows that it is missing.

use bytes::Bytes;
use kodiak_store::store::{NewObject, Precondition, StoreError};

use crate::Transfers;
use crate::runner::REPORTED;
use crate::table::{PAGE, Table};

impl Transfers {
    pub async fn record_refused_import(&self, account: &str, remote: &str) -> Result<(), StoreError> {
        let table = Table::find_refusals(&self.store)
            .await?
            .unwrap_or_else(|| Table::refusals(self.store.registry_policy()));
        table.create(&self.store).await?;
        let name = format!("{account}/{remote}");
        table.put(&self.store, &name, NewObject::reserved(), Bytes::new(), Precondition::None).await
    }

    /// The account and the remote of each refusal that is recent, or whose remote has a reported transfer.
    pub async fn refused_imports(&self) -> Result<Vec<(String, String)>, StoreError> {
        let Some(table) = Table::find_refusals(&self.store).await? else { return Ok(Vec::new()) };
        let mut refused = Vec::new();
        for row in table.rows(&self.store, None, PAGE).await? {
            let Some((account, remote)) = row.name.split_once('/') else { continue };
            let reports = self.transfer_reports(Some(account), None).await?;
            let is_recent = self.store.now() < row.timestamp.seconds() + REPORTED;
            if is_recent || reports.iter().any(|report| report.bucket_at(remote).is_some()) {
                refused.push((account.to_owned(), remote.to_owned()));
            }
        }
        Ok(refused)
    }
}
