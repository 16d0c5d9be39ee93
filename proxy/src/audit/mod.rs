//! The audit trail.
//!
//! Requests describe themselves through [`kodiak_listener::audit`]. An entry passes the rate limits in `limit`, and is
//! appended to the node's `spool` before the response is sent. A few seconds later it moves to the `archive` in the
//! object store, where a `query` finds it.

pub(crate) mod archive;
mod limit;
mod names;
pub(crate) mod query;
mod spool;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kodiak_auth::Principal;
use kodiak_listener::audit::{self, CLIENT_CLOSED, Entry, Pending, Sink};
use parking_lot::Mutex;
use time::OffsetDateTime;
use time::macros::format_description;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::store::{Store, StoreError};
use archive::Id;
use limit::{Class, Limits};
pub use names::remember_names;
use spool::Spool;

/// The query parameter that searches the trail, on the S3 path `/`. Its value holds the search terms.
pub const ROUTE: &str = "kodiak-audit";
/// How long entries are collected before they are stored, and the pause after a failure.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// The longest that a response waits for the spool, or a search for a flush.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Entries that wait for the spool's disk.
const QUEUE: usize = 4096;
const MAX_RESOURCE: usize = 1400;
const MAX_FIELD: usize = 256;
const MAX_DETAIL: usize = 512;

/// An encoded entry. Dropping it releases its request.
struct Queued {
    line: Vec<u8>,
    tenant: String,
    class: Class,
    _saved: oneshot::Sender<()>,
}

/// One node's part of the audit trail.
pub struct Trail {
    store: Arc<Store>,
    node: String,
    retention: Duration,
    limits: Mutex<Limits>,
    queue: mpsc::Sender<Queued>,
    /// Locked only on blocking threads.
    spool: Arc<Mutex<Spool>>,
    shipping: tokio::sync::Mutex<()>,
    has_work: Notify,
}

impl Trail {
    /// Starts recording this process's requests in the spool `folder`. [`Trail::run`] moves them to the store.
    pub fn start(store: Arc<Store>, node: String, folder: PathBuf, retention: Duration) -> Arc<Trail> {
        let (queue, queued) = mpsc::channel(QUEUE);
        let trail = Arc::new(Trail {
            store,
            node,
            retention,
            limits: Mutex::default(),
            queue,
            spool: Arc::new(Mutex::new(Spool::open(folder))),
            shipping: Default::default(),
            has_work: Notify::new(),
        });
        tokio::spawn(trail.clone().write(queued));
        audit::install(trail.clone());
        trail
    }

    /// Stores spooled entries, including those of an earlier process. It never returns.
    pub fn run(self: Arc<Self>) -> Pending {
        Box::pin(async move {
            let mut was_failing = false;
            loop {
                self.summarize(limit::SUMMARY_INTERVAL).await;
                let shipped = self.ship().await;
                if let (Err(error), false) = (&shipped, was_failing) {
                    tracing::warn!(%error, "failed to store audit entries; they stay in this node's spool");
                }
                was_failing = shipped.is_err();
                if !was_failing && !self.limits.lock().has_suppressed() {
                    self.has_work.notified().await;
                }
                sleep(BATCH_DELAY).await;
            }
        })
    }

    /// The last attempt to store entries before the process ends.
    pub async fn stop(self: Arc<Self>) {
        self.summarize(Duration::ZERO).await;
        self.flush().await;
    }

    async fn summarize(&self, interval: Duration) {
        let summary = self.limits.lock().summary(interval);
        if let Some(summary) = summary {
            self.submit(summary).await;
        }
    }

    async fn write(self: Arc<Self>, mut queued: mpsc::Receiver<Queued>) {
        let mut batch = Vec::new();
        while queued.recv_many(&mut batch, QUEUE).await > 0 {
            let (batch, trail) = (std::mem::take(&mut batch), self.clone());
            let append = move |spool: &mut Spool| {
                // Changes wait for one sync together. Other requests are released before it.
                let mut changes = Vec::new();
                for entry in batch {
                    let is_change = entry.class == Class::Change;
                    if spool.append(&entry.line, &entry.tenant, is_change) {
                        count("recorded");
                        changes.extend(is_change.then_some(entry));
                    } else {
                        trail.count_drop();
                    }
                }
                if !changes.is_empty() {
                    spool.sync();
                }
            };
            self.with_spool(append).await;
            self.has_work.notify_one();
        }
    }

    fn count_drop(&self) {
        count("dropped");
        self.limits.lock().suppress("spool_full");
    }

    /// Returns `None` if the runtime is shutting down.
    async fn with_spool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> T + Send + 'static,
    ) -> Option<T> {
        let spool = self.spool.clone();
        tokio::task::spawn_blocking(move || work(&mut spool.lock())).await.ok()
    }

    /// Safe to cancel or repeat, because a segment always becomes the same objects.
    async fn ship(&self) -> Result<(), StoreError> {
        let _shipping = self.shipping.lock().await;
        for _ in 0..self.with_spool(Spool::seal).await.unwrap_or(0) {
            let Some((name, lines)) = self.with_spool(Spool::oldest).await.flatten() else { continue };
            if let Err(error) = archive::store(&self.store, &lines, self.retention).await {
                self.with_spool(Spool::sync).await;
                return Err(error);
            }
            self.with_spool(move |spool| spool.remove(&name)).await;
        }
        Ok(())
    }

    fn complete(&self, entry: &mut Entry) {
        let micros = self.store.clock().wall_micros();
        let format =
            format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
        let time = OffsetDateTime::UNIX_EPOCH + Duration::from_micros(micros);
        entry.id = Id::new(micros, rand::random()).to_string();
        entry.time = time.format(format).unwrap_or_default();
        entry.node.clone_from(&self.node);
        let code = entry.details.get("error").map(String::as_str);
        entry.result = match entry.status {
            0..=399 => "success",
            401 | 403 => "denied",
            400 if matches!(code, Some("InvalidIdentityToken" | "ExpiredTokenException")) => "denied",
            CLIENT_CLOSED | 500 | 502..=504 => "unknown",
            _ => "failure",
        }
        .into();
        if entry.owner == entry.account {
            entry.owner.clear();
        }
    }
}

impl Sink for Trail {
    fn submit(&self, mut entry: Entry) -> Pending {
        let (class, (_saved, saved)) = (Class::of(&entry), oneshot::channel());
        if self.limits.lock().admit(class, &entry) {
            self.complete(&mut entry);
            shorten(&mut entry, class);
            let (line, tenant) = (archive::encode(&entry), limit::tenant(&entry).to_owned());
            if self.queue.try_send(Queued { line, tenant, class, _saved }).is_err() {
                self.count_drop();
            }
        } else {
            count("suppressed");
            self.has_work.notify_one();
        }
        Box::pin(async { drop(timeout(MAX_WAIT, saved).await) })
    }

    fn flush(self: Arc<Self>) -> Pending {
        // `run` reports failures and retries.
        Box::pin(async move { drop(timeout(MAX_WAIT, self.ship()).await) })
    }
}

fn count(outcome: &'static str) {
    metrics::counter!("kodiak_audit_entries_total", "outcome" => outcome).increment(1);
}

/// Bounds the size of an entry, and replaces the characters that could control a terminal.
fn shorten(entry: &mut Entry, class: Class) {
    let cut = |text: &mut String, max: usize| {
        let max = if class == Class::Anonymous { MAX_FIELD / 2 } else { max };
        let rest = if text.len() > max { "…" } else { "" };
        *text = text[..text.floor_char_boundary(max)].replace(char::is_control, "?") + rest;
    };
    let Entry { action, resource, user, user_name, project, owner, details, .. } = entry;
    cut(resource, MAX_RESOURCE);
    [action, user_name, project, owner].into_iter().for_each(|text| cut(text, MAX_FIELD));
    details.retain(|_, value| !value.is_empty());
    details.values_mut().chain([user]).for_each(|text| cut(text, MAX_DETAIL));
}

/// Names the caller of a request that has an entry. A Keystone user gets the same ID as in the other services.
pub(crate) fn set_caller(principal: &Principal, name: &str) {
    audit::amend(|entry| {
        (entry.account, entry.user) = (principal.account.clone(), name.into());
        if principal.reseller_admin {
            entry.details.insert(audit::AS_ADMIN.into(), "true".into());
        }
        if let Some(member) = principal.member.as_ref().filter(|_| name == principal.user) {
            entry.user = name.split_once(':').map_or(name, |(_, id)| id).into();
            if let Some(names) = member.names.clone().or_else(|| names::find(name)) {
                (entry.project, entry.user_name) = names;
            }
        }
    });
}
