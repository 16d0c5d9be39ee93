//! What each node still serves for the others.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Maintenance, Question};
use crate::report::MaintenanceState;
use crate::text::count;

/// Well below the timeout of a query between members.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// What would be interrupted if a node stopped now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Duties {
    /// The guests that it runs. `None` if the database has not said.
    pub servers: Option<usize>,
    /// The volumes that it serves to clients other than its own guests. `None` likewise.
    pub volumes: Option<usize>,
    pub routers: bool,
    pub database_primary: bool,
    pub address: bool,
}

impl Duties {
    /// What the node is known to serve.
    pub fn list(&self) -> Vec<String> {
        let counted =
            |number: Option<usize>, noun| number.filter(|number| *number > 0).map(|it| count(it, noun));
        let roles = [
            (self.routers, "the routers"),
            (self.database_primary, "the database's primary"),
            (self.address, "the shared address"),
        ];
        let roles = roles.into_iter().filter(|(has, _)| *has).map(|(_, name)| name.to_owned());
        let volumes = counted(self.volumes, "volume").map(|volumes| format!("{volumes} of other machines"));
        counted(self.servers, "server").into_iter().chain(volumes).chain(roles).collect()
    }

    /// Whether the node is known to serve nothing.
    pub(crate) fn is_nothing(&self) -> bool {
        self.is_known() && self.list().is_empty()
    }

    pub fn is_known(&self) -> bool {
        self.servers.is_some() && self.volumes.is_some()
    }
}

impl fmt::Display for Duties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = self.list();
        list.extend((!self.is_known()).then(|| "an unknown number of servers and volumes".to_owned()));
        f.write_str(&if list.is_empty() { "nothing".to_owned() } else { list.join(", ") })
    }
}

/// One row of `kodiak maintenance status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    pub node: String,
    /// Changes with each start of the node. `None` if the node does not respond.
    pub process: Option<u64>,
    pub version: String,
    #[serde(flatten)]
    pub maintenance: MaintenanceState,
    pub serves: Duties,
    /// Why the node takes no clients.
    pub unready: Option<String>,
    /// What the node finds wrong with itself.
    pub problems: Vec<String>,
}

impl Maintenance {
    /// The status of every member. That of this node is the last.
    pub async fn statuses(&self) -> Vec<NodeStatus> {
        let (own, others) = tokio::join!(self.own_status(), self.ask_others::<NodeStatus>(Question::Status));
        let silent = |node, error: anyhow::Error| NodeStatus {
            node,
            unready: Some(error.to_string()),
            ..NodeStatus::default()
        };
        let others =
            others.into_iter().map(|(name, status)| status.unwrap_or_else(|error| silent(name, error)));
        others.chain([own]).collect()
    }

    pub(super) async fn own_status(&self) -> NodeStatus {
        let report = self.report();
        let (servers, volumes) = timeout(COUNT_TIMEOUT, self.count()).await.ok().and_then(Result::ok).unzip();
        let serves = Duties {
            servers,
            volumes,
            routers: report.routers.as_ref().is_some_and(|routers| routers.is_active),
            database_primary: report.has_primary(self.name()),
            address: report.address.as_ref().is_some_and(|address| address.is_holder),
        };
        let failures = report.failures.keys().map(|device| format!("its device {device} has failed"));
        NodeStatus {
            node: self.name().to_owned(),
            process: Some(self.process),
            version: crate::process::version().to_owned(),
            maintenance: report.maintenance,
            serves,
            unready: report
                .unready
                .or_else(|| self.services().err().map(|_| "its control plane is not running".into())),
            problems: failures.chain(report.problems).collect(),
        }
    }

    async fn count(&self) -> Result<(usize, usize)> {
        let services = self.services()?;
        let servers = match services.hypervisor() {
            Some((compute, host)) => compute.count_guests(host).await?,
            None => 0,
        };
        let volumes = match &services.volumes {
            Some(volumes) => volumes.count_exported_to_others().await?,
            None => 0,
        };
        Ok((servers, volumes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_number_of_servers_is_not_nothing() {
        assert!(!Duties::default().is_nothing());
        assert!(Duties { servers: Some(0), volumes: Some(0), ..Duties::default() }.is_nothing());
    }
}
