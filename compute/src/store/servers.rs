//! Servers, and the counters of hosts and projects that follow them.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{AssertSqlSafe, Bind, Connection, Record, Select, Write, execute, rows};
use kodiak_service::{Error, Result, audit, values};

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
    count_usage(db, server, Usage::default()).await?;
    audit::name_created(&server.id, &server.name);
    server.insert(db).await
}

/// Stores a server that was read in this transaction, and moves its claim if its host or size has changed.
pub async fn save(db: &mut Write, server: &mut Server) -> Result<()> {
    let counted = Usage::of(server);
    server.derive();
    count_usage(db, server, counted).await?;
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

/// What a server counts against its project's quotas, by its derived columns.
#[derive(Clone, Copy, PartialEq, Default)]
struct Usage {
    instances: i64,
    cores: i64,
    ram: i64,
}

impl Usage {
    fn of(server: &Server) -> Usage {
        match server.deleted {
            true => Usage::default(),
            false => Usage { instances: 1, cores: server.vcpus, ram: server.memory_mib },
        }
    }
}

async fn count_usage(db: &mut Write, server: &Server, counted: Usage) -> Result<()> {
    let now = Usage::of(server);
    if now == counted {
        return Ok(());
    }
    let sql = "INSERT INTO compute_usage (project_id, instances, cores, ram) VALUES ($1, $2, $3, $4)
        ON CONFLICT (project_id) DO UPDATE SET instances = compute_usage.instances + excluded.instances,
            cores = compute_usage.cores + excluded.cores, ram = compute_usage.ram + excluded.ram";
    let change = values![
        server.project_id,
        now.instances - counted.instances,
        now.cores - counted.cores,
        now.ram - counted.ram
    ];
    execute(db, sql, change).await?;
    Ok(())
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

/// The servers that wait to return to this host after its maintenance.
pub async fn away_from(db: &mut Connection, host: &str) -> Result<Vec<ServerId>> {
    let select = Select::<Server>::new().and("deleted = 0 AND details LIKE ?", values![r#"%"home":%"#]);
    let servers = select.order("created_at, id".into()).all(db).await?;
    Ok(servers.into_iter().filter(|it| it.details.home.as_deref() == Some(host)).map(|it| it.id).collect())
}

/// Where a server is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Placed {
    /// Its ID.
    pub server: String,
    /// Its host.
    pub host: String,
    /// Whether it has neither an action in progress nor a second host.
    pub is_idle: bool,
}

pub async fn placed(db: &mut Connection, ids: &[String]) -> Result<Vec<Placed>> {
    let mut found = Vec::new();
    for ids in ids.chunks(500) {
        let places: Vec<String> = (1..=ids.len()).map(|number| format!("${number}")).collect();
        let sql = format!(
            "SELECT id, host, other_host, task_state FROM compute_servers WHERE host IS NOT NULL AND id IN ({})",
            places.join(", ")
        );
        for row in rows(db, AssertSqlSafe(sql), ids.iter().map(Bind::bind).collect()).await? {
            let other_host: Option<String> = row.get("other_host")?;
            let task: Option<String> = row.get("task_state")?;
            let is_idle = other_host.is_none() && task.is_none();
            found.push(Placed { server: row.get("id")?, host: row.get("host")?, is_idle });
        }
    }
    Ok(found)
}

/// The servers that have two hosts and are in the error state.
pub async fn failed_moves(db: &mut Connection) -> Result<Vec<Server>> {
    Ok(Select::new().and("other_host > ''", Vec::new()).equal("status", Status::Error).all(db).await?)
}

/// A project's servers, including deleted ones, the most recently changed first.
pub async fn recently_changed(db: &mut Connection, project: &str, limit: i64) -> Result<Vec<Server>> {
    Ok(Select::new()
        .equal("project_id", project)
        .order("updated_at DESC".into())
        .limit(limit)
        .all(db)
        .await?)
}

/// The servers that may have this metadata key.
pub async fn mentioning(db: &mut Connection, key: &str) -> Result<Vec<ServerId>> {
    let sql = "SELECT id FROM compute_servers WHERE deleted = 0 AND details LIKE $1";
    let pattern = format!("%\"{key}\"%");
    rows(db, sql, values![pattern]).await?.iter().map(|row| Ok(row.get("id")?)).collect()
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

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::model::flavor::Flavor;
    use crate::model::server::Details;
    use crate::store::MIGRATIONS;

    #[tokio::test]
    async fn the_usage_of_servers_from_before_the_counters_is_counted() {
        on_each_database(async |database| {
            database.migrate("compute", &MIGRATIONS[..4]).await.unwrap();
            let mut db = database.write().await.unwrap();
            let flavor = Flavor::get(&mut db, "3").await.unwrap().unwrap();
            for vm_state in [VmState::Active, VmState::Stopped, VmState::Deleted] {
                let mut server =
                    Server { vm_state, ..Server::new("p", "u", "old", Details::new(flavor.clone())) };
                server.derive();
                server.insert(&mut db).await.unwrap();
            }
            db.commit().await.unwrap();
            database.migrate("compute", MIGRATIONS).await.unwrap();
            let sql = "SELECT instances, cores, ram FROM compute_usage WHERE project_id = 'p'";
            let usage = rows(&mut database.read().await.unwrap(), sql, Vec::new()).await.unwrap();
            assert_eq!(
                ["instances", "cores", "ram"].map(|name| usage[0].get::<i64>(name).unwrap()),
                [2, 4, 8192]
            );
        })
        .await;
    }
}
