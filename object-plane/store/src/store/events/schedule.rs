//! Chooses where each pass over a queue starts.
//!
//! Delivered entries leave tombstones, which a listing has to step over. So most passes start near the end of the
//! queue. A retry pass goes back to the oldest entry that was left, and a rare full pass finds entries that were
//! stored late or by a node with a slow clock.

use std::time::Duration;

use kodiak_storage_api::Timestamp;
use tokio::time::Instant;

use super::entry::position;

/// How far an ordinary pass reaches back before the start of the previous one.
const TAIL: Duration = Duration::from_secs(2);
/// The same for a retry pass.
const RETRY_REACH: Duration = Duration::from_secs(120);
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const FULL_EVERY: Duration = Duration::from_secs(3600);
/// The interval of full passes while the queue's count shows entries that other passes do not find.
const SEARCH_EVERY: Duration = Duration::from_secs(60);

/// What a pass has found. Positions are names of entries, and the empty one is the start of the queue.
#[derive(Default)]
pub(super) struct Pass {
    pub(super) seen: usize,
    pub(super) oldest_unconfirmed: Option<String>,
    pub(super) oldest_failed: Option<String>,
    pub(super) newest_failed: Option<String>,
    /// Where the pass gave up because the webhook seems to be down.
    pub(super) stopped_at: Option<String>,
}

pub(super) struct Schedule {
    /// Where the next ordinary pass starts.
    tail: String,
    /// Where the next retry pass starts.
    retry_from: String,
    /// Where a pass has given up. The next continues there, so that failing entries cannot block later ones.
    resume: Option<String>,
    newest_failed: Option<String>,
    next_retry: Instant,
    last_full: Instant,
    backoff: Duration,
    has_failures: bool,
    is_retry: bool,
    /// The wall clock at the start of the current pass, in microseconds.
    begun: u64,
}

fn before(micros: u64, reach: Duration) -> String {
    position(Timestamp::from_micros(micros.saturating_sub(reach.as_secs() * 1_000_000), 0))
}

impl Schedule {
    /// The first pass covers the whole queue.
    pub(super) fn new() -> Schedule {
        Schedule {
            tail: String::new(),
            retry_from: String::new(),
            resume: None,
            newest_failed: None,
            next_retry: Instant::now(),
            last_full: Instant::now(),
            backoff: MIN_BACKOFF,
            has_failures: false,
            is_retry: false,
            begun: 0,
        }
    }

    /// Returns the position after which the next pass starts.
    pub(super) fn begin(&mut self, wall_micros: u64) -> String {
        self.begun = wall_micros;
        if let Some(resume) = &self.resume {
            self.is_retry = false;
            return resume.clone();
        }
        if self.last_full.elapsed() >= FULL_EVERY {
            self.search();
        }
        self.is_retry = Instant::now() >= self.next_retry;
        if self.is_retry { self.retry_from.clone() } else { self.tail.clone() }
    }

    /// Records a pass, and returns how long to pause if the webhook is down.
    pub(super) fn end(&mut self, pass: Pass) -> Option<Duration> {
        let now = Instant::now();
        let is_clean = pass.oldest_failed.is_none();
        if self.is_retry {
            if pass.stopped_at.is_none() {
                self.retry_from = before(self.begun, RETRY_REACH);
            }
            (self.has_failures, self.newest_failed) = (false, None);
            self.next_retry = now + MAX_BACKOFF;
        }
        for left in [&pass.oldest_failed, &pass.oldest_unconfirmed].into_iter().flatten() {
            self.retry_from = self.retry_from.as_str().min(just_before(left)).to_owned();
        }
        self.tail = before(self.begun, TAIL);
        if let Some(unconfirmed) = &pass.oldest_unconfirmed {
            self.tail = self.tail.as_str().min(just_before(unconfirmed)).to_owned();
        }
        // An ordinary pass leaves failed entries to the next retry pass.
        self.newest_failed = self.newest_failed.take().max(pass.newest_failed);
        if let Some(failed) = self.newest_failed.as_ref().filter(|failed| **failed > self.tail) {
            self.tail = failed.clone();
        }
        if pass.stopped_at.is_some() {
            (self.resume, self.next_retry, self.has_failures) = (pass.stopped_at, now, true);
            return Some(self.take_backoff());
        }
        self.resume = None;
        if !is_clean && !std::mem::replace(&mut self.has_failures, true) {
            let retry = now + self.take_backoff();
            self.next_retry = self.next_retry.min(retry);
        } else if self.is_retry && is_clean {
            self.backoff = MIN_BACKOFF;
            if pass.seen == 0 && self.last_full.elapsed() >= SEARCH_EVERY {
                self.search();
            }
        }
        None
    }

    fn search(&mut self) {
        (self.retry_from, self.next_retry, self.last_full) = (String::new(), Instant::now(), Instant::now());
    }

    fn take_backoff(&mut self) -> Duration {
        let backoff = self.backoff;
        self.backoff = (backoff * 2).min(MAX_BACKOFF);
        backoff
    }
}

/// A listing starts after its marker, so this drops the rule index from an entry's name.
fn just_before(name: &str) -> &str {
    name.split_once('-').map_or(name, |(time, _)| time)
}
