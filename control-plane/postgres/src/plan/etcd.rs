//! Keeps etcd's members equal to the database's.
//!
//! Nothing in etcd's folder shows that it was rolled back. So whenever the others have a quorum, an etcd that has
//! stopped does not resume: it joins as a new member, and votes only after it has caught up.

use std::time::Duration;

use super::{Facts, Step};
use crate::MEMBERS;
use crate::view::{EtcdMember, View};

/// Longer than an election, during which the others look as if they had no quorum.
pub(super) const QUORUM_WAIT: Duration = Duration::from_secs(8);
pub(super) const MAX_STUCK: Duration = Duration::from_secs(45);

pub(super) fn step(facts: &Facts) -> Option<Step> {
    match &facts.view {
        None => without_quorum(facts),
        Some(view) if view.membership.is_none() => None,
        Some(view) if facts.is_member() => of_member(facts, view),
        Some(view) => of_other_node(facts, view),
    }
}

fn without_quorum(facts: &Facts) -> Option<Step> {
    let local = &facts.local;
    if local.runs_etcd {
        return None;
    }
    if local.has_etcd_state {
        let is_needed = facts.membership.members.len() < MEMBERS && facts.is_member();
        return (is_needed || facts.durations.without_quorum >= QUORUM_WAIT)
            .then(|| facts.if_able(Step::ResumeEtcd));
    }
    if local.data.is_some() && facts.roster.others.is_empty() && facts.membership.members.len() <= 1 {
        // No other copy of the database can be newer.
        return Some(facts.if_able(Step::FoundEtcd));
    }
    let problem = "its etcd has no state, and can join only when a majority of the other members runs";
    facts.is_member().then(|| Step::Report(problem.into()))
}

fn of_member(facts: &Facts, view: &View) -> Option<Step> {
    if let Some(stranger) = view.etcd_members.iter().find(|member| is_stranger(facts, member)) {
        return Some(Step::RemoveEtcdMember(stranger.id.clone()));
    }
    if !facts.local.runs_etcd {
        return Some(facts.if_able(Step::JoinEtcd));
    }

    let own = &facts.roster.own;
    match view.etcd_member(own) {
        None => Some(Step::StopEtcd),
        Some(_) if facts.durations.etcd_stuck >= MAX_STUCK => Some(Step::StopEtcd),
        Some(member) if member.peer_urls != [own.peer_url()] => Some(Step::SetPeerUrl(member.id.clone())),
        Some(member) if member.is_learner => Some(Step::PromoteEtcdMember(member.id.clone())),
        Some(_) => None,
    }
}

fn is_stranger(facts: &Facts, etcd_member: &EtcdMember) -> bool {
    if !etcd_member.name.is_empty() {
        return facts.membership.labelled(&etcd_member.name).is_none();
    }
    // One that has not started may belong to a node that this roster does not have yet.
    let mut nodes = facts.membership.members.iter().map(|member| facts.roster.node(member));
    nodes.all(|node| node.is_some_and(|node| !etcd_member.is(node)))
}

/// A former member keeps voting until etcd has removed it, because the other one may need that vote.
fn of_other_node(facts: &Facts, view: &View) -> Option<Step> {
    match view.etcd_member(&facts.roster.own) {
        Some(member) => Some(Step::RemoveEtcdMember(member.id.clone())),
        None if facts.local.runs_etcd => Some(Step::StopEtcd),
        None => facts.local.has_etcd_state.then_some(Step::DeleteEtcdState),
    }
}
