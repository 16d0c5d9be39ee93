//! Recognises a finding again although its text has changed.
//!
//! Figures, reasons and advice change while a problem lasts, so only the finding's code, node and subject count.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::finding::{Code, Finding, Severity};
use crate::text::printable;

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

fn key(code: &str, subject: &str) -> String {
    format!("{code} {subject}")
}

pub(super) fn problems(findings: &[Finding]) -> Problems {
    let mut problems = Problems::new();
    for finding in findings {
        let names = finding.subject.iter().chain(&finding.node).map(String::as_str);
        let subject = Vec::from_iter(names).join(" ");
        let problem = problems.entry(key(&finding.code, &subject)).or_insert_with(|| Problem {
            severity: finding.severity,
            code: finding.code.clone(),
            node: finding.node.clone(),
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

        // Only some of these servers are named. The finding without a subject counts the rest.
        let unnamed_servers = present.get(&key(Code::HA_SERVER_DOWN.name, ""));
        if self.is(Code::HA_SERVER_DOWN) && unnamed_servers.is_some() {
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

    fn full(node: &str, device: &str, message: &str) -> Finding {
        Code::DEVICE_FULL.finding(message).of_node(node).about(device)
    }

    #[test]
    fn figures_and_reasons_do_not_make_another_problem() {
        assert_eq!(
            problems(&[full("n1", "d1", "It is 91% full."), full("n1", "d1", "It is 97% full.")]).len(),
            1
        );
    }

    #[test]
    fn another_node_or_subject_makes_another_problem_whatever_the_message() {
        let findings =
            [("n1", "d1"), ("n1", "d2"), ("n2", "d1")].map(|(node, device)| full(node, device, "Full."));
        assert_eq!(problems(&findings).len(), 3);
    }

    #[test]
    fn a_server_may_be_among_those_that_are_only_counted() {
        let down = |id: &str| Code::HA_SERVER_DOWN.finding("It is down.").about(id);
        let earlier = problems(&[down("a")]).into_values().next().unwrap();

        assert!(!earlier.is_hidden_by(&problems(&[down("b")])));
        assert!(earlier.is_hidden_by(&problems(&[down("b"), Code::HA_SERVER_DOWN.finding("Also down: 1.")])));
    }

    #[test]
    fn a_finding_of_an_older_release_belongs_to_the_node_that_has_sent_it() {
        let sent =
            r#"{"severity": "degraded", "code": "clock-wrong", "message": "it is late", "procedure": ""}"#;
        let finding: Finding = serde_json::from_str(sent).unwrap();
        assert_eq!(problems(&["n1", "n2"].map(|node| finding.on_node(node))).len(), 2);
    }
}
