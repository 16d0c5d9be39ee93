//! Rechecks a key after a write to a plain S3 target has failed or been interrupted.
//!
//! Such a request can still take effect after later ones, and then leaves an old version current. Each write therefore
//! has a durable record until the target responds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kodiak_store::store::transfer::entry_name;
use kodiak_store::store::{NewObject, Precondition};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::queue::Cursor;
use super::run::joined;
use super::sender::{Sender, Task};
use crate::TransferError;
use crate::remote::Result;
use crate::table::PAGE;

const KEY: &str = "x-object-sysmeta-key";
const POLL: Duration = Duration::from_secs(3);
/// Seconds before each check. The last follows the 15 minutes for which a signature is valid.
const WAITS: [u64; 4] = [10, 50, 180, 720];
/// A target that fails this many writes is rejecting them, not delaying them.
const MAX_RECORDS: u64 = 10_000;

impl Sender {
    pub(super) async fn write_plain(&self, key: &str, write: impl Future<Output = Result<()>>) -> Result<()> {
        let (store, writes) = (&self.job.store, self.job.id.writes());
        let name = entry_name(store.clock().now());
        let record = NewObject { headers: vec![(KEY.into(), key.into())], ..NewObject::reserved() };
        Box::pin(writes.put(store, &name, record, Bytes::new(), Precondition::None)).await?;
        let result = write.await;
        if matches!(result, Ok(()) | Err(TransferError::Rejected(_)))
            || writes.stats(store).await?.rows > MAX_RECORDS
        {
            // A record that stays costs only its checks.
            let _ = Box::pin(writes.remove(store, &name, Precondition::None)).await;
        }
        result
    }

    pub(super) async fn recheck_keys(self: &Arc<Self>) -> Result<()> {
        if self.replication.rules.is_kodiak {
            return Ok(());
        }
        let mut cursor = Cursor::new(self.job.id.writes(), &self.job.read().await?.0);
        let (mut taken, mut tasks) = (BTreeSet::new(), JoinSet::new());
        loop {
            for name in cursor.first(&self.job.store, PAGE).await.unwrap_or_default() {
                if taken.insert(name.clone()) {
                    let this = self.clone();
                    // After an error the record stays, and its checks start again.
                    tasks.spawn(async move { this.recheck(&name).await.or(Ok(())).map(|()| name) }.boxed());
                }
            }
            sleep(POLL).await;
            while let Some(checked) = tasks.try_join_next() {
                taken.remove(&joined(checked)?);
            }
        }
    }

    async fn recheck(&self, name: &str) -> Result<()> {
        let (store, writes) = (&self.job.store, self.job.id.writes());
        for seconds in WAITS {
            sleep(Duration::from_secs(seconds)).await;
            let record = writes.get(store, name).await?;
            let Some(key) = record.as_ref().and_then(|record| record.header(KEY)) else {
                return Ok(Box::pin(store.list_object(&writes.path(name), writes.policy)).await?);
            };
            Box::pin(self.send_key(key, Task::All, store.clock().wall_micros())).await?;
        }
        Ok(writes.remove(store, name, Precondition::None).await?)
    }
}
