//! The change log: units that the mechanism driver has yet to apply.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{AssertSqlSafe, Connection, execute, row, rows};
use kodiak_service::{Error, Result, values};

use crate::model::{Key, Kind, NetworkId, ROUTER_GATEWAY, ROUTER_INTERFACE};

const INSERT: &str = "INSERT INTO network_changes (kind, id, token, changed_at)";
const OR_REPLACE: &str =
    "ON CONFLICT (kind, id) DO UPDATE SET token = excluded.token, changed_at = excluded.changed_at";

pub struct Change {
    pub key: Key,
    token: i64,
}

pub async fn record(db: &mut Connection, key: Option<Key>) -> Result<()> {
    let Some(key) = key else { return Ok(()) };
    let sql = format!("{INSERT} VALUES ($1, $2, $3, $4) {OR_REPLACE}");
    execute(
        db,
        AssertSqlSafe(sql),
        values![key.kind as i64, key.id, rand::random::<i64>(), Timestamp::now()],
    )
    .await?;
    execute(db, "UPDATE network_backend SET generation = generation + 1", values![]).await?;
    Ok(())
}

/// A number that grows with every recorded change, for readers that do not consume the log.
pub async fn generation(db: &mut Connection) -> Result<i64> {
    let found = row(db, "SELECT generation FROM network_backend", values![]).await?;
    Ok(found.map(|row| row.get("generation")).transpose()?.unwrap_or(0))
}

/// Records a change of every port and router on a network.
pub async fn record_attached(db: &mut Connection, network: &NetworkId) -> Result<()> {
    let routers = format!("AND device_owner IN ('{ROUTER_INTERFACE}', '{ROUTER_GATEWAY}')");
    for (kind, column, condition) in [(Kind::Port, "id", ""), (Kind::Router, "device_id", routers.as_str())] {
        let select = format!("SELECT DISTINCT $1, {column}, $2, $3 FROM network_ports WHERE network_id = $4");
        let values = values![kind as i64, rand::random::<i64>(), Timestamp::now(), network];
        execute(db, AssertSqlSafe(format!("{INSERT} {select} {condition} {OR_REPLACE}")), values).await?;
    }
    Ok(())
}

/// The next changes, each after the changes that it may depend on.
pub async fn pending(db: &mut Connection, limit: i64) -> Result<Vec<Change>> {
    let sql = "SELECT kind, id, token FROM network_changes ORDER BY kind, id LIMIT $1";
    let mut changes = Vec::new();
    for row in rows(db, sql, values![limit]).await? {
        let number: i64 = row.get("kind")?;
        let kind = Kind::ALL.into_iter().find(|kind| *kind as i64 == number);
        let kind =
            kind.ok_or_else(|| Error::internal(format!("unknown kind {number} in network_changes")))?;
        changes.push(Change { key: Key { kind, id: row.get("id")? }, token: row.get("token")? });
    }
    Ok(changes)
}

/// Removes a change, unless the unit has changed again since it was read.
pub async fn acknowledge(db: &mut Connection, change: &Change) -> Result<()> {
    let sql = "DELETE FROM network_changes WHERE kind = $1 AND id = $2 AND token = $3";
    execute(db, sql, values![change.key.kind as i64, change.key.id, change.token]).await?;
    Ok(())
}

/// Bounds the log while no driver is connected. A driver that connects compares everything anyway.
pub async fn expire(db: &mut Connection, before: Timestamp) -> Result<()> {
    execute(db, "DELETE FROM network_changes WHERE changed_at < $1", values![before]).await?;
    Ok(())
}
