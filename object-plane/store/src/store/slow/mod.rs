//! Finds the devices that are much slower than their peers. `docs/design/slow-devices.md` has the rules.

mod outliers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::{Access, Latency, Map, MappedDevice, Note, Sample};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Store;

/// Time is counted in ticks, so that a paused process blames no device.
const TICK: Duration = Duration::from_secs(1);
/// The weight of the earlier samples in each new mean.
const DECAY: f64 = 0.5;
/// A device that has had no calls for so many ticks is no basis for a comparison.
const BASELINE_TICKS: u64 = 10;
/// Requests avoid a device once it was slow in so many ticks.
const AVOID_AFTER: u32 = 2;
/// They try it again after so many ticks without a slow call.
const AVOID_TICKS: u64 = 15;
/// A device is reported once it was slow in so many ticks, which span at least [`REPORT_SPAN`].
const REPORT_AFTER: u32 = 5;
const REPORT_SPAN: u64 = 10;
/// A verdict ends after so many ticks without a slow call.
const FORGET_TICKS: u64 = 60;
/// How often a slow device is told to fetch the writes that it has missed.
const CATCH_UP_TICKS: u64 = 5;

/// A device that has been much slower than its peers for some time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowDevice {
    /// The name of its node.
    pub node: String,
    /// Its name.
    pub device: String,
    /// The mean time of its calls.
    pub millis: u64,
    /// The same for the slowest of its peers that work normally.
    pub peer_millis: u64,
}

/// The ticks in which a device was slow.
#[derive(Clone, Copy)]
struct Suspicion {
    first: u64,
    last: u64,
    count: u32,
    /// The means of the last one, in seconds: the device's, and that of its peers.
    means: (f64, f64),
}

/// The history of one device's reads, or of its writes.
#[derive(Default)]
struct History {
    seconds: f64,
    calls: f64,
    /// The last tick with a call, and the mean in seconds by then.
    mean: Option<(u64, f64)>,
    /// The mean of the current tick alone, if it had a call.
    latest: Option<f64>,
    suspicion: Option<Suspicion>,
}

impl History {
    fn add(&mut self, sample: Sample, now: u64) {
        let (seconds, running) = (sample.time.as_secs_f64(), f64::from(sample.in_progress));
        self.seconds = self.seconds * DECAY + seconds;
        self.calls = self.calls * DECAY + f64::from(sample.completed);

        let calls = f64::from(sample.completed) + running;
        self.latest = (calls > 0.0).then(|| seconds / calls);
        if self.latest.is_some() {
            self.mean = Some((now, self.seconds / (self.calls + running)));
        }
        self.mean.take_if(|(tick, _)| now - *tick > BASELINE_TICKS);
        self.suspicion.take_if(|suspicion| now - suspicion.last > FORGET_TICKS);
    }

    /// `peers` is the mean of the other devices, if this one is an outlier.
    fn judge(&mut self, peers: Option<f64>, now: u64) {
        let (Some(latest), Some((_, mean))) = (self.latest, self.mean) else { return };
        let Some(peers) = peers else {
            self.suspicion = None;
            return;
        };
        // One long stall stays in the mean for some ticks, but counts only once.
        if outliers::is_much_slower(latest, peers) {
            let (first, count) = self.suspicion.map_or((now, 0), |it| (it.first, it.count));
            self.suspicion = Some(Suspicion { first, last: now, count: count + 1, means: (mean, peers) });
        }
    }
}

#[derive(Default)]
struct Watched {
    reads: History,
    writes: History,
    may_lack_writes: bool,
}

impl Watched {
    fn history(&mut self, access: Access) -> &mut History {
        if access == Access::Read { &mut self.reads } else { &mut self.writes }
    }

    fn suspicions(&self) -> impl Iterator<Item = Suspicion> {
        self.writes.suspicion.into_iter().chain(self.reads.suspicion)
    }
}

/// The histories of all devices, by node and name.
#[derive(Default)]
struct Watch {
    now: u64,
    devices: BTreeMap<(String, String), Watched>,
}

impl Watch {
    /// Updates the verdicts, and returns the devices to report.
    fn tick(&mut self, map: &Map) -> Vec<SlowDevice> {
        self.now += 1;
        let mut before = std::mem::take(&mut self.devices);
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for device in map.all_devices() {
            let Some(latency) = device.replica.node.latency(device.replica.device) else { continue };
            let watched =
                before.remove(&(device.node.to_owned(), device.name.to_owned())).unwrap_or_default();
            groups.entry((device.region, device.class)).or_default().push((device, latency, watched));
        }

        let mut reported = Vec::new();
        for mut group in groups.into_values() {
            for access in [Access::Read, Access::Write] {
                self.compare(&mut group, access);
            }
            for (device, latency, mut watched) in group {
                reported.extend(self.conclude(&device, &latency, &mut watched));
                self.devices.insert((device.node.to_owned(), device.name.to_owned()), watched);
            }
        }
        reported
    }

    fn compare(&self, group: &mut [(MappedDevice<'_>, Arc<Latency>, Watched)], access: Access) {
        let mut means = Vec::new();
        for (device, latency, watched) in &mut *group {
            let history = watched.history(access);
            history.add(latency.take(access), self.now);
            means.extend(history.mean.map(|(_, mean)| (device.node, mean)));
        }

        let peers = outliers::normal_limit(means);
        for history in group.iter_mut().map(|(.., watched)| watched.history(access)) {
            let peers = peers.filter(|peers| history.mean.is_some_and(|(_, mean)| mean > *peers));
            history.judge(peers, self.now);
        }
    }

    fn conclude(
        &self,
        device: &MappedDevice<'_>,
        latency: &Latency,
        watched: &mut Watched,
    ) -> Option<SlowDevice> {
        let is_avoided =
            watched.suspicions().any(|it| it.count >= AVOID_AFTER && self.now - it.last <= AVOID_TICKS);
        latency.set_slow(is_avoided);
        watched.may_lack_writes |= is_avoided;
        if watched.may_lack_writes && self.now.is_multiple_of(CATCH_UP_TICKS) {
            watched.may_lack_writes = is_avoided;
            let replica = device.replica.clone();
            // If this is lost, the device's next repair pass finds the writes.
            tokio::spawn(async move { replica.node.note(replica.device, Note::CatchUp).await });
        }

        let lasting =
            watched.suspicions().find(|it| it.count >= REPORT_AFTER && it.last - it.first >= REPORT_SPAN)?;
        let millis = |seconds: f64| (seconds * 1000.0).ceil() as u64;
        Some(SlowDevice {
            node: device.node.to_owned(),
            device: device.name.to_owned(),
            millis: millis(lasting.means.0),
            peer_millis: millis(lasting.means.1),
        })
    }
}

impl Store {
    /// Compares the devices' response times, and makes requests avoid the slow ones.
    #[doc(hidden)]
    pub async fn watch_latencies(&self) -> Infallible {
        let mut watch = Watch::default();
        loop {
            sleep(TICK).await;
            let slow = watch.tick(&self.current_map());
            let mut known = self.slow_devices.lock();
            let is_new = |it: &&SlowDevice| {
                !known.iter().any(|old| (&old.node, &old.device) == (&it.node, &it.device))
            };
            for SlowDevice { node, device, millis, peer_millis } in slow.iter().filter(is_new) {
                tracing::warn!(node, device, millis, peer_millis, "a device is much slower than its peers");
            }
            *known = slow;
        }
    }

    /// The devices of any node that have been slow for this process for some time.
    #[doc(hidden)]
    pub fn slow_devices(&self) -> Vec<SlowDevice> {
        self.slow_devices.lock().clone()
    }
}
