//! Request rate and latency of the last hour, sampled from the metric `kodiak_request_seconds`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kodiak_dashboard::status::Sample;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::recorder::LATENCIES;

const INTERVAL: Duration = Duration::from_secs(10);
const MAX_SAMPLES: usize = 360;

/// The requests of one minute, over all APIs. Members send it to each other as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rate {
    /// The minute's start, in seconds since 1970.
    pub time: i64,
    /// Requests a second.
    pub requests: f64,
    /// Responses with a 5xx status a second.
    pub errors: f64,
}

#[derive(Default)]
pub struct History(Mutex<VecDeque<Sample>>);

impl History {
    pub fn samples(&self) -> Vec<Sample> {
        self.0.lock().iter().copied().collect()
    }

    /// The mean of each minute's samples. Unlike the samples, the minutes of different nodes line up.
    pub fn by_minute(&self) -> Vec<Rate> {
        let minute = |sample: &Sample| sample.time - sample.time.rem_euclid(60);
        let mean = |samples: &[Sample]| {
            let mut rate = Rate::default();
            for sample in samples {
                rate.time = minute(sample);
                rate.requests += sample.requests / samples.len() as f64;
                rate.errors += sample.errors / samples.len() as f64;
            }
            rate
        };
        self.samples().chunk_by(|one, next| minute(one) == minute(next)).map(mean).collect()
    }

    pub async fn record(self: Arc<Self>, recorder: PrometheusHandle, mut stopped: watch::Receiver<bool>) {
        let (mut before, mut since) = (Totals::default(), Instant::now());
        while tokio::time::timeout(INTERVAL, stopped.wait_for(|stop| *stop)).await.is_err() {
            let totals = Totals::parse(&recorder.render());
            let sample =
                totals.since(&before, since.elapsed(), time::OffsetDateTime::now_utc().unix_timestamp());
            (before, since) = (totals, Instant::now());
            let mut samples = self.0.lock();
            if samples.len() == MAX_SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
    }
}

/// Adds up the rates of several nodes, oldest first. Leaves out a minute in which some may not have a sample yet.
pub fn sum_rates<'a>(rates: impl Iterator<Item = &'a Rate>, now: i64) -> Vec<Rate> {
    let latest = now - INTERVAL.as_secs() as i64 - 1;
    let mut sums: BTreeMap<i64, Rate> = BTreeMap::new();
    for rate in rates.filter(|rate| rate.time < latest) {
        let sum = sums.entry(rate.time).or_default();
        sum.time = rate.time;
        sum.requests += rate.requests;
        sum.errors += rate.errors;
    }
    sums.into_values().collect()
}

/// Requests since the process started.
#[derive(Default)]
struct Totals {
    /// Requests that took at most each of [`LATENCIES`].
    within: [f64; LATENCIES.len()],
    requests: f64,
    errors: f64,
}

impl Totals {
    /// Sums the histogram over its labels. The recorder offers its values only as Prometheus text.
    fn parse(text: &str) -> Totals {
        let mut totals = Totals::default();
        for line in text.lines().filter_map(|line| line.strip_prefix("kodiak_request_seconds_bucket{")) {
            let Some((labels, rest)) = line.split_once("le=\"") else { continue };
            let Some((bound, count)) = rest.split_once("\"} ") else { continue };
            let count = count.parse().unwrap_or(0.0);
            match LATENCIES.iter().position(|latency| bound.parse() == Ok(*latency)) {
                Some(bucket) => totals.within[bucket] += count,
                None => {
                    totals.requests += count;
                    totals.errors += if labels.contains("status=\"5") { count } else { 0.0 };
                }
            }
        }
        totals
    }

    fn since(&self, before: &Totals, elapsed: Duration, time: i64) -> Sample {
        let requests = self.requests - before.requests;
        let quantile = |share: f64| {
            let (rank, mut lower, mut below) = (share * requests, 0.0, 0.0);
            for (bucket, upper) in LATENCIES.into_iter().enumerate() {
                let within = self.within[bucket] - before.within[bucket];
                if within >= rank {
                    return lower + (upper - lower) * (rank - below) / (within - below).max(1.0);
                }
                (lower, below) = (upper, within);
            }
            lower
        };
        let (seconds, errors) = (elapsed.as_secs_f64(), self.errors - before.errors);
        Sample {
            time,
            requests: requests / seconds,
            errors: errors / seconds,
            p50: quantile(0.5),
            p99: quantile(0.99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_sample_at_different_moments_add_up_by_minute() {
        let node = |samples: &[(i64, f64)]| {
            let sample =
                |&(time, requests): &(i64, f64)| Sample { time, requests, errors: 1.0, p50: 0.0, p99: 0.0 };
            History(Mutex::new(samples.iter().map(sample).collect())).by_minute()
        };
        let rates = [node(&[(41, 10.0), (51, 30.0), (61, 5.0)]), node(&[(57, 100.0), (67, 1.0)])].concat();

        let sums = sum_rates(rates.iter(), 75).into_iter().map(|sum| (sum.time, sum.requests, sum.errors));
        assert_eq!(Vec::from_iter(sums), [(0, 120.0, 2.0), (60, 6.0, 2.0)]);
        assert_eq!(sum_rates(rates.iter(), 70).len(), 1);
    }

    #[test]
    fn a_sample_covers_only_its_own_interval() {
        let recorder = crate::recorder::builder().unwrap().build_recorder();
        let after = |requests: &[(&'static str, f64, usize)]| {
            metrics::with_local_recorder(&recorder, || {
                for (status, seconds, count) in requests {
                    metrics::histogram!("kodiak_request_seconds", "status" => *status)
                        .record_many(*seconds, *count);
                }
            });
            Totals::parse(&recorder.handle().render())
        };
        let first = after(&[("2xx", 3.0, 1000)]);
        let second = after(&[("2xx", 0.0015, 90), ("503", 60.0, 10)]);
        let sample = second.since(&first, INTERVAL, 0);
        assert_eq!((sample.requests, sample.errors, sample.p99), (10.0, 1.0, 5.0));
        assert!((0.001..0.002).contains(&sample.p50), "{sample:?}");
        let idle = Sample { time: 0, requests: 0.0, errors: 0.0, p50: 0.0, p99: 0.0 };
        assert_eq!(second.since(&second, INTERVAL, 0), idle);
    }
}
