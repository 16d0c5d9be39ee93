//! The verdict on the highly available servers. One node's view of the database serves for all.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_compute::{Availability, ServerProblem};
use serde::{Deserialize, Serialize};

use super::{Part, Verdict};
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::config::shared_volumes::is_shared;
use crate::finding::{Code, Finding};
use crate::health::margin::Margin;
use crate::text::{count, printable};

/// Further hosts are only counted.
const MAX_NAMED: usize = 20;
const MAX_IN_LINE: usize = 5;

/// What a node has read from the database. It is JSON, so later releases can add fields.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::health) struct Servers {
    counts: Counts,
    findings: Vec<Finding>,
    /// Why each node may not stop.
    needs: BTreeMap<String, String>,
    /// A server would stay down with its host, or already does.
    lacks_spare: bool,
    /// The nodes on which these servers run.
    nodes: BTreeSet<String>,
}

/// What a member runs of the services that highly available servers need. Releases up to 0.4.0 do not say.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::health) struct Services {
    store_backend: bool,
    volume_api: bool,
    network_api: bool,
}

impl Services {
    /// A standalone node reports none, because nothing can take over from it anyway.
    pub fn of(settings: &Settings) -> Services {
        if settings.cluster.folder.is_none() {
            return Services::default();
        }
        let mut backends = settings.volume.iter().flat_map(|volume| volume.backends.values());
        let has_apis = settings.roles.has(Role::Api);
        Services {
            store_backend: settings.runs_volume_worker() && backends.any(is_shared),
            volume_api: has_apis && settings.volume.is_some(),
            network_api: has_apis && settings.network.is_some(),
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Counts {
    /// Those that should run.
    highly_available: usize,
    running: usize,
    hosts_without_spare: Vec<String>,
}

/// Quotes the name, so that it cannot pass for a part of the message.
fn label(server: &ServerProblem) -> String {
    format!("{:?} ({})", server.name, server.id)
}

impl Servers {
    /// Nothing can take over from a standalone node, so only its joined hosts need a spare.
    pub fn new(mut found: Availability, is_member: bool) -> Servers {
        found.needed_hosts.retain(|host| is_member || host.node.is_none());
        let mut servers = Servers {
            counts: Counts {
                highly_available: found.expected,
                running: found.expected - found.down,
                hosts_without_spare: found.needed_hosts.iter().map(|host| printable(&host.name)).collect(),
            },
            lacks_spare: found.has_stranded_servers || !found.needed_hosts.is_empty(),
            nodes: std::mem::take(&mut found.nodes),
            ..Servers::default()
        };
        servers.add_down_servers(&found);
        servers.add_needed_hosts(&found);
        servers
    }

    fn add_down_servers(&mut self, found: &Availability) {
        for server in &found.down_servers {
            let message =
                format!("Highly available server {} does not run. {}", label(server), server.reason);
            self.findings.push(Code::HA_SERVER_DOWN.finding(printable(&message)).about(&server.id));
        }
        if found.down > found.down_servers.len() {
            let more = count(found.down - found.down_servers.len(), "more highly available server");
            self.findings.push(Code::HA_SERVER_DOWN.finding(format!("Also down: {more}.")));
        }
    }

    fn add_needed_hosts(&mut self, found: &Availability) {
        for (position, host) in found.needed_hosts.iter().enumerate() {
            let message = printable(&format!(
                "Without host {}, highly available server {} would stay down. {}",
                host.name,
                label(&host.server),
                host.server.reason
            ));
            self.findings.extend(
                (position < MAX_NAMED).then(|| Code::NO_SPARE_HOST.finding(&message).about(&host.name)),
            );
            // Anonymous callers can ask whether a node may stop, so they get no names.
            let reason = "A highly available server could not restart on another host. See `kodiak status`.";
            self.needs.extend(host.node.clone().map(|node| (node, reason.to_owned())));
        }
        if found.needed_hosts.len() > MAX_NAMED {
            let more = count(found.needed_hosts.len() - MAX_NAMED, "more host");
            self.findings.push(Code::NO_SPARE_HOST.finding(format!("There is no spare for {more}.")));
        }
    }

    /// Adds the nodes that alone run a service, among those that are `up`.
    ///
    /// Every server needs a backend for its disks. The APIs are needed only to evacuate the failed node's own servers.
    pub fn with_services(mut self, up: &BTreeMap<&str, Services>) -> Servers {
        let only = |runs: fn(&Services) -> bool| {
            let mut nodes = up.iter().filter(|(_, services)| runs(services)).map(|(node, _)| *node);
            nodes.next().filter(|_| nodes.next().is_none())
        };
        let has_servers = |node: &&str| self.nodes.contains(*node);
        let needed = [
            ("a volume backend in the object store", only(|it| it.store_backend)),
            ("the volume API", only(|it| it.volume_api).filter(has_servers)),
            ("the network API", only(|it| it.network_api).filter(has_servers)),
        ];

        for (service, node) in needed {
            let Some(node) = node else { continue };
            let message = format!(
                "Only {node} runs {service}, so highly available servers would stay down without it. Start or add \
                 another node with that service."
            );
            self.findings.push(Code::NO_FAILOVER.finding(message).about(service));
            let reason = format!("Highly available servers need {service}, which no other node runs.");
            self.needs.entry(node.to_owned()).or_insert(reason);
            self.lacks_spare = true;
        }
        self
    }

    /// `None` for a cloud without highly available servers.
    pub(super) fn assess(&self) -> Option<Part<Counts>> {
        let Counts { highly_available, running, hosts_without_spare: hosts } = &self.counts;
        if *highly_available == 0 {
            return None;
        }

        let mut line = format!("{running} of {highly_available} highly available running");
        match hosts.len() {
            0 => {}
            1..=MAX_IN_LINE => line += &format!(", no spare host for {}", hosts.join(", ")),
            number => line += &format!(", no spare for {number} hosts"),
        }
        let verdict = Verdict {
            line,
            findings: self.findings.clone(),
            needs: self.needs.clone(),
            // Only single failures are played through. Servers keep no state that a disk could lose.
            without_outage: Some(Margin { disks: usize::MAX, nodes: usize::from(!self.lacks_spare) }),
            without_data_loss: None,
        };
        Some(Part { roles: self.counts.clone(), verdict })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Services = Services { store_backend: true, volume_api: true, network_api: true };

    /// The nodes that may not stop if a server runs on n1, and n1 and n2 have these services.
    fn needed(first: Services, second: Services) -> Vec<String> {
        let mut found = Availability::default();
        found.expected = 1;
        found.nodes.insert("n1".into());
        let servers = Servers::new(found, true).with_services(&[("n1", first), ("n2", second)].into());

        let verdict = servers.assess().unwrap().verdict;
        assert_eq!(verdict.without_outage.unwrap().nodes == 0, !verdict.needs.is_empty());
        assert_eq!(verdict.findings.len(), verdict.needs.len());
        verdict.needs.into_keys().collect()
    }

    #[test]
    fn the_only_node_with_a_service_may_not_fail() {
        assert!(needed(ALL, ALL).is_empty());
        assert_eq!(needed(Services { store_backend: false, ..ALL }, ALL), ["n2"]);
        for lacking in [Services { volume_api: false, ..ALL }, Services { network_api: false, ..ALL }] {
            assert_eq!(needed(ALL, lacking), ["n1"]);
            assert!(needed(lacking, ALL).is_empty(), "n2 has no server to evacuate");
        }
    }
}
