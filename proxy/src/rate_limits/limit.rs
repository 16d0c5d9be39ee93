//! The usage of one limit, by the generic cell rate algorithm (GCRA).

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Rule;

/// An idle caller may use the allowance of this long at once.
const BURST: Duration = Duration::from_secs(1);
/// Bodies take turns in pieces, so that a small request does not wait long behind large ones.
const PIECES_PER_SECOND: u64 = 128;
const MIN_PIECE_BYTES: u64 = 128;
const MAX_PIECE_BYTES: u64 = 1 << 20;

struct Rate {
    per_second: NonZeroU64,
    /// When everything that was charged would have passed at exactly this rate.
    paid_at: Instant,
}

impl Rate {
    fn paid_at_with(&self, units: u64, now: Instant) -> Instant {
        let nanos = units.saturating_mul(1_000_000_000).div_ceil(self.per_second.get());
        self.paid_at.max(now) + Duration::from_nanos(nanos)
    }

    fn delay(&self, units: u64, now: Instant) -> Duration {
        self.paid_at_with(units, now).saturating_duration_since(now + BURST)
    }

    fn charge(&mut self, units: u64, now: Instant) -> Duration {
        self.paid_at = self.paid_at_with(units, now);
        self.delay(0, now)
    }
}

/// An unchanged rate keeps its usage.
fn set_rate(rate: &mut Option<Rate>, per_second: Option<NonZeroU64>) {
    if rate.as_ref().map(|rate| rate.per_second) != per_second {
        *rate = per_second.map(|per_second| Rate { per_second, paid_at: Instant::now() });
    }
}

#[derive(Default)]
struct State {
    name: String,
    requests: Option<Rate>,
    bytes: Option<Rate>,
}

#[derive(Default)]
pub(super) struct Limit {
    state: Mutex<State>,
}

impl Limit {
    pub(super) fn configure(&self, rule: Rule) {
        let mut state = self.state.lock();
        state.name = rule.name;
        set_rate(&mut state.requests, rule.requests_per_second);
        set_rate(&mut state.bytes, rule.bytes_per_second);
    }

    /// How long one more request would wait for its turn or for its first byte.
    pub(super) fn backlog(&self, now: Instant) -> Duration {
        let state = self.state.lock();
        let requests = state.requests.as_ref().map(|rate| rate.delay(1, now));
        let bytes = state.bytes.as_ref().map(|rate| rate.delay(0, now));
        requests.max(bytes).unwrap_or_default()
    }

    /// Returns how long the request must wait.
    pub(super) fn charge_request(&self, now: Instant) -> Duration {
        self.state.lock().requests.as_mut().map_or(Duration::ZERO, |rate| rate.charge(1, now))
    }

    /// Returns how long the bytes must wait.
    pub(super) fn charge_bytes(&self, bytes: usize, now: Instant) -> Duration {
        self.state.lock().bytes.as_mut().map_or(Duration::ZERO, |rate| rate.charge(bytes as u64, now))
    }

    /// The most bytes that a body moves in one turn. `None` if bytes are not limited.
    pub(super) fn piece_bytes(&self) -> Option<usize> {
        let per_second = self.state.lock().bytes.as_ref()?.per_second.get();
        Some((per_second / PIECES_PER_SECOND).clamp(MIN_PIECE_BYTES, MAX_PIECE_BYTES) as usize)
    }

    pub(super) fn count_refusal(&self) {
        let name = self.state.lock().name.clone();
        metrics::counter!("kodiak_requests_rate_limited_total", "limit" => name).increment(1);
    }
}
