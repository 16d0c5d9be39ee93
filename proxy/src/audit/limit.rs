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
/// For each class. It also stops a caller that takes a new session name for every request.
const PER_TENANT: u32 = 10_000;
/// Further users are limited only with their tenant.
const MAX_COUNTERS: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// A request that has, or may have, taken effect. It is never limited.
    Change,
    Login,
    /// An STS call that has, or may have, issued credentials.
    Session,
    /// A refused request of an authenticated user.
    Refusal,
    /// A failure that needs no credentials.
    Anonymous,
}

impl Class {
    pub(super) fn of(entry: &Entry) -> Class {
        let is_login = entry.action == LOGIN;
        let effect = if entry.service == "sts" { Class::Session } else { Class::Change };
        match entry.status {
            ..400 if is_login => Class::Login,
            ..400 => effect,
            _ if is_login || entry.user.is_empty() || entry.details.contains_key(UNVERIFIED) => {
                Class::Anonymous
            }
            CLIENT_CLOSED | 500 | 502..=504 => effect,
            _ => Class::Refusal,
        }
    }
}

/// The caller's account, or the user if there is none. A caller cannot invent either.
pub(super) fn tenant(entry: &Entry) -> &str {
    if entry.account.is_empty() { &entry.user } else { &entry.account }
}

#[derive(Default)]
pub(super) struct Limits {
    window: Option<Instant>,
    anonymous: u32,
    counters: HashMap<(Class, String), u32>,
    tenants: HashMap<(Class, String), u32>,
    suppressed: BTreeMap<&'static str, u64>,
    summarized: Option<Instant>,
}

impl Limits {
    pub(super) fn admit(&mut self, class: Class, entry: &Entry) -> bool {
        if self.window.is_none_or(|begun| begun.elapsed() >= WINDOW) {
            (self.window, self.anonymous, self.counters) = (Some(Instant::now()), 0, HashMap::new());
            self.tenants = HashMap::new();
        }
        let (reason, is_admitted) = match class {
            Class::Change => return true,
            Class::Login => {
                ("logins", self.take(class, format!("{} {}", entry.user, entry.address), PER_USER))
            }
            Class::Session => ("sessions", true),
            Class::Refusal => ("refusals", self.take(class, entry.user.clone(), PER_USER)),
            Class::Anonymous => {
                let fits = self.anonymous < ANONYMOUS
                    && self.take(class, entry.address.clone(), ANONYMOUS_PER_ADDRESS);
                self.anonymous += u32::from(fits);
                ("anonymous_failures", fits)
            }
        };
        let is_admitted = is_admitted
            && (class == Class::Anonymous
                || count(&mut self.tenants, (class, tenant(entry).into())) <= PER_TENANT);
        if !is_admitted {
            self.suppress(reason);
        }
        is_admitted
    }

    fn take(&mut self, class: Class, name: String, limit: u32) -> bool {
        let key = (class, name);
        // Anonymous failures add at most `ANONYMOUS` counters.
        let is_full = class != Class::Anonymous && self.counters.len() >= MAX_COUNTERS;
        is_full && !self.counters.contains_key(&key) || count(&mut self.counters, key) <= limit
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

fn count(counters: &mut HashMap<(Class, String), u32>, key: (Class, String)) -> u32 {
    let count = counters.entry(key).or_default();
    *count = count.saturating_add(1);
    *count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_session_names_exhaust_only_their_own_account() {
        let (mut limits, mut entry) = (Limits::default(), Entry::default());
        entry.service = "sts".into();
        for (account, status) in [("a", 200), ("a", 403), ("b", 200), ("b", 403)] {
            (entry.account, entry.status) = (account.into(), status);
            for name in 0..3 * PER_TENANT {
                entry.user = format!("{account}/{name}");
                assert_eq!(limits.admit(Class::of(&entry), &entry), name < PER_TENANT);
            }
        }
        assert_eq!(limits.counters.len(), MAX_COUNTERS);
    }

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
