//! Admits a request, and remembers which limits its bodies count against.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::limit::Limit;
use super::{RateLimits, Subject};
use crate::observe::record::{self, Phase};

/// A request that would wait longer is refused. This also bounds the number of waiting requests.
const MAX_WAIT: Duration = Duration::from_secs(2);

tokio::task_local! {
    pub(super) static TICKET: Arc<Ticket>;
}

/// The request was refused before it changed anything, and the client should retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlowDown {
    Overloaded,
    RateLimited,
}

/// Whether the current request can be limited.
pub(crate) fn is_active() -> bool {
    TICKET.try_with(|_| ()).is_ok()
}

/// Notes the long-term key that the request names. It costs the key nothing until the request is admitted.
pub(crate) fn note_access_key(access_key: &str) {
    let _ = TICKET.try_with(|ticket| {
        *ticket.of_key.lock() = ticket.table.find(&Subject::AccessKey(access_key.to_owned()));
    });
}

/// Names a verified caller to the scheduler, and then does [`charge`]. An anonymous caller has an empty account.
pub(crate) async fn admit(account: &str, caller: &str, bucket: &str) -> Result<(), SlowDown> {
    record::admitted();
    crate::fairness::identify(account, caller, bucket).map_err(|_| SlowDown::Overloaded)?;
    if account.is_empty() {
        return Ok(());
    }
    charge(account).await
}

/// Counts the request against the account and the noted key, and waits for its turn. Later calls repeat the result.
///
/// An anonymous request must be authorized first, or any client could use up the account's limit.
pub(crate) async fn charge(account: &str) -> Result<(), SlowDown> {
    let wait = TICKET.try_with(|ticket| ticket.charge_request(account)).unwrap_or(Ok(Duration::ZERO))?;
    if !wait.is_zero() {
        record::wait(Some(Phase::RateLimit));
        // Boxed, to keep the timer out of every request's future.
        Box::pin(sleep(wait)).await;
        record::wait(None);
        TICKET.with(|ticket| *ticket.delay.lock() += wait);
    }
    Ok(())
}

pub(super) struct Ticket {
    table: Arc<RateLimits>,
    of_key: Mutex<Option<Arc<Limit>>>,
    admission: OnceLock<Result<Vec<Arc<Limit>>, SlowDown>>,
    /// Bytes that were read before the admission. A form's signature arrives together with part of its file.
    early_bytes: AtomicUsize,
    /// How long the limits have held the request back.
    pub(super) delay: Mutex<Duration>,
}

impl Ticket {
    pub(super) fn new(table: Arc<RateLimits>) -> Arc<Ticket> {
        Arc::new(Ticket {
            table,
            of_key: Mutex::default(),
            admission: OnceLock::new(),
            early_bytes: AtomicUsize::new(0),
            delay: Mutex::default(),
        })
    }

    /// Empty unless the request was admitted.
    pub(super) fn limits(&self) -> &[Arc<Limit>] {
        match self.admission.get() {
            Some(Ok(limits)) => limits.as_slice(),
            Some(Err(_)) | None => &[],
        }
    }

    /// Whether a limit has refused the request.
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.admission.get(), Some(Err(_)))
    }

    fn charge_request(&self, account: &str) -> Result<Duration, SlowDown> {
        let mut wait = Duration::ZERO;
        let admission = self.admission.get_or_init(|| {
            let of_account = self.table.find(&Subject::Account(account.to_owned()));
            let of_key = self.of_key.lock().take();
            let limits: Vec<Arc<Limit>> = of_key.into_iter().chain(of_account).collect();

            // Both are checked first, so that a key's refused requests cost its account nothing.
            let now = Instant::now();
            if let Some(exceeded) = limits.iter().find(|limit| limit.backlog(now) > MAX_WAIT) {
                exceeded.count_refusal();
                return Err(SlowDown::RateLimited);
            }

            let early_bytes = self.early_bytes.load(Ordering::Relaxed);
            for limit in &limits {
                wait = wait.max(limit.charge_request(now));
                if early_bytes > 0 {
                    wait = wait.max(limit.charge_bytes(early_bytes, now));
                }
            }
            Ok(limits)
        });
        if admission.is_ok() { Ok(wait.min(MAX_WAIT)) } else { Err(SlowDown::RateLimited) }
    }

    /// Charges up to `available` bytes. Returns how many, and how long they must wait.
    pub(super) fn charge_piece(&self, available: usize) -> (usize, Duration) {
        if self.admission.get().is_none() {
            self.early_bytes.fetch_add(available, Ordering::Relaxed);
        }
        let limits = self.limits();
        let bytes = limits.iter().filter_map(|limit| limit.piece_bytes()).fold(available, usize::min);
        let wait = limits.iter().map(|limit| limit.charge_bytes(bytes, Instant::now())).max();
        (bytes, wait.unwrap_or_default())
    }
}
