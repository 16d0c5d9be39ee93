//! Decides when a problem has begun or ended. It does no I/O, and gets the time as an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::ledger::{Ledger, Time};
use super::subject::Problems;
use crate::finding::{Code, Severity};

/// A problem that returns within this many delays of its end is flapping. No end waits longer either.
const FLAP_DELAYS: u32 = 60;
/// Each relapse multiplies the wait for the end by this.
const RELAPSE_FACTOR: u32 = 5;

pub(super) struct Rules {
    pub severity: Severity,
    pub delay: Duration,
    /// The destinations that are not configured.
    pub unused: BTreeSet<String>,
}

/// The result of one assessment.
pub(super) struct Observation {
    pub problems: Problems,
    pub view: View,
    /// For waits, which must not follow a clock that jumps.
    pub at: Instant,
    pub time: Time,
}

/// How much of the cloud an assessment has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum View {
    Complete,
    /// Most nodes have not responded. They may be down, or this node may be cut off.
    Minority,
    /// The assessment has failed.
    Nothing,
}

/// What the sender has seen of changes that are not in the ledger yet. A new sender starts these waits again.
#[derive(Default)]
pub(super) struct Tracker {
    sightings: BTreeMap<String, Sighting>,
    /// Since when each open entry has been missing.
    absences: BTreeMap<String, Instant>,
}

struct Sighting {
    first: Instant,
    missing_since: Option<Instant>,
}

impl Tracker {
    /// Records in `ledger` what has lasted, or has been gone, for long enough.
    pub fn advance(&mut self, ledger: &mut Ledger, seen: &Observation, rules: &Rules) {
        self.begin(ledger, seen, rules);
        self.end(ledger, seen, rules);
    }

    fn begin(&mut self, ledger: &mut Ledger, seen: &Observation, rules: &Rules) {
        // A short gap does not restart the wait, or a problem that comes and goes would never be sent.
        self.sightings.retain(|key, sighting| {
            if seen.problems.contains_key(key) {
                sighting.missing_since = None;
                return true;
            }
            seen.at - *sighting.missing_since.get_or_insert(seen.at) < rules.delay
        });

        for (key, problem) in seen.problems.iter().filter(|(_, it)| it.severity >= rules.severity) {
            let earlier = ledger.get(key);
            if earlier.is_some_and(|entry| entry.ended.is_none()) {
                self.sightings.remove(key);
                continue;
            }
            let new = Sighting { first: seen.at, missing_since: None };
            let lasted = seen.at - self.sightings.entry(key.clone()).or_insert(new).first;
            // The store has watched a slow device for some time before it reports it.
            if lasted < rules.delay && !problem.is(Code::DEVICE_SLOW) {
                continue;
            }

            let is_recent = |ended| seen.time.since(ended) < rules.delay * FLAP_DELAYS;
            let relapse = earlier.filter(|entry| entry.ended.is_some_and(is_recent));
            let relapses = relapse.map_or(0, |entry| entry.relapses.saturating_add(1));
            ledger.begin(key, problem.clone(), before(seen.time, lasted), relapses, seen.time);
        }
    }

    fn end(&mut self, ledger: &mut Ledger, seen: &Observation, rules: &Rules) {
        let earlier = std::mem::take(&mut self.absences);
        if seen.view != View::Complete {
            return;
        }

        let mut ended = Vec::new();
        for (key, entry) in ledger.open().filter(|(key, _)| !seen.problems.contains_key(*key)) {
            if entry.problem.is_hidden_by(&seen.problems) {
                continue;
            }
            let since = earlier.get(key).copied().unwrap_or(seen.at);
            let wait = rules.delay * RELAPSE_FACTOR.saturating_pow(entry.relapses).min(FLAP_DELAYS);
            if seen.at - since >= wait {
                ended.push((key.clone(), before(seen.time, seen.at - since)));
            } else {
                self.absences.insert(key.clone(), since);
            }
        }

        for (key, time) in ended {
            self.sightings.remove(&key);
            ledger.end(&key, time, &rules.unused, seen.time);
        }
    }
}

fn before(time: Time, span: Duration) -> Time {
    Time(time.0.saturating_sub(span.as_millis() as u64))
}

#[cfg(test)]
mod tests;
