//! Remembers that this process has refused a request from overload, for `kodiak status`.

use std::time::Instant;

use parking_lot::Mutex;

static LAST_REFUSAL: Mutex<Option<Instant>> = Mutex::new(None);

pub(crate) fn note_refusal() {
    *LAST_REFUSAL.lock() = Some(Instant::now());
}

/// When an S3 or Swift request was last refused from overload. The operator's rate limits do not count.
pub fn last_refusal() -> Option<Instant> {
    *LAST_REFUSAL.lock()
}
