//! Remembers a refused import of a whole remote. If no bucket has started, nothing else shows that it is missing.

use std::sync::Arc;

use bytes::Bytes;

use crate::store::transfer::runner::REPORTED;
use crate::store::transfer::table::{PAGE, Table};
use crate::store::{NewObject, Precondition, Store, StoreError};

impl Store {
    pub(crate) async fn record_refused_import(
        self: &Arc<Self>,
        account: &str,
        remote: &str,
    ) -> Result<(), StoreError> {
        let table =
            Table::find_refusals(self).await?.unwrap_or_else(|| Table::refusals(self.registry_policy()));
        table.create(self).await?;
        let name = format!("{account}/{remote}");
        table.put(self, &name, NewObject::reserved(), Bytes::new(), Precondition::None).await
    }

    /// The account and the remote of each refusal that is recent, or whose remote has a reported transfer.
    pub(crate) async fn refused_imports(self: &Arc<Self>) -> Result<Vec<(String, String)>, StoreError> {
        let Some(table) = Table::find_refusals(self).await? else { return Ok(Vec::new()) };
        let mut refused = Vec::new();
        for row in table.rows(self, None, PAGE).await? {
            let Some((account, remote)) = row.name.split_once('/') else { continue };
            let reports = self.transfer_reports(Some(account), None).await?;
            let is_recent = self.now() < row.timestamp.seconds() + REPORTED;
            if is_recent || reports.iter().any(|report| report.bucket_at(remote).is_some()) {
                refused.push((account.to_owned(), remote.to_owned()));
            }
        }
        Ok(refused)
    }
}
