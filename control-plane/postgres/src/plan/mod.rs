//! Decides what a node does next, from what it sees now.
//!
//! Each node changes only its own daemons, and each change in etcd is a compare-and-set. No step remembers an earlier
//! one, so a crash at any point leaves a state from which the next plan continues.

mod etcd;
mod members;
mod postgres;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime};

use crate::Roster;
use crate::config::Commits;
use crate::folder::{Data, Procedure};
use crate::roster::Membership;
use crate::view::{Server, View};

/// With less free space, a primary hands over and a standby takes no new copy.
pub(crate) const MIN_FREE_BYTES: u64 = 48 << 20;

/// What one node sees.
#[derive(Clone, Debug)]
pub(crate) struct Facts {
    pub roster: Roster,
    /// From `view`, or else the last known one.
    pub membership: Membership,
    /// `None` while no majority of etcd responds.
    pub view: Option<View>,
    /// The leader's server, if it runs as the primary.
    pub primary: Option<Server>,
    pub own_server: Option<Server>,
    pub own_etcd_responds: bool,
    pub local: Local,
    pub durations: Durations,
}

/// The state of the node's folder and daemons.
#[derive(Clone, Debug, Default)]
pub(crate) struct Local {
    pub runs_etcd: bool,
    pub runs_patroni: bool,
    pub runs_postgres: bool,
    pub has_etcd_state: bool,
    pub is_founding: bool,
    pub procedure: Option<Procedure>,
    pub synchronized: Option<SystemTime>,
    pub data: Option<Data>,
    pub has_old_data: bool,
    pub is_full: bool,
    /// 0 if PostgreSQL is not installed.
    pub newest_version: u32,
    /// Why this machine cannot run the daemons.
    pub obstacle: Option<String>,
}

/// For how long each condition has held.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Durations {
    pub without_quorum: Duration,
    pub without_leader: Duration,
    /// The others have a quorum, but this node's running etcd is no working voter.
    pub etcd_stuck: Duration,
    /// There is a primary, but this member neither follows it nor makes progress.
    pub standby_stuck: Duration,
    /// This node's primary has lost both standbys at once.
    pub abandoned: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Tells the operator why nothing can be done.
    Report(String),
    SetMembership(Membership),
    SetCommits(Commits),
    /// Makes the member with this label the only one that may become the primary.
    SetCandidate(String),
    /// Makes this member's data the database, and lets the others start again.
    AdoptOwnData,
    /// Starts a new etcd cluster with this node alone.
    FoundEtcd,
    EndFounding,
    /// Starts etcd with the state that it has.
    ResumeEtcd,
    /// Replaces this node's etcd member, if it has one, with a new learner.
    JoinEtcd,
    StopEtcd,
    DeleteEtcdState,
    RemoveEtcdMember(String),
    PromoteEtcdMember(String),
    SetPeerUrl(String),
    StartPatroni,
    StopPostgres,
    ReleaseLeadership,
    /// Asks the leader's Patroni to hand over to a synchronous standby.
    Switchover,
    /// Stops this node's primary, which no standby can reach, in favour of the standby that is further ahead.
    Resign,
    /// Moves this member's data aside, so that Patroni takes a new copy.
    RetireData,
    DeleteOldData,
}

pub(crate) fn plan(facts: &Facts) -> Vec<Step> {
    if facts.local.is_founding {
        return vec![members::found(facts)];
    }
    let unfinished = facts.local.procedure.map(|procedure| {
        Step::Report(format!("`{}` has not finished. If it has ended, run it again", procedure.command()))
    });
    let steps = [members::step(facts), members::commits(facts), etcd::step(facts), postgres::step(facts)];
    steps.into_iter().flatten().chain(unfinished).collect()
}

impl Facts {
    pub fn is_member(&self) -> bool {
        self.membership.contains(&self.roster.own)
    }

    pub fn label(&self) -> String {
        self.roster.own.member().label()
    }

    /// `step`, unless this machine cannot run the daemons.
    fn if_able(&self, step: Step) -> Step {
        self.local.obstacle.clone().map_or(step, Step::Report)
    }
}
