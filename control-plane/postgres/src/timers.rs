//! Measures for how long the conditions have held that a plan waits on.

use std::time::Duration;

use tokio::time::Instant;

use crate::plan::{Durations, Facts};
use crate::{MEMBERS, Role, Status};

/// Standbys that are cut off together drop out within this time of each other.
const TOGETHER: Duration = Duration::from_secs(20);

/// Since when each condition of [`Durations`] has held.
#[derive(Default)]
pub(crate) struct Timers {
    without_quorum: Option<Instant>,
    without_leader: Option<Instant>,
    etcd_stuck: Option<Instant>,
    pub standby_stuck: Option<Instant>,
    replayed: Option<u64>,
    abandoned: Option<Instant>,
    /// When this node's primary last had both standbys.
    complete: Option<Instant>,
}

impl Timers {
    pub fn update(&mut self, facts: &Facts) -> Durations {
        let status = Status::of(facts);
        let replayed = facts.own_server.as_ref().and_then(|server| server.xlog.replayed_location);
        // A standby that keeps restarting has no position in between, which is no progress.
        let has_progressed =
            replayed.is_some() && std::mem::replace(&mut self.replayed, replayed) != replayed;
        let is_standby_stuck = status.primary.as_ref().is_some_and(|name| *name != facts.roster.own.name)
            && facts.is_member()
            && !status.standbys.contains(&facts.roster.own.name)
            && status.role != Role::Copying
            && !has_progressed;
        let lacks_leader = facts.view.as_ref().is_some_and(|view| view.leader.is_none());
        Durations {
            abandoned: self.abandoned(&status, facts),
            without_quorum: held_for(&mut self.without_quorum, !status.has_quorum),
            without_leader: held_for(&mut self.without_leader, lacks_leader),
            etcd_stuck: held_for(
                &mut self.etcd_stuck,
                status.has_quorum && facts.local.runs_etcd && !status.votes,
            ),
            standby_stuck: held_for(&mut self.standby_stuck, is_standby_stuck),
        }
    }

    /// If one standby dropped out long before the other, only the later one may have the last commits, and it may
    /// have lost them since.
    fn abandoned(&mut self, status: &Status, facts: &Facts) -> Duration {
        let is_primary = status.primary.as_ref() == Some(&facts.roster.own.name);
        if is_primary && status.synchronous.len() == MEMBERS - 1 {
            self.complete = Some(Instant::now());
        }
        let was_complete =
            self.abandoned.is_some() || self.complete.is_some_and(|time| time.elapsed() < TOGETHER);
        let is_alone = is_primary && status.needs_standby && status.standbys.is_empty();
        held_for(&mut self.abandoned, is_alone && was_complete)
    }
}

fn held_for(since: &mut Option<Instant>, holds: bool) -> Duration {
    *since = holds.then(|| since.unwrap_or_else(Instant::now));
    since.map_or(Duration::ZERO, |since| since.elapsed())
}
