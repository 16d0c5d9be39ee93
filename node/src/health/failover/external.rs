//! The verdict on an external PostgreSQL, from what its primary says about its standbys.
//!
//! A server is taken to be on a node if it has that node's address. Kodiak cannot see the tool that promotes a standby.

use std::net::IpAddr;

use super::database::Roles;
use super::{Part, Reports, Verdict, disks_or_nodes, standbys_on};
use crate::finding::Code;
use crate::report::{DatabaseState, Replication};

pub(super) fn assess(reports: &Reports<'_>) -> Option<Part<Roles>> {
    let states = reports.values().filter_map(|report| match &report.database {
        Some(DatabaseState::External(state)) => Some(state.as_ref()),
        _ => None,
    });
    // Nodes ask at different times, so the worst response counts.
    let rank = |state: &Option<&Replication>| state.map_or(usize::MAX, |it| it.standbys.len());
    let Some(replication) = states.min_by_key(rank)? else {
        let verdict = Verdict { line: "external, no response".into(), ..Verdict::default() };
        return Some(Part { roles: Roles::default(), verdict });
    };

    let roles = roles(reports, replication);
    let mut verdict = Verdict {
        line: match &roles.primary {
            Some(primary) if !replication.is_hidden => {
                format!("external, primary on {primary}, {}", standbys_on(&roles.standbys))
            }
            _ => "external, standbys unknown".to_owned(),
        },
        ..Verdict::default()
    };

    let has_synchronous = !roles.synchronous.is_empty();
    let problem = match roles.standbys.len() {
        _ if replication.is_hidden => Some(
            "Whether the database has a synchronous standby is unknown. Grant pg_read_all_stats to Kodiak's role.",
        ),
        _ if !has_synchronous => Some(
            "The database has no synchronous standby. Volumes, images and users would be lost or set back with its \
             server.",
        ),
        _ => None,
    };
    verdict.findings.extend(problem.map(|it| Code::DATABASE_UNPROTECTED.finding(it)));
    // A synchronous commit needs two servers, also after a failure.
    let survives_one = has_synchronous && roles.standbys.len() >= 2;
    if has_synchronous && !survives_one {
        let message = "The database has only one standby, and its writes stop if either server fails.";
        verdict.findings.push(Code::NO_FAILOVER.finding(message));
    }

    let on_nodes =
        roles.primary.iter().chain(&roles.synchronous).filter(|it| reports.contains_key(it.as_str()));
    for node in on_nodes {
        verdict.without_outage = disks_or_nodes(usize::from(survives_one));
        verdict.without_data_loss = disks_or_nodes(roles.synchronous.len());
        if !survives_one {
            verdict.needs.insert(node.clone(), "The database on that machine has too few standbys.".into());
        }
    }
    Some(Part { roles, verdict })
}

fn roles(reports: &Reports<'_>, replication: &Replication) -> Roles {
    let name = |address: Option<IpAddr>| {
        // Nodes on loopback share one machine, so such an address names none of them.
        let Some(address) = address.filter(|it| !it.is_loopback()) else { return "localhost".to_owned() };
        let node = reports.iter().find(|(_, report)| report.ip == Some(address));
        node.map_or(address.to_string(), |(node, _)| (*node).to_owned())
    };
    let primary = name(replication.primary);
    let standbys: Vec<String> = replication.standbys.iter().map(|it| name(it.address)).collect();
    Roles {
        managed: false,
        synchronous: replication
            .standbys
            .iter()
            .filter(|it| it.is_synchronous)
            .map(|it| name(it.address))
            .collect(),
        members: std::iter::once(primary.clone()).chain(standbys.clone()).collect(),
        primary: Some(primary),
        standbys,
    }
}
