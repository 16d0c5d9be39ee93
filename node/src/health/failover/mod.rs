//! What happens to the database, the routers, the shared address and highly available servers when a node fails.

mod database;
mod external;
mod placed;
mod servers;
mod singleton;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

use super::Node;
use super::margin::{Margin, Margins};
use crate::finding::Finding;
use crate::report::{DatabaseState, Report};
pub(crate) use placed::Placed;
pub(super) use servers::{Servers, Services};

/// The report of each node that is up, by name.
type Reports<'a> = BTreeMap<&'a str, &'a Report>;

/// The verdict on all parts. A part that the cloud does not have is `None`.
#[derive(Default, Serialize)]
pub(super) struct Failover {
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<Part<database::Roles>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routers: Option<Part<singleton::Roles>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<Part<singleton::Roles>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    servers: Option<Part<servers::Counts>>,
}

#[derive(Serialize)]
struct Part<R> {
    #[serde(flatten)]
    roles: R,
    #[serde(skip)]
    verdict: Verdict,
}

/// The verdict on one part.
#[derive(Default)]
struct Verdict {
    /// For the status.
    line: String,
    findings: Vec<Finding>,
    /// What would happen without each node that cannot be spared, as a sentence.
    needs: BTreeMap<String, String>,
    /// The failures that the part survives. `None` if it does not depend on the nodes.
    without_outage: Option<Margin>,
    without_data_loss: Option<Margin>,
}

impl Failover {
    pub fn of(nodes: &[Node]) -> Failover {
        let reports = nodes.iter().filter_map(|node| Some((node.name.as_str(), node.report()?)));
        Failover::of_reports(&reports.collect())
    }

    fn of_reports(reports: &Reports<'_>) -> Failover {
        Failover {
            database: database::assess(reports).or_else(|| external::assess(reports)),
            routers: singleton::routers(reports),
            address: singleton::address(reports),
            servers: None,
        }
    }

    /// Adds the part that is not in the reports, because only the database has it.
    pub fn with_servers(self, servers: Option<Servers>) -> Failover {
        Failover { servers: servers.as_ref().and_then(Servers::assess), ..self }
    }

    fn verdicts(&self) -> impl Iterator<Item = (&'static str, &Verdict)> {
        let database = self.database.as_ref().map(|part| ("Database", &part.verdict));
        let routers = self.routers.as_ref().map(|part| ("Routers", &part.verdict));
        let address = self.address.as_ref().map(|part| ("Address", &part.verdict));
        let servers = self.servers.as_ref().map(|part| ("Servers", &part.verdict));
        [database, routers, address, servers].into_iter().flatten()
    }

    pub fn lines(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.verdicts().map(|(label, verdict)| (label, verdict.line.clone()))
    }

    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        self.verdicts().flat_map(|(_, verdict)| verdict.findings.clone())
    }

    /// What would fail without this node.
    pub fn reasons_to_keep(&self, node: &str) -> impl Iterator<Item = String> {
        self.verdicts().filter_map(move |(_, verdict)| verdict.needs.get(node).cloned())
    }

    /// Lowers the margins of the store to those of these parts.
    pub fn limit(&self, margins: &mut Margins) {
        let lower = |margin: &mut Margin, limit: Option<Margin>| {
            let Some(limit) = limit else { return };
            margin.disks = margin.disks.min(limit.disks);
            margin.nodes = margin.nodes.min(limit.nodes);
        };
        for (_, verdict) in self.verdicts() {
            lower(&mut margins.without_outage, verdict.without_outage);
            lower(&mut margins.without_data_loss, verdict.without_data_loss);
        }
    }
}

/// Whether a node reports a PostgreSQL that works.
pub(super) fn has_working_database(nodes: &[Node]) -> bool {
    nodes.iter().filter_map(|node| node.report()?.database.as_ref()).any(|state| match state {
        DatabaseState::Managed(status) => status.accepts_commits(),
        DatabaseState::External(replication) => replication.is_some(),
    })
}

/// For state in the nodes' data directories, each of which can be lost with one disk.
fn disks_or_nodes(failures: usize) -> Option<Margin> {
    Some(Margin { disks: failures, nodes: failures })
}

/// "standbys on n2, n3", or "no standby".
fn standbys_on(nodes: &[String]) -> String {
    match nodes {
        [] => "no standby".to_owned(),
        [node] => format!("standby on {node}"),
        nodes => format!("standbys on {}", nodes.join(", ")),
    }
}
