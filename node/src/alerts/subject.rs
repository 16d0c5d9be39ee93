//! Recognises a finding again although its text has changed.
//!
//! Findings come from nodes of several releases, and have only a code and a message. The message's first clause names
//! what is affected. Figures, reasons and advice, which change while a problem lasts, are left out.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::finding::{Code, Finding, Severity};
use crate::text::printable;

/// The word after one of these is a name.
const NOUNS: [&str; 6] = ["node", "device", "backend", "volume", "server", "host"];
const MAX_MESSAGES: usize = 5;
const MAX_MESSAGE_CHARS: usize = 600;

/// Their sources are the reports of whichever nodes respond, so no other fault can hide them.
const ALWAYS_KNOWN: [Code; 5] =
    [Code::NODE_DOWN, Code::NO_QUORUM, Code::DATABASE_DOWN, Code::ADDRESS_DOWN, Code::ROUTERS_DOWN];
/// Any other finding that concerns no single node is taken to need the database.
const OF_STORE: [Code; 7] = [
    Code::OBJECTS_LOST,
    Code::OBJECTS_DAMAGED,
    Code::REPAIR_PENDING,
    Code::TOO_FEW_DEVICES,
    Code::WEAK_METADATA,
    Code::TRANSFER_FAILING,
    Code::MOVE_FAILING,
];
const OF_NODES_FROM_DATABASE: [Code; 3] =
    [Code::DATABASE_DAMAGED, Code::LOCAL_STATE, Code::VOLUME_WRITES_PENDING];

/// The findings with one code and one subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Problem {
    pub severity: Severity,
    pub code: String,
    /// The node that it concerns, if any.
    pub node: Option<String>,
    pub messages: Vec<String>,
    pub procedure: String,
}

/// The problems of one assessment, by their code and subject.
pub(super) type Problems = BTreeMap<String, Problem>;

pub(super) fn problems(findings: &[Finding]) -> Problems {
    let mut problems = Problems::new();
    for finding in findings {
        let names = names(&finding.message);
        let subject = Vec::from_iter(names.iter().map(|(_, name)| *name)).join(" ");
        let node = names.iter().find(|(noun, _)| noun.eq_ignore_ascii_case("node"));
        let problem = problems.entry(format!("{} {subject}", finding.code)).or_insert_with(|| Problem {
            severity: finding.severity,
            code: finding.code.clone(),
            node: node.map(|(_, name)| (*name).to_owned()),
            messages: Vec::new(),
            procedure: finding.procedure.clone(),
        });
        if problem.messages.len() < MAX_MESSAGES {
            problem.messages.push(shortened(&printable(&finding.message), MAX_MESSAGE_CHARS));
        }
    }
    problems
}

pub(super) fn shortened(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The names in the first clause, each with its noun. A quoted name needs none.
fn names(message: &str) -> Vec<(&str, &str)> {
    let own = message.strip_prefix("Node ").and_then(|rest| rest.split_once(": "));
    let own = own.filter(|(node, _)| !node.contains(' '));
    let mut names = Vec::from_iter(own.map(|(node, _)| ("node", node)));

    let text = own.map_or(message, |(_, rest)| rest);
    let end = [" (", ": ", ". ", ", "].iter().filter_map(|mark| text.find(mark)).min();
    let clause = &text[..end.unwrap_or(text.len())];
    names.extend(clause.split('"').skip(1).step_by(2).map(|name| ("", name)));

    let words = Vec::from_iter(std::iter::once("").chain(clause.split(' ')));
    for [before, noun, name] in words.array_windows() {
        // "1 server has" and "No node serves" name nothing.
        let is_counted = before.parse::<u64>().is_ok() || ["No", "no", "a", "running"].contains(before);
        if !is_counted && !name.starts_with('"') && NOUNS.iter().any(|it| noun.eq_ignore_ascii_case(it)) {
            names.push((*noun, name.trim_end_matches('.')));
        }
    }
    names
}

impl Problem {
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name
    }

    fn is_any(&self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.is(*code))
    }

    /// Whether the `present` problems may be why an assessment lacks this one. Stopping a node repairs none of its disks.
    pub fn is_hidden_by(&self, present: &Problems) -> bool {
        if self.is_any(&ALWAYS_KNOWN) {
            return false;
        }
        // Some of these are only assessed while nothing else is wrong.
        if self.severity == Severity::Unprotected
            && present.values().any(|it| it.severity >= Severity::Degraded)
        {
            return true;
        }

        let anywhere = |code| present.values().any(|other| other.is(code));
        let here = |code| present.values().any(|other| other.is(code) && other.node == self.node);
        match &self.node {
            Some(_) if here(Code::NODE_DOWN) => true,
            // The node has responded, and only its database has not.
            Some(_) if here(Code::CONTROL_PLANE_DOWN) => self.is_any(&OF_NODES_FROM_DATABASE),
            Some(_) => here(Code::STATE_UNKNOWN),
            None if self.is_any(&OF_STORE) => anywhere(Code::NO_QUORUM) || here(Code::STATE_UNKNOWN),
            None => anywhere(Code::STATE_UNKNOWN) || anywhere(Code::DATABASE_DOWN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(first: &str, second: &str) -> usize {
        problems(&[first, second].map(|message| Code::NODE_PROBLEM.finding(message))).len()
    }

    #[test]
    fn figures_and_reasons_do_not_make_another_problem() {
        for (first, second) in [
            (
                "Node n2 is down (connection refused). Start it.",
                "Node n2 is down (node n3 timed out). Start it.",
            ),
            (
                "Device d1 of node n1 is 91% full. Delete.",
                "Device d1 of node n1 is 97% full and can refuse writes.",
            ),
            (
                "Requests to 1 partition fail. Bring back the nodes.",
                "Requests to 9 partitions fail. No disk is down.",
            ),
            ("The local disks of 1 server have no replica.", "The local disks of 2 servers have no replica."),
            (
                "Node n1: the control plane is down: \"a\".",
                "Node n1: the control plane is down: host b is gone.",
            ),
            ("Backend fast is down, so its 1 volume cannot", "Backend fast is down, so its 2 volumes cannot"),
        ] {
            assert_eq!(count(first, second), 1, "{first}");
        }
    }

    #[test]
    fn another_name_makes_another_problem() {
        for (first, second) in [
            ("Node n2 is down (refused).", "Node n3 is down (refused)."),
            ("Node 1: its clock is wrong.", "Node 2: its clock is wrong."),
            ("Device d1 of node n1 has failed: EIO.", "Device d2 of node n1 has failed: EIO."),
            ("Device d1 of node n1 has failed: EIO.", "Device d1 of node n2 has failed: EIO."),
            ("The import of \"a b\" has failed.", "The import of \"a c\" has failed."),
            (
                "The backup schedule of volume 1f has stopped.",
                "The backup schedule of volume 2e has stopped.",
            ),
        ] {
            assert_eq!(count(first, second), 2, "{first}");
        }
    }
}
