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

    /// The account and the remote of each refusal, for as long as a finished import is reported.
    pub(crate) async fn refused_imports(&self) -> Result<Vec<(String, String)>, StoreError> {
        let Some(table) = Table::find_refusals(self).await? else { return Ok(Vec::new()) };
        let rows = table.rows(self, None, PAGE).await?;
        let recent = rows.iter().filter(|row| self.now() < row.timestamp.seconds() + REPORTED);
        let names = recent.filter_map(|row| row.name.split_once('/'));
        Ok(names.map(|(account, remote)| (account.to_owned(), remote.to_owned())).collect())
    }
}
