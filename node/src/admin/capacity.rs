//! The used space of the last 30 days, and when the store will be full.
//!
//! The samples are in `capacity.json`, as a map from a class's name to pairs of a time and the used bytes. The name is
//! empty for devices without a class. Losing the file only restarts the forecast.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kodiak_dashboard::status::{Growth, Pool};
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::watch;

use super::views;
use crate::config::data;
use crate::config::settings::Settings;
use crate::running_node::RunningNode;

const FILE: &str = "capacity.json";
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const KEPT_SECONDS: i64 = 30 * DAY;
/// The forecast uses a whole week, so that a weekly backup counts once.
const TREND_SECONDS: i64 = 7 * DAY;
/// Gives the other nodes of a cluster time to start.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(HOUR as u64);

type Samples = BTreeMap<String, Vec<(i64, u64)>>;

pub struct Capacity {
    file: PathBuf,
    samples: Mutex<Samples>,
}

impl Capacity {
    pub fn open(settings: &Settings) -> Arc<Capacity> {
        let file = settings.state_file(FILE);
        let samples = std::fs::read(&file).map_or(Ok(Samples::new()), |json| serde_json::from_slice(&json));
        let samples = samples.unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "the capacity history is damaged, and starts again");
            Samples::new()
        });
        Arc::new(Capacity { file, samples: Mutex::new(samples) })
    }

    /// Takes a sample every hour.
    pub async fn record(self: Arc<Self>, running: Arc<RunningNode>, mut stopped: watch::Receiver<bool>) {
        let mut pause = FIRST_PAUSE;
        while tokio::time::timeout(pause, stopped.wait_for(|stop| *stop)).await.is_err() {
            pause = INTERVAL;
            let capacity = self.clone();
            let running = running.clone();
            // Not awaited, so that a slow assessment does not delay the stop of the services.
            tokio::task::spawn_blocking(move || {
                if let Err(error) = capacity.sample(&running) {
                    tracing::warn!("failed to record the used space: {error:#}");
                }
            });
        }
    }

    fn sample(&self, running: &RunningNode) -> Result<()> {
        let summary = running.health.assess()?;
        let json = {
            let mut samples = self.samples.lock();
            add(&mut samples, &views::pools(&summary), now());
            serde_json::to_vec(&*samples)?
        };
        data::write_secret(&self.file, &json)
    }

    /// The pools with their history and forecast.
    pub fn describe(&self, pools: &[Pool]) -> Vec<Pool> {
        let samples = self.samples.lock();
        let describe = |pool: &Pool| {
            let earlier = samples.get(name(pool)).map_or(&[][..], Vec::as_slice);
            forecast(pool.clone(), earlier, now())
        };
        pools.iter().map(describe).collect()
    }
}

fn now() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

fn name(pool: &Pool) -> &str {
    pool.class.as_deref().unwrap_or_default()
}

fn used(pool: &Pool) -> u64 {
    pool.size_bytes.saturating_sub(pool.available_bytes)
}

fn add(samples: &mut Samples, pools: &[Pool], now: i64) {
    // A sample from the future was taken with a wrong clock.
    for series in samples.values_mut() {
        series.retain(|(time, _)| (now - KEPT_SECONDS..=now).contains(time));
    }
    samples.retain(|_, series| !series.is_empty());

    // A device that is down or being backfilled would look like deleted data.
    for pool in pools.iter().filter(|pool| pool.is_complete) {
        let series = samples.entry(name(pool).to_owned()).or_default();
        // Frequent restarts must not make the file grow.
        if series.last().is_none_or(|(time, _)| now - time >= HOUR / 2) {
            series.push((now, used(pool)));
        }
    }
}

fn forecast(mut pool: Pool, earlier: &[(i64, u64)], now: i64) -> Pool {
    let is_kept = |(time, _): &(i64, u64)| (now - KEPT_SECONDS..=now).contains(time);
    pool.history = earlier.iter().copied().filter(is_kept).collect();
    if !pool.is_complete {
        return pool;
    }

    let start = pool.history.iter().find(|(time, _)| now - time <= TREND_SECONDS).copied();
    if let Some((time, used_then)) = start.filter(|(time, _)| now - time >= HOUR) {
        let bytes_per_second = (used(&pool) as f64 - used_then as f64) / (now - time) as f64;
        let mut growth = Growth::default();
        growth.measured_seconds = (now - time).unsigned_abs();
        growth.bytes_per_day = (bytes_per_second * DAY as f64).round() as i64;
        growth.seconds_until_full =
            (bytes_per_second > 0.0).then(|| (pool.writable_bytes as f64 / bytes_per_second).round() as u64);
        pool.growth = Some(growth);
    }
    pool.history.push((now, used(&pool)));
    pool
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// 400 of 1,000 bytes are used, and the fullest disk takes 300 more.
    fn pool() -> Pool {
        let mut pool = Pool::default();
        pool.size_bytes = 1000;
        pool.available_bytes = 600;
        pool.writable_bytes = 300;
        pool.is_complete = true;
        pool
    }

    fn growth(pool: Pool, earlier: &[(i64, u64)]) -> Option<(i64, Option<u64>)> {
        forecast(pool, earlier, NOW).growth.map(|it| (it.bytes_per_day, it.seconds_until_full))
    }

    #[test]
    fn the_last_week_predicts_when_the_fullest_disk_is_full() {
        let earlier = [(NOW - 20 * DAY, 0), (NOW - 5 * DAY, 350), (NOW - DAY, 999)];
        assert_eq!(growth(pool(), &earlier), Some((10, Some(30 * DAY as u64))));
    }

    #[test]
    fn a_store_that_does_not_grow_is_never_full() {
        assert_eq!(growth(pool(), &[(NOW - DAY, 400)]), Some((0, None)));
        assert_eq!(growth(pool(), &[(NOW - DAY, 500)]), Some((-100, None)));
    }

    #[test]
    fn there_is_no_forecast_from_too_little_or_wrong_data() {
        assert_eq!(growth(pool(), &[]), None);
        assert_eq!(growth(pool(), &[(NOW - 60, 0)]), None);
        assert_eq!(growth(pool(), &[(NOW + DAY, 0)]), None);

        let mut degraded = pool();
        degraded.is_complete = false;
        assert_eq!(growth(degraded, &[(NOW - DAY, 0)]), None);
    }

    #[test]
    fn the_history_is_bounded_and_skips_outages() {
        let mut samples = Samples::from([("removed".to_owned(), vec![(NOW, 1)])]);
        let times = (0..40 * 24 * 4).map(|quarter| NOW + quarter * HOUR / 4);
        times.for_each(|time| add(&mut samples, &[pool()], time));
        assert_eq!(Vec::from_iter(samples.keys()), [""]);
        assert_eq!(samples[""].len(), 30 * 24 * 2);

        let mut degraded = pool();
        degraded.is_complete = false;
        add(&mut samples, &[degraded], NOW + 41 * DAY);
        assert!(samples[""].iter().all(|(time, _)| *time < NOW + 40 * DAY));
    }
}
