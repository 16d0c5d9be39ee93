//! Servers, and the host counters that follow them.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write, execute, rows};
use kodiak_service::{Error, Result, values};

use crate::model::guest::{PowerState, ServerId};
use crate::model::host::Claim;
use crate::model::server::Server;
use crate::model::state::{Status, VmState};

/// A server that has not been deleted.
pub async fn get(db: &mut Connection, id: &ServerId) -> Result<Server> {
    let found = Server::get(db, id).await?.filter(|server| !server.deleted);
    found.ok_or_else(|| Error::not_found("server", &**id))
}

pub async fn insert(db: &mut Write, server: &mut Server) -> Result<()> {
    server.derive();
    server.insert(db).await
}

/// Stores a server that was read in this transaction, and moves its claim if its host or size has changed.
pub async fn save(db: &mut Write, server: &mut Server) -> Result<()> {
    server.derive();
    server.updated_at = Timestamp::now();
    let claim = server.claim();
    if claim != server.details.claim {
        count(db, server.details.claim.as_ref(), -1).await?;
        count(db, claim.as_ref(), 1).await?;
        server.details.claim = claim;
    }
    let other = server.other_claim();
    if other != server.details.other_claim {
        count(db, server.details.other_claim.as_ref(), -1).await?;
        count(db, other.as_ref(), 1).await?;
        server.details.other_claim = other;
    }
    server.update(db).await.map(drop)
}

async fn count(db: &mut Write, claim: Option<&Claim>, sign: i64) -> Result<()> {
    let Some(Claim { host, resources }) = claim else { return Ok(()) };
    let sql = "UPDATE compute_hosts SET used_vcpus = used_vcpus + $1, used_memory_mib = used_memory_mib + $2,
        used_disk_gib = used_disk_gib + $3, servers = servers + $4 WHERE name = $5";
    let change =
        values![sign * resources.vcpus, sign * resources.memory_mib, sign * resources.disk_gib, sign, host];
    execute(db, sql, change).await?;
    Ok(())
}

/// The little of a server that lists of a whole host need.
#[derive(Clone, Debug)]
pub struct Summary {
    pub id: ServerId,
    pub vm_state: VmState,
    pub power_state: PowerState,
}

pub async fn on_host(db: &mut Connection, host: &str) -> Result<Vec<Summary>> {
    let sql = "SELECT id, vm_state, power_state FROM compute_servers WHERE host = $1";
    let mut summaries = Vec::new();
    for row in rows(db, sql, values![host]).await? {
        let (id, vm_state, power_state) = (row.get("id")?, row.get("vm_state")?, row.get("power_state")?);
        summaries.push(Summary { id, vm_state, power_state });
    }
    Ok(summaries)
}

/// The servers whose host or other host this is.
pub async fn using_host(db: &mut Connection, host: &str) -> Result<Vec<ServerId>> {
    let sql = "SELECT id FROM compute_servers WHERE host = $1 OR other_host = $1 ORDER BY created_at, id";
    rows(db, sql, values![host]).await?.iter().map(|row| Ok(row.get("id")?)).collect()
}

/// The servers that have two hosts and are in the error state.
pub async fn failed_moves(db: &mut Connection) -> Result<Vec<Server>> {
    Ok(Select::new().and("other_host > ''", Vec::new()).equal("status", Status::Error).all(db).await?)
}

/// The hosts of those of a project's servers that have one.
pub async fn hosts_of(db: &mut Connection, project: &str, ids: &[ServerId]) -> Result<Vec<String>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let servers = Select::<Server>::new().one_of("id", ids).equal("project_id", project).all(db).await?;
    Ok(servers.into_iter().filter_map(|server| server.host).collect())
}

/// Removes servers that were deleted before `time`, with their history.
pub async fn purge(db: &mut Write, time: Timestamp) -> Result<()> {
    let sql = "DELETE FROM compute_servers WHERE deleted = 1 AND created_at < $1 AND terminated_at < $1";
    execute(db, sql, values![time]).await?;
    Ok(())
}
