//! The node's time. It advances with the machine's uptime, and follows a step of the system clock only after a check.
//!
//! A member needs a majority of the voters' clocks for that. A single node follows its clock at once, but deletes
//! nothing by a time that it has jumped to.

mod vote;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_cluster::{ClusterMap, Member, Membership, TlsPeers};
use kodiak_storage_api::{Clock, Timestamp};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use vote::{SECOND, agree};

use crate::config::settings::Settings;
use crate::query::{Query, Reading};

const UNCONFIRMED: i64 = i64::MIN;
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a voter's reading counts.
const VALIDITY: Duration = Duration::from_secs(10);
/// A larger step of a single node's clock pauses expiry.
const JUMP: i64 = 300 * SECOND;
/// Holds the system time and the confirmed time of a single node whose clock has jumped ahead, for its next start.
const JUMP_FILE: &str = "clock-jump.json";
/// A member that starts this far from its last timestamp needs a second clock before it issues another.
const LONG_ABSENCE: u64 = 900 * SECOND.unsigned_abs();

/// The node's time, for code that has no [`Clock`].
pub fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(kodiak_service::clock::Timestamp::now().0.unsigned_abs())
}

/// Includes suspends.
fn uptime() -> i64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec * SECOND + time.tv_nsec / 1000
}

/// The largest of three samples, because a pause between the two clocks makes a sample too small.
fn system_offset() -> i64 {
    let sample =
        || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64 - uptime();
    sample().max(sample()).max(sample())
}

/// Keeps the node's [`Clock`] on the right time.
pub struct Timekeeper {
    pub clock: Arc<Clock>,
    name: String,
    jump_file: PathBuf,
    wall: Arc<AtomicI64>,
    confirmed: Arc<AtomicI64>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    voters: Vec<String>,
    /// `None` stands for an older release, which counts as agreeing.
    heard: HashMap<String, (Instant, Option<Reading>)>,
    confirmed: Option<i64>,
    /// Another clock has agreed with this node's time.
    is_supported: bool,
    problem: Option<String>,
}

impl Timekeeper {
    /// `number` is that of the clock. A standalone node has no map.
    pub fn new(settings: &Settings, number: u32, map: Option<&ClusterMap>) -> Arc<Timekeeper> {
        let (name, jump_file) = (&settings.cluster.node, settings.state_file(JUMP_FILE));
        let jump: Option<(i64, i64)> =
            std::fs::read(&jump_file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        // A clock that is earlier than at its jump has been corrected.
        let jump = jump.filter(|(system, _)| system_offset() + uptime() >= *system);
        let before_jump = jump.map(|(system, confirmed)| system_offset() - (system - confirmed));
        let (wall, confirmed) =
            (Arc::new(AtomicI64::new(system_offset())), Arc::new(AtomicI64::new(UNCONFIRMED)));
        let source = |offset: &Arc<AtomicI64>| {
            let offset = offset.clone();
            move || u64::try_from(offset.load(Ordering::Relaxed).saturating_add(uptime())).unwrap_or(0)
        };
        let clock =
            Arc::new(Clock::with_confirmed(number, Arc::new(source(&wall)), Arc::new(source(&confirmed))));
        let state = Mutex::new(State {
            voters: map.map_or_else(|| vec![name.into()], voters),
            confirmed: before_jump,
            ..State::default()
        });
        let keeper = Arc::new(Timekeeper { clock, name: name.into(), jump_file, wall, confirmed, state });
        keeper.decide();
        keeper
    }

    /// Call it once the clock has seen the devices' timestamps.
    pub fn devices_are_open(&self) {
        let (state, last) = (self.state.lock(), self.clock.last().micros());
        self.clock
            .hold(!state.is_supported && last > 0 && last.abs_diff(self.clock.wall_micros()) > LONG_ABSENCE);
    }

    /// What is wrong with the clock, and what to do.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Takes the operator's word that the system clock is right. A majority of voters still overrules it.
    pub fn confirm(&self) {
        self.state.lock().confirmed = Some(system_offset());
        self.decide();
        self.save_jump();
    }

    /// In microseconds since 1970.
    pub fn reading(&self) -> Reading {
        let confirmed = Some(self.confirmed.load(Ordering::Relaxed)).filter(|time| *time != UNCONFIRMED);
        Reading { system: system_offset(), confirmed }.shifted(uptime())
    }

    /// Counts another member's [`Timekeeper::reading`].
    pub fn hear(&self, member: &str, reading: Option<Reading>) {
        self.state
            .lock()
            .heard
            .insert(member.into(), (Instant::now(), reading.map(|it| it.shifted(-uptime()))));
        self.decide();
    }

    /// Asks the voters once. With `until_confirmed`, it does not wait for the slower ones.
    pub async fn poll(&self, peers: &TlsPeers, map: &ClusterMap, until_confirmed: bool) {
        self.state.lock().voters = voters(map);
        let ask = async |voter: &Member| {
            if let Ok(reading) = Query::Clock(self.reading()).send(peers, voter).await {
                self.hear(&voter.name, reading);
            }
        };
        let mut calls = FuturesUnordered::new();
        for voter in map.voters() {
            if voter.name != self.name {
                calls.push(ask(voter));
            }
        }
        while calls.next().await.is_some() && !(until_confirmed && self.clock.confirmed_micros() > 0) {}
    }

    /// Follows the clocks until the runtime ends.
    pub async fn run(self: Arc<Self>, cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>) {
        let (mut reported, mut is_first) = (None, true);
        loop {
            if let Some((membership, peers)) = &cluster {
                self.poll(peers, &membership.map(), false).await;
            }
            self.decide();
            let problem = self.problem();
            metrics::gauge!("kodiak_clock_suspect").set(f64::from(u8::from(problem.is_some())));
            match &problem {
                _ if problem == reported => {}
                Some(problem) => tracing::warn!("{problem}"),
                None => tracing::info!("the clock is confirmed"),
            }
            if problem != reported || std::mem::take(&mut is_first) {
                self.save_jump();
            }
            reported = problem;
            tokio::time::sleep(if cluster.is_some() { INTERVAL } else { INTERVAL / 8 }).await;
        }
    }

    /// A restart must not confirm a time that the node has doubted.
    fn save_jump(&self) {
        let [wall, confirmed] = [self.clock.wall_micros(), self.clock.confirmed_micros()];
        if confirmed == 0 || wall.saturating_sub(confirmed) <= JUMP.unsigned_abs() {
            let _ = std::fs::remove_file(&self.jump_file);
        } else if let Err(error) =
            crate::config::data::write_secret(&self.jump_file, format!("[{wall}, {confirmed}]").as_bytes())
        {
            tracing::warn!("a restart will trust the system clock: {error:#}");
        }
    }

    fn decide(&self) {
        let mut state = self.state.lock();
        let system = system_offset();
        state.heard.retain(|_, (at, _)| at.elapsed() < VALIDITY);
        let (wall, confirmed) = match state.voters == [self.name.as_str()] {
            true => (system, state.alone(system)),
            false => state.among_voters(&self.name, system),
        };
        self.wall.store(wall, Ordering::Relaxed);
        self.confirmed.store(confirmed.map_or(UNCONFIRMED, |time| time.min(wall)), Ordering::Relaxed);
        if let Some(earlier) = state.confirmed.filter(|_| confirmed.is_none()) {
            // The clock has jumped back. Timestamps go on from the time before.
            self.clock.observe(Timestamp::from_micros((earlier + uptime()).unsigned_abs(), 0));
        }
        state.is_supported |= confirmed.is_some();
        if state.is_supported {
            self.clock.hold(false);
        }
    }
}

impl State {
    /// Returns the confirmed time.
    fn alone(&mut self, system: i64) -> Option<i64> {
        let step = system - self.confirmed.unwrap_or(system);

        if step.abs() <= JUMP {
            (self.confirmed, self.problem) = (Some(system), None);
            return self.confirmed;
        }
        self.problem = Some(format!(
            "the system clock has jumped {} {}, so expiry by the new time is paused. Correct the clock, or run \
             `kodiak clock confirm` if it is right now",
            span(step),
            if step > 0 { "ahead" } else { "back" }
        ));
        self.confirmed.filter(|_| step > 0)
    }

    /// Returns the node's time and the confirmed time.
    fn among_voters(&mut self, name: &str, system: i64) -> (i64, Option<i64>) {
        let (own, older) =
            (Reading { system, confirmed: self.confirmed }, Reading { system, confirmed: Some(system) });
        let of = |voter: &String| {
            if voter == name { Some(own) } else { Some(self.heard.get(voter)?.1.unwrap_or(older)) }
        };
        let heard: Vec<Reading> = self.voters.iter().filter_map(of).collect();
        self.confirmed = vote::confirmed(own, &heard, self.voters.len());
        self.is_supported |=
            self.heard.values().any(|(_, other)| agree(other.unwrap_or(older).system, system));
        let overruled = self.confirmed.filter(|time| !agree(*time, system));
        self.problem = match (overruled, self.confirmed) {
            (Some(time), _) => Some(format!(
                "the system clock is {} {} the cluster's time, which the node uses instead. Synchronize it with NTP",
                span(system - time),
                if system > time { "ahead of" } else { "behind" }
            )),
            (None, None) => Some(
                "no majority of nodes has confirmed the clock, so expiry is paused and writes may be refused. Start \
                 the other nodes and compare their clocks, or run `kodiak clock confirm` if this one is right".into(),
            ),
            (None, Some(_)) => None,
        };
        (overruled.unwrap_or(system), self.confirmed)
    }
}

fn voters(map: &ClusterMap) -> Vec<String> {
    map.voters().map(|voter| voter.name.clone()).collect()
}

/// Rounded to minutes, so that a message stays the same.
fn span(micros: i64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(((micros / SECOND).unsigned_abs() + 30) / 60 * 60))
}
