//! The operator's procedures for the managed database. Each can be repeated after an interruption.

pub mod adoption;
pub mod recovery;
pub mod restore;
pub mod upgrade;

use anyhow::{Context, Result, ensure};
use kodiak_postgres::Status;

use crate::config::settings::Settings;
use crate::database::Managed;
use crate::operator::Operator;
use crate::report::DatabaseState;

/// Another node of the cluster.
struct Peer {
    name: String,
    is_up: bool,
    database: Option<DatabaseState>,
}

impl Peer {
    fn status(&self) -> Option<&Status> {
        match &self.database {
            Some(DatabaseState::Managed(status)) => Some(status),
            _ => None,
        }
    }
}

/// Every node that has started, including this one. Blocks.
fn peers(operator: &Operator) -> Vec<Peer> {
    let statuses = operator.statuses();
    let reports = operator.skipping_failed(&statuses).reports();
    let members = operator.map().members.iter().zip(statuses).zip(reports);
    let peers = members.filter(|((member, _), _)| member.has_started() && !member.is_vacant());
    peers
        .map(|((member, status), report)| Peer {
            name: member.name.clone(),
            is_up: status.is_ok(),
            database: report.database,
        })
        .collect()
}

/// Refuses to give up a member of the database, unless another one has every commit. Blocks.
pub(crate) fn check_departure(operator: &Operator, name: &str) -> Result<()> {
    let peers = peers(operator);
    let statuses = || peers.iter().filter_map(Peer::status);
    let is_member = statuses().any(|status| status.members.iter().any(|member| member == name));
    let is_other = |node: &String| node != name && peers.iter().any(|peer| peer.name == *node && peer.is_up);
    let has_successor =
        statuses().any(|status| status.primary.iter().chain(&status.candidates).any(is_other));
    ensure!(
        !is_member || has_successor,
        "{name} may have the only current copy of the database. Start it, and wait until `kodiak status` names a \
         standby. If it is lost, see `kodiak database recover --help`"
    );
    Ok(())
}

fn require_managed(settings: &Settings) -> Result<Managed> {
    // Files that root creates in the data directory would be unreadable for the node.
    ensure!(
        !rustix::process::geteuid().is_root(),
        "the managed database does not run as root. Run this command as Kodiak's user, as with `sudo -u kodiak`"
    );
    Managed::of(settings)
        .context("this node does not use the managed database: database.url is not \"managed\"")
}
