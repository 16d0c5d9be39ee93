//! The destinations that the operator has configured.

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_storage_api::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::deliver::Deliverer;
use super::entry::position;
use super::{Events, message};
use crate::store::Store;

/// The number of undelivered events at which changes are refused, unless the webhook sets another.
pub const DEFAULT_BACKLOG: u64 = 100_000;

/// Why a webhook did not take an event. The text is logged, so it must not contain the URL or a token.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    /// The receiver works, but rejects this event.
    #[error("{0}")]
    Rejected(String),
    /// Any other failure.
    #[error("{0}")]
    Unavailable(String),
}

/// The transport to one webhook.
#[async_trait]
pub trait EventSender: Send + Sync {
    /// Sends one JSON message, within a bounded time. Every attempt to send an event has the same `id`.
    async fn send(&self, id: &str, json: String) -> Result<(), DeliveryError>;
}

/// A destination that buckets can name in an ARN.
pub struct Webhook {
    name: String,
    pub(super) sender: Box<dyn EventSender>,
    accounts: Vec<String>,
    pub(super) max_backlog: u64,
}

impl Webhook {
    /// A webhook that the buckets of all accounts may use.
    pub fn new(name: &str, sender: Box<dyn EventSender>) -> Webhook {
        Webhook { name: name.to_owned(), sender, accounts: Vec::new(), max_backlog: DEFAULT_BACKLOG }
    }

    /// Restricts it to these storage accounts, such as `AUTH_test`. An empty list allows all.
    #[must_use]
    pub fn for_accounts(self, accounts: Vec<String>) -> Webhook {
        Webhook { accounts, ..self }
    }

    /// Replaces [`DEFAULT_BACKLOG`].
    #[must_use]
    pub fn with_max_backlog(self, max_backlog: u64) -> Webhook {
        Webhook { max_backlog, ..self }
    }

    #[doc(hidden)]
    pub fn admits(&self, account: &str) -> bool {
        self.accounts.is_empty() || self.accounts.iter().any(|allowed| allowed == account)
    }

    /// Sends `s3:TestEvent` directly, without the queue.
    #[doc(hidden)]
    pub async fn test(&self, bucket: &str, request_id: &str, time: Timestamp) -> Result<(), DeliveryError> {
        self.sender.send(&position(time), message::test_event(bucket, request_id, time).to_string()).await
    }
}

pub(super) struct Webhooks {
    /// Each with its delivery task.
    running: Mutex<Vec<(Arc<Webhook>, AbortHandle)>>,
    region: String,
    /// The start of the process. Requests that are in flight during a replacement have not crashed.
    started: Timestamp,
    stop: watch::Receiver<bool>,
}

impl Store {
    /// Makes webhooks available to buckets, and delivers their events until `stop` changes. Call it once, before
    /// serving requests. `region` appears in the messages.
    pub fn run_notifications(
        self: &Arc<Self>,
        webhooks: Vec<Webhook>,
        region: &str,
        stop: &watch::Receiver<bool>,
    ) {
        self.events.webhooks.get_or_init(|| Webhooks {
            running: Mutex::default(),
            region: region.to_owned(),
            started: self.clock.now(),
            stop: stop.clone(),
        });
        self.replace_webhooks(webhooks);
    }

    /// Replaces the webhooks of [`Store::run_notifications`]. Queued events stay, and one in flight may be sent again.
    pub fn replace_webhooks(self: &Arc<Self>, webhooks: Vec<Webhook>) {
        let Some(Webhooks { running, region, started, stop }) = self.events.webhooks.get() else { return };
        let mut running = running.lock();
        running.drain(..).for_each(|(_, task)| task.abort());
        for webhook in webhooks.into_iter().map(Arc::new) {
            let deliverer = Deliverer {
                store: self.clone(),
                queue: self.events.queue(&webhook.name),
                webhook: webhook.clone(),
                region: region.to_owned(),
                started: *started,
            };
            let mut stop = stop.clone();
            let task = tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = stop.changed() => {}
                    () = deliverer.run() => {}
                }
            });
            running.push((webhook, task.abort_handle()));
        }
    }
}

impl Events {
    pub(super) fn webhook(&self, name: &str) -> Option<Arc<Webhook>> {
        let running = self.webhooks.get()?.running.lock();
        running.iter().map(|(webhook, _)| webhook).find(|webhook| webhook.name == name).cloned()
    }
}
