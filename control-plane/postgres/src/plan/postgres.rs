//! When Patroni runs, and when a member's copy is replaced.

use std::time::Duration;

use super::{Facts, Step, members};
use crate::Standing;
use crate::view::View;

/// How long a former primary lets its synchronous standbys go first.
pub(super) const STANDBYS_FIRST: Duration = Duration::from_secs(25);
pub(super) const MAX_ABANDONED: Duration = Duration::from_secs(10);
pub(super) const MAX_STUCK: Duration = Duration::from_secs(60);

pub(super) fn step(facts: &Facts) -> Option<Step> {
    let local = &facts.local;
    if local.runs_postgres && !local.runs_patroni {
        // Nothing would demote it. And a Patroni 3.0 that adopts a primary stops waiting for the recorded standbys.
        return Some(Step::StopPostgres);
    }

    let view = facts.view.as_ref().filter(|view| view.membership.is_some())?;
    if !facts.is_member() {
        return local.runs_patroni.then_some(Step::StopPostgres);
    }
    if let Some(source) = facts.membership.source {
        return (source != facts.roster.own.id && local.runs_patroni).then_some(Step::StopPostgres);
    }
    if local.data.and_then(|data| data.version).is_some_and(|version| version < facts.membership.version) {
        // The database has been upgraded.
        return facts.primary.is_some().then(|| facts.if_able(Step::RetireData));
    }
    if let Some(problem) = wrong_data(facts, view) {
        return Some(Step::Report(problem));
    }
    if may_replace_data(facts, view) {
        return Some(Step::RetireData);
    }
    if local.runs_patroni { while_running(facts, view) } else { start(facts, view) }
}

/// Another database is never overwritten.
fn wrong_data(facts: &Facts, view: &View) -> Option<String> {
    let Some(data) = facts.local.data else {
        let is_only_copy = facts.membership.members.len() == 1;
        return is_only_copy.then(|| {
            "its only copy of the database is missing. Put database/postgres back, or run `kodiak database restore`"
                .to_owned()
        });
    };
    let is_foreign = data.system_id.zip(view.system_id).is_some_and(|(own, shared)| own != shared);
    is_foreign.then(|| {
        "database/postgres holds another database. Move that folder away, and the node takes a new copy"
            .to_owned()
    })
}

/// The primary and its synchronous standbys have every commit, and this copy is none of them.
fn may_replace_data(facts: &Facts, view: &View) -> bool {
    facts.durations.standby_stuck >= MAX_STUCK
        && facts.local.data.is_some()
        && !facts.local.is_full
        && facts.primary.is_some()
        && !view.is_led_by(&facts.roster.own)
        && !view.synchronous().contains(&facts.label().as_str())
}

fn start(facts: &Facts, view: &View) -> Option<Step> {
    let has_standby = !view.synchronous().is_empty();
    if has_standby && view.is_led_by(&facts.roster.own) {
        // With the lease, Patroni would make this copy the primary again, even if it has been rolled back.
        return Some(Step::ReleaseLeadership);
    }

    let was_primary = view.last_primary() == Some(&facts.label());
    let is_standbys_turn = view.leader.is_none() && facts.durations.without_leader < STANDBYS_FIRST;
    if (was_primary && has_standby && is_standbys_turn) || members::commits(facts).is_some() {
        return None;
    }
    Some(facts.if_able(Step::StartPatroni))
}

fn while_running(facts: &Facts, view: &View) -> Option<Step> {
    if facts.durations.abandoned >= MAX_ABANDONED {
        return Some(Step::Resign);
    }

    let stays =
        |label: &str| view.node(&facts.roster, label).is_some_and(|it| it.standing != Standing::Leaving);
    let has_successor = view.synchronous().into_iter().any(stays);
    let must_hand_over = match &view.leader {
        Some(_) if view.is_led_by(&facts.roster.own) => {
            facts.local.is_full || facts.roster.own.standing == Standing::Leaving
        }
        Some(label) => facts.membership.labelled(label).is_none(),
        None => false,
    };
    if must_hand_over && has_successor {
        return Some(Step::Switchover);
    }

    let is_current = facts.primary.as_ref().is_some_and(|primary| primary.waits_for(&facts.label()));
    (is_current && facts.local.has_old_data).then_some(Step::DeleteOldData)
}
