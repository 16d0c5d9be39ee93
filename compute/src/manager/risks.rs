//! What `kodiak status` reports about servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Select, row};
use kodiak_service::schedule::Made;
use kodiak_service::{Result, values};

use super::drain::MAINTENANCE;
use crate::model::action::Action;
use crate::model::backup;
use crate::model::host::Service;
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};

/// A backup may wait this long for a busy server before the schedule counts as stopped.
const GRACE: Duration = Duration::from_secs(6 * 3600);
/// The servers whose backups one query reads.
const BATCH: usize = 500;

/// The servers of the whole cloud that are at risk.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Risks {
    /// The number of servers with a root disk or an ephemeral disk on their host.
    pub local_servers: usize,
    /// Why a server's schedule creates no backups, by server ID.
    pub stopped_schedules: BTreeMap<String, String>,
    /// The nodes whose hosts are disabled for maintenance. A node that is off cannot say so itself.
    pub nodes_in_maintenance: BTreeSet<String>,
    /// The names of the running servers of the LAN whose host is not attached to it, by host.
    pub servers_without_lan: BTreeMap<String, Vec<String>>,
}

/// Reads the risks from the service's tables.
pub fn risks(database: &Database) -> BoxFuture<'_, Result<Risks>> {
    Box::pin(async move {
        let mut db = database.read().await?;
        let mut risks = Risks::default();
        let sql = "SELECT COUNT(*) AS number FROM compute_servers WHERE deleted = 0 AND host IS NOT NULL
            AND (root_image_id IS NOT NULL OR flavor_id IN (SELECT id FROM compute_flavors WHERE ephemeral_gib > 0))";
        if let Some(found) = row(&mut db, sql, values![]).await? {
            risks.local_servers = found.get::<i64>("number")? as usize;
        }

        let disabled = Select::<Service>::new().equal("disabled_reason", MAINTENANCE).all(&mut db).await?;
        risks.nodes_in_maintenance = disabled.into_iter().filter_map(|service| service.node).collect();

        risks.servers_without_lan = servers_without_lan(&mut db).await?;

        let pattern = format!("%\"{}\"%", backup::SCHEDULE);
        let scheduled = Select::<Server>::new().and("deleted = 0 AND details LIKE ?", values![pattern]);
        let mut servers = scheduled.all(&mut db).await?;
        // A shelved server does not change.
        servers.retain(|server| server.vm_state != VmState::Shelved && !server.has_failed_to_launch());
        for batch in servers.chunks(BATCH) {
            let backups = newest_backups(&mut db, batch).await?;
            for server in batch {
                let own: Vec<&Action> =
                    backups.iter().filter(|action| action.server_id == server.id).collect();
                risks
                    .stopped_schedules
                    .extend(why_stopped(server, &own).map(|why| (server.id.to_string(), why)));
            }
        }
        Ok(risks)
    })
}

async fn servers_without_lan(db: &mut Connection) -> Result<BTreeMap<String, Vec<String>>> {
    let is_stranded = "deleted = 0 AND details LIKE ? AND host IN (SELECT name FROM compute_hosts WHERE inventory NOT LIKE ?)";
    let patterns = values![r#"%"is_on_lan":true%"#, r#"%"has_lan":true%"#];
    let mut by_host = BTreeMap::<String, Vec<String>>::new();
    for server in Select::<Server>::new().and(is_stranded, patterns).all(db).await? {
        if server.vm_state == VmState::Active && server.details.nics.iter().any(|nic| nic.is_on_lan) {
            by_host.entry(server.host.unwrap_or_default()).or_default().push(server.name);
        }
    }
    Ok(by_host)
}

/// Each server's last backup that has ended, preceded by any that is running.
async fn newest_backups(db: &mut Connection, servers: &[Server]) -> Result<Vec<Action>> {
    let ids: Vec<String> = servers.iter().map(|server| server.id.to_string()).collect();
    let is_newest = "NOT EXISTS (SELECT 1 FROM compute_actions later WHERE later.server_id = compute_actions.server_id
        AND later.number > compute_actions.number AND later.name = compute_actions.name AND later.pending = 0)";
    let backups =
        Select::<Action>::new().one_of("server_id", ids).equal("name", Verb::ScheduledBackup.name());
    Ok(backups.and(is_newest, values![]).order("number DESC".into()).all(db).await?)
}

fn why_stopped(server: &Server, newest: &[&Action]) -> Option<String> {
    let deadline = Timestamp::now().before(GRACE);
    // The schedule `none` is never due.
    let schedule = backup::schedule(server).filter(|schedule| schedule.is_due(&[], deadline))?;
    if let Some(failure) = newest.iter().find_map(|action| action.failure.as_ref()) {
        return Some(failure.0.message.clone());
    }

    let last = newest.first().map_or(server.updated_at, |action| action.created_at);
    let is_overdue = last < deadline && schedule.is_due(&[Made::new(String::new(), last, None)], deadline);
    is_overdue.then(|| format!("No backup has started since {last}."))
}
