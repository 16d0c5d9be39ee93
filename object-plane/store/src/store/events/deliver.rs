//! The task that sends one webhook's events. Each webhook has its own, so a dead one delays no other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_storage_api::Timestamp;
use tokio::time::{sleep, timeout};

use super::queue::{Queue, age, same_node};
use super::schedule::{Pass, Schedule};
use super::{DeliveryError, Webhook, message, recover};
use crate::store::{Store, StoreError};

/// Events that are sent at once. No more than these are in memory.
const BATCH: usize = 16;
/// How often an idle node looks for entries of other nodes.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// The same for a node that has just delivered some.
const BUSY_POLL: Duration = Duration::from_millis(100);
/// An unconfirmed entry of this age no longer has a request that will confirm it.
const ABANDONED: Duration = Duration::from_secs(60);

pub(super) struct Deliverer {
    pub(super) store: Arc<Store>,
    pub(super) queue: Arc<Queue>,
    pub(super) webhook: Arc<Webhook>,
    pub(super) region: String,
    /// This node's entries from before this time belong to a process that has ended.
    pub(super) started: Timestamp,
}

/// What became of one entry.
enum Fate {
    Removed,
    Unconfirmed,
    Failed(DeliveryError),
}

impl Deliverer {
    pub(super) async fn run(self) {
        let (mut schedule, mut failing) = (Schedule::new(), false);
        loop {
            let poll = match self.turn(&mut schedule, &mut failing).await {
                Ok(poll) => poll,
                Err(error) => {
                    self.warn(&mut failing, &error);
                    sleep(IDLE_POLL).await;
                    continue;
                }
            };
            // Either a new entry or the timeout starts the next turn.
            let _ = timeout(poll, self.queue.confirmed.notified()).await;
        }
    }

    /// Makes one pass if there is work for this node, and returns the longest wait before the next.
    async fn turn(&self, schedule: &mut Schedule, failing: &mut bool) -> Result<Duration, StoreError> {
        if self.queue.backlog(&self.store).await? == 0 {
            if std::mem::take(failing) {
                tracing::info!(webhook = self.queue.name, "event delivery recovered");
            }
            return Ok(IDLE_POLL);
        }
        if !self.queue.lease(&self.store).await? {
            sleep(IDLE_POLL).await;
            return Ok(Duration::ZERO);
        }
        let after = schedule.begin(self.store.clock.wall_micros());
        let Some(pass) = self.pass(after, failing).await? else { return Ok(IDLE_POLL) };
        let poll = if pass.seen > 0 { BUSY_POLL } else { IDLE_POLL };
        let Some(backoff) = schedule.end(pass) else { return Ok(poll) };
        sleep(backoff).await;
        Ok(Duration::ZERO)
    }

    /// Handles the entries after a position. Returns `None` if another node has taken over.
    async fn pass(&self, mut after: String, failing: &mut bool) -> Result<Option<Pass>, StoreError> {
        let mut pass = Pass::default();
        loop {
            let page = self.queue.list(&self.store, &after, BATCH).await?;
            let fates = join_all(page.entries.iter().map(|entry| self.handle(entry.name()))).await;
            let mut unavailable = 0;
            for (entry, fate) in page.entries.iter().zip(fates) {
                after = entry.name().to_owned();
                pass.seen += 1;
                // An entry that cannot be read is retried like one that cannot be sent.
                match fate.unwrap_or_else(|error| Fate::Failed(DeliveryError::Rejected(error.to_string()))) {
                    Fate::Removed => {}
                    Fate::Unconfirmed => {
                        pass.oldest_unconfirmed.get_or_insert_with(|| after.clone());
                    }
                    Fate::Failed(error) => {
                        self.queue.count_outcome("failed");
                        self.warn(failing, &error);
                        unavailable += usize::from(matches!(error, DeliveryError::Unavailable(_)));
                        pass.oldest_failed.get_or_insert_with(|| after.clone());
                        pass.newest_failed = Some(after.clone());
                    }
                }
            }
            if unavailable == BATCH {
                return Ok(Some(Pass { stopped_at: Some(after), ..pass }));
            }
            if !page.truncated {
                return Ok(Some(pass));
            }
            self.queue.backlog(&self.store).await?;
            if !self.queue.lease(&self.store).await? {
                return Ok(None);
            }
        }
    }

    async fn handle(&self, name: &str) -> Result<Fate, StoreError> {
        let (store, queue) = (&self.store, &self.queue);
        let Some((mut entry, stored)) = queue.get(store, name).await? else {
            // This repairs the listing, if a crash has interrupted the entry's removal.
            return queue.remove(store, name, Some(Timestamp::ZERO)).await.map(|()| Fate::Removed);
        };
        let mut unchanged = Some(stored);
        if entry.outcome.is_none() {
            let begun = entry.change.begun;
            let has_crashed = begun < self.started && same_node(begun, self.started);
            if !has_crashed && age(store, begun) < ABANDONED {
                return Ok(Fate::Unconfirmed);
            }
            if let Some(confirmed) = entry.confirmed(recover::outcome(store, &entry.change).await?.as_ref()) {
                // The evidence may be gone by the time of a retry.
                queue.put(store, &confirmed).await?;
                (entry, unchanged) = (confirmed, None);
            }
        }
        if let Some(outcome) = &entry.outcome {
            let json = message::event(&entry, outcome, &self.region).to_string();
            if let Err(error) = self.webhook.sender.send(name, json).await {
                return Ok(Fate::Failed(error));
            }
            queue.count_outcome("delivered");
        }
        queue.remove(store, name, unchanged).await.map(|()| Fate::Removed)
    }

    /// Logs the first failure since the queue was last empty.
    fn warn(&self, failing: &mut bool, error: &dyn std::error::Error) {
        if !std::mem::replace(failing, true) {
            tracing::warn!(webhook = self.queue.name, %error, "event delivery failed; will retry");
        }
    }
}
