//! Times a request's calls to devices.

use std::hash::{Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kodiak_storage_api::{Access, DeviceIndex, Map, NodeError, Replica, Stopwatch, StorageNode};

use super::{Draft, Handle};

/// Entries of one request. A large object can touch every device of the cluster.
const MAX_ENTRIES: usize = 32;

/// A device whose name is looked up only if a reader needs it.
#[derive(Clone)]
pub struct Device {
    node: Weak<dyn StorageNode>,
    index: DeviceIndex,
}

impl Device {
    /// `node/device`, or `None` if the call was placed by another map.
    pub(in crate::observe) fn name(&self, map: &Map) -> Option<String> {
        let replica = Replica { node: self.node.upgrade()?, device: self.index };
        let node = map.node_name(&replica)?;
        let device = map.trees().into_iter().find_map(|tree| map.device_name(tree, &replica))?;
        Some(format!("{node}/{device}"))
    }
}

impl PartialEq for Device {
    fn eq(&self, other: &Device) -> bool {
        self.index == other.index && self.node.ptr_eq(&other.node)
    }
}

impl Eq for Device {}

impl Hash for Device {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.node.as_ptr().cast::<()>(), self.index).hash(state);
    }
}

/// A request's reads, or its writes, of one device.
#[derive(Clone)]
pub struct Calls {
    pub(crate) device: Device,
    /// The sink sets it if it keeps the draft.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) kind: &'static str,
    pub(crate) started: u32,
    pub(crate) answered: u32,
    pub(crate) failed: u32,
    /// The time with at least one call in progress.
    pub(crate) busy: Duration,
    in_progress: u32,
    since: Instant,
}

impl Calls {
    pub(super) fn end_interval(&mut self, now: Instant) {
        if self.in_progress > 0 {
            self.busy += now - self.since;
        }
        self.since = self.since.max(now);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    Answered,
    Failed,
    /// Usually other replicas were faster.
    Cancelled,
}

/// Times one call, from its creation to its drop. It also works in a spawned task.
pub(crate) struct Timer(Option<Running>, Option<Stopwatch>);

struct Running {
    handle: Handle,
    /// Its place in [`Draft::calls`].
    entry: Option<usize>,
    /// Set if a reader watches, who also wants the calls that outlast their request.
    watched: Option<Device>,
    begun: Instant,
    outcome: Outcome,
}

impl Timer {
    pub(crate) fn read(replica: &Replica) -> Timer {
        Timer(Timer::start("read", replica), None)
    }

    /// A write also counts towards the device's latency. A read does not, because a slow client delays it.
    pub(crate) fn write(replica: &Replica) -> Timer {
        let stopwatch = replica.node.latency(replica.device).map(|latency| latency.begin(Access::Write));
        Timer(Timer::start("write", replica), stopwatch)
    }

    fn start(kind: &'static str, replica: &Replica) -> Option<Running> {
        let handle = Handle::current();
        let slot = handle.slot.as_ref()?;

        let device = Device { node: Arc::downgrade(&replica.node), index: replica.device };
        let watched = slot.sink.tops.is_active().then(|| device.clone());
        let begun = Instant::now();
        let entry = handle.edit(|draft| draft.start_call(device, kind, begun)).flatten();
        Some(Running { handle, entry, watched, begun, outcome: Outcome::Cancelled })
    }

    pub(crate) fn time<T, F>(self, call: F) -> impl Future<Output = Result<T, NodeError>>
    where
        F: Future<Output = Result<T, NodeError>>,
    {
        call.map(move |result| {
            self.stop(result.as_ref().err());
            result
        })
    }

    fn stop(mut self, error: Option<&NodeError>) {
        use NodeError::{Corrupt, Full, Overloaded, Unavailable};
        let has_failed = matches!(error, Some(Corrupt(_) | Full | Overloaded | Unavailable(_)));
        if let Some(stopwatch) = self.1.take().filter(|_| has_failed) {
            stopwatch.fail();
        }
        if let Some(running) = &mut self.0 {
            running.outcome = if has_failed { Outcome::Failed } else { Outcome::Answered };
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let now = Instant::now();
        if let Some(entry) = self.entry {
            self.handle.edit(|draft| {
                let calls = &mut draft.calls[entry];
                calls.end_interval(now);
                calls.in_progress -= 1;
                calls.answered += u32::from(self.outcome == Outcome::Answered);
                calls.failed += u32::from(self.outcome == Outcome::Failed);
            });
        }
        if let Some((device, slot)) = self.watched.as_ref().zip(self.handle.slot.as_ref()) {
            slot.sink.submit_call(device, now - self.begun, self.outcome, now);
        }
    }
}

impl Draft {
    fn start_call(&mut self, device: Device, kind: &'static str, now: Instant) -> Option<usize> {
        let known = self.calls.iter().position(|calls| calls.device == device && calls.kind == kind);
        let entry = known.unwrap_or(self.calls.len());
        if entry == MAX_ENTRIES {
            self.other_calls += 1;
            return None;
        }
        if known.is_none() {
            self.calls.push(Calls {
                device,
                name: None,
                kind,
                started: 0,
                answered: 0,
                failed: 0,
                busy: Duration::ZERO,
                in_progress: 0,
                since: now,
            });
        }

        let calls = &mut self.calls[entry];
        calls.end_interval(now);
        calls.started += 1;
        calls.in_progress += 1;
        Some(entry)
    }
}
