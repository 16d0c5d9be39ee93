//! The verdict on the highly available servers. One node's view of the database serves for all.

use std::collections::BTreeMap;

use kodiak_compute::{Availability, ServerProblem};
use serde::{Deserialize, Serialize};

use super::{Part, Verdict};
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
            self.findings.push(Code::HA_SERVER_DOWN.finding(printable(&message)));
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
            self.findings.extend((position < MAX_NAMED).then(|| Code::NO_SPARE_HOST.finding(&message)));
            // Anonymous callers can ask whether a node may stop, so they get no names.
            let reason = "A highly available server could not restart on another host. See `kodiak status`.";
            self.needs.extend(host.node.clone().map(|node| (node, reason.to_owned())));
        }
        if found.needed_hosts.len() > MAX_NAMED {
            let more = count(found.needed_hosts.len() - MAX_NAMED, "more host");
            self.findings.push(Code::NO_SPARE_HOST.finding(format!("There is no spare for {more}.")));
        }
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
