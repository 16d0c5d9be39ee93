//! Which nodes are members, and when commits wait for a standby.

use super::{Facts, Step};
use crate::config::{self, Commits};
use crate::roster::Membership;
use crate::view::View;
use crate::{MEMBERS, Standing};

/// Begins a new etcd cluster around this node's copy of the database.
pub(super) fn found(facts: &Facts) -> Step {
    let Some(version) = facts.local.data.and_then(|data| data.version) else { return Step::EndFounding };
    match &facts.view {
        // That includes another node's cluster, which a leftover marker must not duplicate.
        Some(view) if view.membership.is_some() => Step::EndFounding,
        Some(_) => Step::SetMembership(Membership {
            members: vec![facts.roster.own.member()],
            version,
            source: None,
        }),
        None if facts.local.runs_etcd => Step::Report("etcd is starting".into()),
        None => facts.if_able(Step::FoundEtcd),
    }
}

pub(super) fn step(facts: &Facts) -> Option<Step> {
    let view = facts.view.as_ref()?;
    let membership = view.membership.as_ref()?;
    let own = &facts.roster.own;
    if let Some(removed) = membership.members.iter().find(|member| facts.roster.has_removed(member)) {
        return Some(Step::SetMembership(membership.without(removed.id)));
    }

    if membership.source == Some(own.id) {
        return Some(Step::AdoptOwnData);
    }

    match own.standing {
        Standing::Eligible if !facts.is_member() && membership.members.len() < MEMBERS => {
            Some(facts.if_able(Step::SetMembership(membership.with(own.member()))))
        }
        Standing::Leaving if facts.is_member() && can_be_spared(facts, view) => {
            Some(Step::SetMembership(membership.without(own.id)))
        }
        _ => None,
    }
}

/// Whether commits go on without this member.
fn can_be_spared(facts: &Facts, view: &View) -> bool {
    let leader = view.leader.as_deref().and_then(|label| view.node(&facts.roster, label));
    let Some((leader, primary)) = leader.zip(facts.primary.as_ref()) else { return false };
    let third = facts.membership.members.iter().find(|it| ![leader.id, facts.roster.own.id].contains(&it.id));
    leader.standing != Standing::Leaving && third.is_none_or(|member| primary.waits_for(&member.label()))
}

/// Keeps Patroni's shared settings in line with the members. A standby starts only when this has nothing to do.
pub(super) fn commits(facts: &Facts) -> Option<Step> {
    let view = facts.view.as_ref().filter(|_| facts.is_member())?;
    let was_replicated = view.config.as_ref().is_some_and(|it| it["synchronous_mode_strict"] == true);
    let commits = if facts.membership.members.len() == 1 && is_current_alone(facts, view) {
        Commits::Local
    } else if was_replicated || !view.synchronous().is_empty() {
        Commits::Replicated
    } else {
        Commits::AwaitingStandby
    };

    // Members of different releases may want other values. The primary's count, so that they do not take turns.
    let wanted = config::shared(commits);
    let differs = |current: &serde_json::Value| {
        let modes = ["synchronous_mode", "synchronous_mode_strict"];
        modes.iter().any(|key| current[key] != wanted[key])
            || view.is_led_by(&facts.roster.own) && *current != wanted
    };
    if view.config.as_ref().is_none_or(differs) {
        return Some(Step::SetCommits(commits));
    }

    // Patroni lets any standby take over until it has recorded a candidate. The first member is the only one with data.
    let first = facts.membership.members.first()?.label();
    (commits != Commits::Local && view.last_primary().is_none())
        .then(|| Step::SetCandidate(view.leader.clone().unwrap_or(first)))
}

/// Without synchronous mode, Patroni would promote a last member that lacks commits.
fn is_current_alone(facts: &Facts, view: &View) -> bool {
    view.last_primary().is_none_or(|label| label == facts.label())
}
