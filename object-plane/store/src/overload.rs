//! Remembers that this process has refused a request from overload, for `kodiak status`.

use std::time::Instant;

use parking_lot::Mutex;

static LAST_REFUSAL: Mutex<Option<Instant>> = Mutex::new(None);
static LAST_FULL_BACKLOG: Mutex<Option<(Instant, String)>> = Mutex::new(None);

pub fn note_refusal() {
    *LAST_REFUSAL.lock() = Some(Instant::now());
}

/// When an S3 or Swift request was last refused from overload. The operator's rate limits do not count.
pub fn last_refusal() -> Option<Instant> {
    *LAST_REFUSAL.lock()
}

pub(crate) fn note_full_backlog(webhook: &str) {
    *LAST_FULL_BACKLOG.lock() = Some((Instant::now(), webhook.to_owned()));
}

/// When a webhook's full backlog last refused a change, and that webhook's name.
pub fn last_full_backlog() -> Option<(Instant, String)> {
    LAST_FULL_BACKLOG.lock().clone()
}
