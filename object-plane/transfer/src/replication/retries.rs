//! Keys that failed while the target took others. They leave the queue, so that they hold up nothing.

use bytes::Bytes;
use kodiak_storage_api::ObjectRecord;
use kodiak_store::store::transfer::{field, set};
use kodiak_store::store::{ChangeError, NewObject, Precondition, StoreError};

use crate::TransferError;
use crate::job::Job;
use crate::pass::Problem;
use crate::remote::Result;

// Listing fields.
const REASON: &str = "-reason";
/// Microseconds since 1970 at which the key first became due.
const SINCE: &str = "-since";
const REJECTED: &str = "-rejected";

const REPORTED: usize = 100;
/// Beyond this, failures stay in the queue, which is bounded.
const MAX_KEYS: u64 = 1_000_000;

pub(super) fn was_rejected(retry: &ObjectRecord) -> bool {
    field(&retry.listing, REJECTED) == Some("true")
}

pub(super) fn has_reason(retry: &ObjectRecord, error: &TransferError) -> bool {
    field(&retry.listing, REASON) == Some(&Problem::new("", &error.to_string()).reason)
}

impl Job {
    pub(super) async fn retry_later(&self, key: &str, error: TransferError, since: u64) -> Result<()> {
        let keys = self.id.keys();
        let known = keys.get(&self.store, key).await?;
        if known.is_none() {
            if keys.stats(&self.store).await?.rows >= MAX_KEYS {
                return Err(error);
            }
            tracing::warn!(bucket = self.bucket, ?key, %error, "failed to replicate a key; will retry");
        }
        let is_rejected = match &error {
            TransferError::Unavailable(_) => false,
            TransferError::Store(error) => matches!(error, StoreError::Corrupt(_)) || !error.is_in_doubt(),
            TransferError::Rejected(_) | TransferError::CustomerKey => true,
        };
        let earlier = known.and_then(|known| field(&known.listing, SINCE)?.parse().ok());
        let mut retry = NewObject::reserved();
        set(&mut retry.listing, REASON, Problem::new(key, &error.to_string()).reason);
        set(&mut retry.listing, SINCE, earlier.unwrap_or(since).min(since));
        set(&mut retry.listing, REJECTED, is_rejected);
        Ok(keys.put(&self.store, key, retry, Bytes::new(), Precondition::None).await?)
    }

    /// Their number, the first ones by name, and since when the oldest of those waits.
    pub(super) async fn failures(&self) -> std::result::Result<(u64, Vec<Problem>, Option<u64>), StoreError> {
        let count = self.id.keys().stats(&self.store).await?.rows;
        let rows =
            if count > 0 { self.id.keys().rows(&self.store, None, REPORTED).await? } else { Vec::new() };
        let since = rows.iter().filter_map(|row| row.extra(SINCE)?.parse().ok()).min();
        Ok((
            count,
            rows.iter().map(|row| Problem::new(&row.name, row.extra(REASON).unwrap_or(""))).collect(),
            since,
        ))
    }
}
