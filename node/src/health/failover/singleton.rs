//! The verdicts on the routers and the shared address. One node serves each, and any able node can take over.

use serde::Serialize;

use super::{Part, Reports, Verdict, standbys_on};
use crate::finding::Code;
use crate::health::margin::Margin;
use crate::text::printable;

#[derive(Serialize)]
pub(super) struct Roles {
    pub active: Option<String>,
    pub standbys: Vec<String>,
    /// The node that carries the routers' SNAT traffic to the LAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snat: Option<String>,
}

/// What one node says.
struct Candidate<'a> {
    node: &'a str,
    is_active: bool,
    obstacle: Option<&'a str>,
    is_in_maintenance: bool,
}

/// The words and codes of one part.
struct Subject {
    name: String,
    /// The finding when no node serves it.
    down: Code,
    /// How to get a standby.
    cure: &'static str,
}

pub(super) fn routers(reports: &Reports<'_>) -> Option<Part<Roles>> {
    let states = || reports.iter().filter_map(|(node, report)| Some((*node, report.routers.as_ref()?)));
    let range = states().find_map(|(_, state)| state.lan.as_deref());
    let no_lan =
        format!("it lacks the LAN. Run `kodiak lan enable INTERFACE {}` there", range.unwrap_or_default());
    let active_range =
        states().find(|(_, state)| state.is_active).and_then(|(_, state)| state.lan.as_deref());
    let other_range = format!(
        "its LAN range is not {}, as the active node's is. Run `kodiak lan enable` with one range on each node",
        active_range.unwrap_or_default()
    );
    let candidates = states().map(|(node, state)| {
        // Routers without the LAN serve no floating IP.
        let lacks_lan = range.is_some() && state.lan.is_none();
        let obstacle = match state.lan.as_deref().zip(active_range) {
            _ if lacks_lan => Some(no_lan.as_str()),
            Some((own, active)) if own != active => Some(other_range.as_str()),
            _ => state.obstacle.as_deref(),
        };
        // Such a node still takes the routers over if no other one does.
        Candidate { node, is_active: state.is_active && !lacks_lan, obstacle, is_in_maintenance: false }
    });
    let cure = if states().any(|(_, state)| state.has_failover) {
        "Add a machine with `kodiak setup`, or start one that is down"
    } else {
        "Set cluster.ovn_failover on several nodes"
    };
    let subject = Subject { name: "the routers and floating IPs".into(), down: Code::ROUTERS_DOWN, cure };
    let mut part = assess(&subject, &Vec::from_iter(candidates))?;

    part.roles.snat = states().find(|(_, state)| state.carries_snat).map(|(node, _)| node.to_owned());
    if let Some(node) = part.roles.snat.as_ref().filter(|_| part.roles.snat != part.roles.active) {
        part.verdict.line += &format!(", SNAT on {node}");
    }
    Some(part)
}

pub(super) fn address(reports: &Reports<'_>) -> Option<Part<Roles>> {
    let states = || reports.iter().filter_map(|(node, report)| Some((*node, report.address.as_ref()?)));
    let ip = states().next()?.1.ip;
    let candidates = states().map(|(node, state)| Candidate {
        node,
        is_active: state.is_holder,
        obstacle: state.obstacle.as_deref(),
        is_in_maintenance: reports[node].maintenance.is_away(),
    });
    let cure = "Add a machine with `kodiak setup`, or start one that is down";
    let subject = Subject { name: format!("the address {ip}"), down: Code::ADDRESS_DOWN, cure };
    let mut part = assess(&subject, &Vec::from_iter(candidates))?;
    part.verdict.line = format!("{ip} {}", part.verdict.line);
    Some(part)
}

fn assess(Subject { name, down, cure }: &Subject, candidates: &[Candidate<'_>]) -> Option<Part<Roles>> {
    candidates.first()?;
    let active = candidates.iter().find(|it| it.is_active).map(|it| it.node.to_owned());
    let standbys = candidates.iter().filter(|it| !it.is_active && it.obstacle.is_none());
    let standbys: Vec<String> = standbys.map(|it| it.node.to_owned()).collect();

    // These parts keep no state that a disk could lose.
    let spare = if active.is_some() { standbys.len() } else { 0 };
    let mut verdict =
        Verdict { without_outage: Some(Margin { disks: usize::MAX, nodes: spare }), ..Verdict::default() };
    for Candidate { node, obstacle, .. } in
        candidates.iter().filter(|it| !it.is_active && !it.is_in_maintenance)
    {
        let message = obstacle.map(|it| format!("Node {node} cannot take over {name}: {}.", printable(it)));
        verdict
            .findings
            .extend(message.map(|it| Code::STANDBY_UNREADY.finding(it).of_node(node).about(name)));
    }

    match &active {
        None => {
            verdict.line = "on no node".to_owned();
            verdict.findings.push(down.finding(format!("No node serves {name}.")));
        }
        Some(node) => verdict.line = format!("on {node}, {}", standbys_on(&standbys)),
    }
    if let Some(node) = active.as_ref().filter(|_| standbys.is_empty()) {
        verdict.needs.insert(node.clone(), format!("No other node can take over {name}."));
        if candidates.len() == 1 {
            verdict.findings.push(
                Code::NO_FAILOVER.finding(format!("Only {node} can serve {name}. {cure}.")).about(name),
            );
        }
    }
    Some(Part { roles: Roles { active, standbys, snat: None }, verdict })
}
