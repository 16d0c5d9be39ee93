//! The verdict on the managed database.
//!
//! It serves while a majority of its members votes in etcd, and a primary has a standby that confirms its commits. A
//! member counts only if its own node says that it works.

use std::collections::BTreeMap;

use kodiak_postgres::{MEMBERS, Role, Status};
use serde::Serialize;

use super::{Part, Reports, Verdict, disks_or_nodes, standbys_on};
use crate::finding::{Code, Finding};
use crate::report::DatabaseState;
use crate::text::printable;

/// The names are those of nodes. An external server on another machine has its address instead.
#[derive(Default, Serialize)]
pub(super) struct Roles {
    pub managed: bool,
    pub primary: Option<String>,
    pub synchronous: Vec<String>,
    pub standbys: Vec<String>,
    pub members: Vec<String>,
}

struct Database<'a> {
    statuses: BTreeMap<&'a str, &'a Status>,
    /// The best-informed of them.
    shared: &'a Status,
}

pub(super) fn assess(reports: &Reports<'_>) -> Option<Part<Roles>> {
    let statuses = reports.iter().filter_map(|(node, report)| match &report.database {
        Some(DatabaseState::Managed(status)) => Some((*node, status)),
        _ => None,
    });
    let statuses: BTreeMap<&str, &Status> = statuses.collect();
    let rank =
        |it: &&Status| (it.primary.is_some(), it.has_quorum, it.role == Role::Primary, it.members.len());
    let shared = statuses.values().copied().max_by_key(rank)?;
    let database = Database { statuses, shared };

    let is_needed = |node: &&String| database.is_up() && !database.survives_without(node);
    let reason = "The database would stop, and with it the APIs and the volumes.";
    let needs: BTreeMap<_, _> =
        shared.members.iter().filter(is_needed).map(|it| (it.clone(), reason.into())).collect();
    let verdict = Verdict {
        line: database.line(),
        findings: database.findings(),
        without_outage: disks_or_nodes(usize::from(database.is_up() && needs.is_empty())),
        without_data_loss: disks_or_nodes(shared.synchronous.len()),
        needs,
    };
    let roles = Roles {
        managed: true,
        primary: shared.primary.clone(),
        synchronous: shared.synchronous.clone(),
        standbys: shared.standbys.clone(),
        members: shared.members.clone(),
    };
    Some(Part { roles, verdict })
}

impl Database<'_> {
    fn is_up(&self) -> bool {
        self.shared.accepts_commits()
    }

    fn votes(&self, node: &str) -> bool {
        self.statuses.get(node).is_some_and(|status| status.votes)
    }

    /// Whether the member has every commit, and its Patroni could act on that.
    fn is_current(&self, node: &str) -> bool {
        match self.statuses.get(node).map(|status| status.role) {
            Some(Role::Primary) => self.shared.primary.as_deref() == Some(node),
            Some(Role::Standby) => self.shared.synchronous.iter().any(|name| name == node),
            _ => false,
        }
    }

    fn survives_without(&self, node: &str) -> bool {
        let members = &self.shared.members;
        let others = || members.iter().filter(|name| *name != node);
        let has_quorum = others().filter(|name| self.votes(name)).count() > members.len() / 2;
        has_quorum && others().filter(|name| self.is_current(name)).count() >= 2
    }

    fn line(&self) -> String {
        match &self.shared.primary {
            Some(primary) => format!("primary on {primary}, {}", standbys_on(&self.shared.synchronous)),
            None => "no primary".to_owned(),
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.outage().map(|it| Code::DATABASE_DOWN.finding(it)));
        for (node, status) in &self.statuses {
            if let Some(problem) = self.problem_of(node, status) {
                let message = format!("Node {node} cannot take over the database: {}.", printable(&problem));
                findings.push(Code::STANDBY_UNREADY.finding(message).of_node(node).about("the database"));
            }
        }

        let add = "Add machines with `kodiak setup`";
        match self.shared.members.as_slice() {
            [node] => findings.push(Code::DATABASE_UNPROTECTED.finding(format!(
                "The database is only on {node}. Changes since its last backup would be lost with that node's data \
                 directory. {add}."
            ))),
            [first, second] => findings.push(Code::NO_FAILOVER.finding(format!(
                "The database is on {first} and {second}, and stops if either fails. {add} until there are {MEMBERS}."
            ))),
            _ => {}
        }
        findings
    }

    fn outage(&self) -> Option<String> {
        let cause = match self.shared {
            status if status.accepts_commits() => return None,
            Status { has_quorum: false, .. } => "No majority of the database's members responds",
            Status { primary: None, .. } => "The database has no primary",
            _ => "The database has no standby to confirm its commits",
        };
        Some(format!(
            "{cause}. A start or a failover takes up to a minute. If nodes are lost for good, run \
             `kodiak database recover`."
        ))
    }

    /// A node that is down has a finding of its own.
    fn problem_of(&self, node: &str, status: &Status) -> Option<String> {
        let is_member = self.shared.members.iter().any(|name| name == node);
        if status.problem.is_some() || !is_member || !self.is_up() {
            return status.problem.clone();
        }
        let problem = match status.role {
            _ if !status.votes => "its etcd does not vote",
            _ if self.is_current(node) => return None,
            Role::Copying => "it is copying the primary",
            Role::Standby => "it has not caught up with the primary",
            _ => "its PostgreSQL or Patroni does not run",
        };
        Some(problem.to_owned())
    }
}
