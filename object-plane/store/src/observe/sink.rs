//! Hands each finished request to whatever wants it on this node.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;

use super::failures::Failures;
use super::meters::Counters;
use super::record::{Device, Draft, Outcome};
use super::slowest::Slowest;
use super::top::Counts;
use super::trace::Buffer;
use super::watches::Watches;
use crate::store::Store;

/// Each change of the cluster map adds the devices again.
const MAX_NAMES: usize = 16_384;

pub(super) struct Sink {
    store: Weak<Store>,
    names: Mutex<HashMap<Device, Option<Arc<str>>>>,
    pub(super) traces: Watches<Buffer>,
    pub(super) tops: Watches<Counts>,
    pub(super) slowest: Slowest,
    pub(super) failures: Failures,
    pub(super) counters: Counters,
}

impl Sink {
    pub(super) fn new(store: Weak<Store>, metered_buckets: usize) -> Arc<Sink> {
        Arc::new(Sink {
            store,
            names: Mutex::default(),
            traces: Watches::default(),
            tops: Watches::default(),
            slowest: Slowest::new(Instant::now()),
            failures: Failures::default(),
            counters: Counters::new(metered_buckets),
        })
    }

    /// Takes no lock unless something wants the request. It may exchange the draft for another.
    pub(super) fn submit(&self, draft: &mut Draft, now: Instant) {
        self.counters.count(draft, now);
        self.tops.feed(now, |counts| counts.add_request(draft));

        let is_slow = self.slowest.wants(draft, now);
        let has_failed = Failures::wants(draft);
        if !is_slow && !has_failed && !self.traces.is_active() {
            return;
        }
        draft.ended = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        for calls in &mut draft.calls {
            calls.name = self.name_of(&calls.device);
        }

        self.traces.feed(now, |buffer| buffer.add(draft));
        if has_failed {
            self.failures.add(draft);
        }
        if is_slow {
            self.slowest.add(draft, now);
        }
    }

    pub(super) fn submit_call(&self, device: &Device, took: Duration, outcome: Outcome, now: Instant) {
        if let Some(name) = self.name_of(device) {
            self.tops.feed(now, |counts| counts.add_call(&name, took, outcome));
        }
    }

    fn name_of(&self, device: &Device) -> Option<Arc<str>> {
        let mut names = self.names.lock();
        if let Some(name) = names.get(device) {
            return name.clone();
        }
        if names.len() == MAX_NAMES {
            names.clear();
        }
        let name = device.name(&self.store.upgrade()?.current_map()).map(Arc::from);
        names.insert(device.clone(), name.clone());
        name
    }
}
