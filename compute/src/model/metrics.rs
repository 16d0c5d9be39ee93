//! A guest's recent CPU, memory, disk and network usage, computed from readings of its counters.

use std::collections::VecDeque;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::MIB;
use super::guest::Diagnostics;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(20);

/// How far back a list of samples reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Period {
    /// Only the latest sample, if it is recent. A host of release 0.4.0 does not know this period.
    Now,
    /// In steps of 20 seconds.
    Hour,
    /// In steps of 10 minutes.
    Day,
}

impl Period {
    pub(crate) fn seconds(self) -> i64 {
        match self {
            Period::Now => 3 * self.step(),
            Period::Hour => 3600,
            Period::Day => 24 * 3600,
        }
    }

    /// The seconds that one sample covers.
    pub(crate) fn step(self) -> i64 {
        match self {
            Period::Now | Period::Hour => SAMPLE_INTERVAL.as_secs() as i64,
            Period::Day => 600,
        }
    }

    pub(crate) fn max_samples(self) -> usize {
        match self {
            Period::Now => 1,
            Period::Hour | Period::Day => (self.seconds() / self.step()) as usize,
        }
    }
}

/// Averages over the step that ends at `time`, in seconds since 1970. Traffic is in bytes a second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    pub time: i64,
    /// Of all CPUs together.
    pub cpu_percent: f32,
    pub memory_bytes: f32,
    pub disk_read: f32,
    pub disk_write: f32,
    pub network_in: f32,
    pub network_out: f32,
}

/// The growth of a counter over all devices, or `None` if it was reset or the devices have changed.
fn growth<T>(old: &[T], new: &[T], counter: fn(&T) -> u64) -> Option<f32> {
    let each = old.iter().zip(new).map(|(old, new)| Some(counter(new).checked_sub(counter(old))? as f32));
    // The sum of no floats is a negative zero.
    each.sum::<Option<f32>>().map(f32::abs).filter(|_| old.len() == new.len())
}

impl Sample {
    fn between((then, old): &Reading, (now, new): &Reading) -> Option<Sample> {
        let elapsed = Some(now.since(*then)).filter(|it| !it.is_zero() && *it < 3 * SAMPLE_INTERVAL)?;
        let seconds = elapsed.as_secs_f32();
        let busy = growth(&old.cpu_time, &new.cpu_time, |nanoseconds| *nanoseconds)? / 1e9;
        Some(Sample {
            time: unix_seconds(*now),
            cpu_percent: (100.0 * busy / seconds / new.cpu_time.len().max(1) as f32).min(100.0),
            memory_bytes: new.memory_used_mib.unwrap_or(0).saturating_mul(MIB) as f32,
            disk_read: growth(&old.disks, &new.disks, |disk| disk.read_bytes)? / seconds,
            disk_write: growth(&old.disks, &new.disks, |disk| disk.write_bytes)? / seconds,
            network_in: growth(&old.nics, &new.nics, |nic| nic.rx_octets)? / seconds,
            network_out: growth(&old.nics, &new.nics, |nic| nic.tx_octets)? / seconds,
        })
    }

    fn mean(time: i64, samples: &[&Sample]) -> Sample {
        let mean = |value: fn(&Sample) -> f32| {
            samples.iter().copied().map(value).sum::<f32>() / samples.len() as f32
        };
        Sample {
            time,
            cpu_percent: mean(|it| it.cpu_percent),
            memory_bytes: mean(|it| it.memory_bytes),
            disk_read: mean(|it| it.disk_read),
            disk_write: mean(|it| it.disk_write),
            network_in: mean(|it| it.network_in),
            network_out: mean(|it| it.network_out),
        }
    }
}

pub fn unix_seconds(time: Timestamp) -> i64 {
    time.0 / 1_000_000
}

type Reading = (Timestamp, Diagnostics);

/// The last reading and the samples of one guest.
#[derive(Default)]
pub struct Usage {
    last: Option<Reading>,
    pub history: History,
}

/// The samples of a guest or a machine. They take at most 16 KiB.
#[derive(Default)]
pub struct History {
    hour: VecDeque<Sample>,
    day: VecDeque<Sample>,
}

fn push(samples: &mut VecDeque<Sample>, period: Period, sample: Sample) {
    if samples.len() == period.max_samples() {
        samples.pop_front();
    }
    samples.push_back(sample);
}

impl Usage {
    pub fn record(&mut self, now: Timestamp, counters: Diagnostics) {
        let reading = (now, counters);
        let sample = self.last.as_ref().and_then(|last| Sample::between(last, &reading));
        self.last = Some(reading);
        if let Some(sample) = sample {
            self.history.add(sample);
        }
    }
}

impl History {
    pub fn add(&mut self, sample: Sample) {
        push(&mut self.hour, Period::Hour, sample);
        let is_in_step = |other: &Sample| other.time / Period::Day.step() == sample.time / Period::Day.step();
        if self.day.back().is_some_and(is_in_step) {
            self.day.pop_back();
        }
        let step: Vec<&Sample> = self.hour.iter().rev().take_while(|other| is_in_step(other)).collect();
        push(&mut self.day, Period::Day, Sample::mean(sample.time, &step));
    }

    /// The oldest first. There are none for the times when the guest was off.
    pub fn samples(&self, period: Period, now: Timestamp) -> Vec<Sample> {
        let samples = match period {
            Period::Now | Period::Hour => &self.hour,
            Period::Day => &self.day,
        };
        let newest = samples.iter().skip(samples.len().saturating_sub(period.max_samples()));
        newest.filter(|sample| sample.time > unix_seconds(now) - period.seconds()).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records two vCPUs, of which one has been busy for `busy` seconds.
    fn record(usage: &mut Usage, second: i64, busy: u64) {
        let counters = Diagnostics { cpu_time: vec![busy * 1_000_000_000, 0], ..Diagnostics::default() };
        usage.record(Timestamp(second * 1_000_000), counters);
    }

    #[test]
    fn two_days_of_readings_leave_an_hour_and_a_day_of_averages() {
        let mut usage = Usage::default();
        (0..2 * 24 * 3600).step_by(20).for_each(|second| record(&mut usage, second, second as u64));
        let History { hour, day } = &usage.history;
        assert_eq!((hour.len(), day.len()), (180, 144));
        assert!(hour.iter().chain(day).all(|sample| (sample.cpu_percent - 50.0).abs() < 0.01));
    }

    #[test]
    fn a_restart_or_a_long_pause_leaves_a_gap() {
        let mut usage = Usage::default();
        for (second, busy) in [(0, 100), (20, 110), (40, 5), (60, 6), (600, 9)] {
            record(&mut usage, second, busy);
        }
        assert_eq!(usage.history.hour.iter().map(|sample| sample.time).collect::<Vec<_>>(), [20, 60]);
    }

    #[test]
    fn only_a_recent_sample_is_current() {
        let mut usage = Usage::default();
        [0, 20, 40].into_iter().for_each(|second| record(&mut usage, second, 0));
        let current = |second: i64| {
            let samples = usage.history.samples(Period::Now, Timestamp(second * 1_000_000));
            Vec::from_iter(samples.iter().map(|sample| sample.time))
        };
        assert_eq!([current(41), current(100)], [vec![40], vec![]]);
    }
}
