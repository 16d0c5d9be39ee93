//! The turns of the buckets in one pass of a lifecycle job.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::{Id, JoinSet};

use crate::store::StoreError;

/// The turns in progress. Each tells whether its bucket's scan continues. They are cancelled when this is dropped.
pub(super) struct Turns {
    limit: usize,
    running: JoinSet<Result<bool, StoreError>>,
    buckets: HashMap<Id, String>,
    is_unfinished: bool,
    failure: Option<StoreError>,
}

impl Turns {
    pub(super) fn new(limit: usize) -> Turns {
        Turns { limit, running: JoinSet::new(), buckets: HashMap::new(), is_unfinished: false, failure: None }
    }

    pub(super) fn has(&self, bucket: &str) -> bool {
        self.buckets.values().any(|own| own == bucket)
    }

    /// Starts a turn as soon as there is a free place.
    pub(super) async fn start(
        &mut self,
        bucket: String,
        turn: impl Future<Output = Result<bool, StoreError>> + Send + 'static,
    ) {
        while self.running.len() >= self.limit {
            self.end_one().await;
        }
        self.buckets.insert(self.running.spawn(turn).id(), bucket);
    }

    /// Waits until a scan needs another turn, for at most `interval` between two ends. Returns whether the pass continues.
    pub(super) async fn wait(&mut self, interval: Duration) -> bool {
        while !std::mem::take(&mut self.is_unfinished) {
            if self.running.is_empty() {
                return false;
            }
            if tokio::time::timeout(interval, self.end_one()).await.is_err() {
                break;
            }
        }
        true
    }

    pub(super) fn fail(&mut self, error: StoreError) {
        self.failure = Some(error);
    }

    pub(super) fn result(self) -> Result<(), StoreError> {
        self.failure.map_or(Ok(()), Err)
    }

    async fn end_one(&mut self) {
        let Some(ended) = self.running.join_next_with_id().await else { return };
        let (id, result) =
            ended.unwrap_or_else(|error| (error.id(), Err(StoreError::Unavailable(error.to_string()))));
        let bucket = self.buckets.remove(&id);
        match result {
            Ok(continues) => self.is_unfinished |= continues,
            // New rules or another node have changed the entry.
            Err(StoreError::PreconditionFailed | StoreError::NoObject) => {}
            Err(error) => {
                tracing::debug!(bucket, %error, "failed to scan a bucket for lifecycle rules");
                self.fail(error);
            }
        }
    }
}
