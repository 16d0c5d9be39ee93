//! What one node knows about the database.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::plan::Facts;

/// One node's view. It is sent to other nodes as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Status {
    /// Whether the node reaches a majority of etcd. Otherwise `members` is what it last knew.
    pub has_quorum: bool,
    /// The nodes that run the database.
    pub members: Vec<String>,
    /// The member that serves the database.
    pub primary: Option<String>,
    /// The members that follow the primary.
    pub standbys: Vec<String>,
    /// The standbys that confirm each commit, and may take over.
    pub synchronous: Vec<String>,
    /// The members that have every commit, and may become the primary.
    pub candidates: Vec<String>,
    /// When the node last confirmed that it had every commit.
    pub synchronized: Option<SystemTime>,
    /// For how long the node has seen no quorum or no leader.
    pub outage: Duration,
    /// Whether commits wait for a standby.
    pub needs_standby: bool,
    /// Whether the node's own etcd is a working voter.
    pub votes: bool,
    /// What the node's own PostgreSQL does.
    pub role: Role,
    /// Whether the node has a copy of the database, however old.
    pub has_data: bool,
    /// The major version of PostgreSQL that the database is on.
    pub version: u32,
    /// The newest major version that the node has installed.
    pub newest_version: u32,
    /// Why the node cannot do its part.
    pub problem: Option<String>,
}

/// What a node's PostgreSQL does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// It accepts writes.
    Primary,
    /// It replays the log of a primary.
    Standby,
    /// It is taking a new copy from the primary.
    Copying,
    /// It does not run, or its Patroni does not respond.
    #[default]
    #[serde(other)]
    Down,
}

impl Status {
    pub(crate) fn of(facts: &Facts) -> Status {
        let members = &facts.membership.members;
        let mut status = Status {
            members: members.iter().map(|member| member.name.clone()).collect(),
            role: match &facts.own_server {
                Some(server) if server.is_primary() => Role::Primary,
                Some(server) if server.is_standby() => Role::Standby,
                Some(server) if server.is_copying() => Role::Copying,
                _ => Role::Down,
            },
            synchronized: facts.local.synchronized,
            outage: facts.durations.without_quorum.max(facts.durations.without_leader),
            has_data: facts.local.data.is_some(),
            version: facts.membership.version,
            newest_version: facts.local.newest_version,
            ..Status::default()
        };
        let Some(view) = &facts.view else { return status };
        status.has_quorum = true;
        let candidates = view.last_primary().into_iter().chain(view.synchronous());
        let candidates = candidates.filter_map(|label| facts.membership.labelled(label));
        status.candidates = candidates.map(|member| member.name.clone()).collect();
        status.needs_standby = view.config.as_ref().is_some_and(|it| it["synchronous_mode_strict"] == true);
        status.votes =
            facts.own_etcd_responds && view.etcd_member(&facts.roster.own).is_some_and(|it| !it.is_learner);

        let Some(primary) = &facts.primary else { return status };
        let leader = view.leader.as_deref().and_then(|label| facts.membership.labelled(label));
        status.primary = leader.map(|member| member.name.clone());
        for member in members {
            let label = member.label();
            if primary.stream_to(&label).is_some() {
                status.standbys.push(member.name.clone());
            }
            if primary.waits_for(&label) && view.synchronous().contains(&label.as_str()) {
                status.synchronous.push(member.name.clone());
            }
        }
        status
    }

    /// Whether a commit can succeed.
    pub fn accepts_commits(&self) -> bool {
        self.primary.is_some() && (!self.needs_standby || !self.standbys.is_empty())
    }
}
