//! Rate limits for entries that record no change, so that a flood of them cannot fill the store.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use kodiak_listener::audit::{CLIENT_CLOSED, Entry, LOGIN, UNVERIFIED};
use tokio::time::Instant;

pub(super) const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The following limits apply to each node in this time.
const WINDOW: Duration = Duration::from_secs(3600);
const ANONYMOUS: u32 = 600;
const ANONYMOUS_PER_ADDRESS: u32 = 100;
const PER_USER: u32 = 1000;
/// Further users share one counter.
const MAX_COUNTERS: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// A request that has, or may have, taken effect. It is never limited.
    Change,
    Login,
    /// A refused request of an authenticated user.
    Refusal,
    /// A failure that needs no credentials.
    Anonymous,
}

impl Class {
    pub(super) fn of(entry: &Entry) -> Class {
        let is_login = entry.action == LOGIN;
        match entry.status {
            ..400 if is_login => Class::Login,
            ..400 => Class::Change,
            _ if is_login || entry.user.is_empty() || entry.details.contains_key(UNVERIFIED) => {
                Class::Anonymous
            }
            CLIENT_CLOSED | 500 | 502..=504 => Class::Change,
            _ => Class::Refusal,
        }
    }
}

#[derive(Default)]
pub(super) struct Limits {
    window: Option<Instant>,
    anonymous: u32,
    counters: HashMap<(Class, String), u32>,
    suppressed: BTreeMap<&'static str, u64>,
    summarized: Option<Instant>,
}

impl Limits {
    pub(super) fn admit(&mut self, class: Class, entry: &Entry) -> bool {
        if self.window.is_none_or(|begun| begun.elapsed() >= WINDOW) {
            (self.window, self.anonymous, self.counters) = (Some(Instant::now()), 0, HashMap::new());
        }
        let (reason, is_admitted) = match class {
            Class::Change => return true,
            Class::Login => {
                ("logins", self.take(class, format!("{} {}", entry.user, entry.address), PER_USER))
            }
            Class::Refusal => ("refusals", self.take(class, entry.user.clone(), PER_USER)),
            Class::Anonymous => {
                let fits = self.anonymous < ANONYMOUS
                    && self.take(class, entry.address.clone(), ANONYMOUS_PER_ADDRESS);
                self.anonymous += u32::from(fits);
                ("anonymous_failures", fits)
            }
        };
        if !is_admitted {
            self.suppress(reason);
        }
        is_admitted
    }

    fn take(&mut self, class: Class, name: String, limit: u32) -> bool {
        let mut key = (class, name);
        if self.counters.len() >= MAX_COUNTERS && !self.counters.contains_key(&key) {
            key.1.clear();
        }
        let count = self.counters.entry(key).or_default();
        *count = count.saturating_add(1);
        *count <= limit
    }

    pub(super) fn suppress(&mut self, reason: &'static str) {
        *self.suppressed.entry(reason).or_default() += 1;
    }

    pub(super) fn has_suppressed(&self) -> bool {
        !self.suppressed.is_empty()
    }

    /// An entry that counts the missing ones, unless the last such entry is younger than `interval`.
    pub(super) fn summary(&mut self, interval: Duration) -> Option<Entry> {
        if !self.has_suppressed() || self.summarized.is_some_and(|at| at.elapsed() < interval) {
            return None;
        }
        self.summarized = Some(Instant::now());
        let counts = std::mem::take(&mut self.suppressed);
        tracing::warn!(?counts, "omitted entries from the audit trail");
        let mut entry = Entry::default();
        (entry.service, entry.action, entry.status) = ("audit".into(), "OmitEntries".into(), 200);
        entry.details =
            counts.into_iter().map(|(reason, count)| (reason.into(), count.to_string())).collect();
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_from_many_addresses_limits_only_anonymous_failures() {
        let (mut limits, mut entry) = (Limits::default(), Entry::default());
        for address in 0..ANONYMOUS + 50 {
            entry.address = address.to_string();
            assert_eq!(limits.admit(Class::Anonymous, &entry), address < ANONYMOUS);
        }
        assert!(
            [Class::Change, Class::Login, Class::Refusal].iter().all(|class| limits.admit(*class, &entry))
        );
        assert_eq!(limits.summary(SUMMARY_INTERVAL).unwrap().details["anonymous_failures"], "50");
        tokio::time::advance(WINDOW).await;
        assert!(limits.admit(Class::Anonymous, &entry));
    }
}
