//! Tracks the gateways that may still have connections of a removed host.
//!
//! A gateway cannot tell a partition from a database outage, in which its tunnels must stay open. So a removal is complete
//! only when each gateway has confirmed it or has stopped. No timeout replaces that.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, DbError, Row, Write, execute, rows};
use kodiak_service::{Result, values};

/// A removal that one gateway has not confirmed.
pub struct Pending {
    pub gateway: String,
    pub host: String,
    /// Distinguishes the removals of a host that has joined again.
    session: i64,
}

/// Call after revoking the key, in the same transaction. A gateway of an older release has only a heartbeat.
pub async fn request(db: &mut Write, host: &str) -> Result<()> {
    let sql = "INSERT INTO compute_revocations (gateway, host, session)
        SELECT running.address, i.name, i.session FROM compute_host_identities i, (
            SELECT address FROM compute_gateway_states WHERE stopped_at IS NULL
            UNION SELECT g.address FROM compute_gateways g LEFT JOIN compute_gateway_states s ON s.address = g.address
                WHERE s.stopped_at IS NULL OR s.stopped_at < g.seen_at
        ) running WHERE i.name = $1 ON CONFLICT DO NOTHING";
    execute(db, sql, values![host]).await?;
    Ok(())
}

pub async fn pending(db: &mut Connection) -> Result<Vec<Pending>> {
    let sql = "SELECT gateway, host, session FROM compute_revocations";
    let read = |row: &Row| {
        Ok(Pending { gateway: row.get("gateway")?, host: row.get("host")?, session: row.get("session")? })
    };
    Ok(rows(db, sql, values![]).await?.iter().map(read).collect::<Result<_, DbError>>()?)
}

pub async fn confirm(db: &mut Write, done: &Pending) -> Result<()> {
    let sql = "DELETE FROM compute_revocations WHERE gateway = $1 AND host = $2 AND session = $3";
    execute(db, sql, values![done.gateway, done.host, done.session]).await?;
    Ok(())
}

pub async fn is_gateway(db: &mut Connection, address: &str) -> Result<bool> {
    let sql = "SELECT address FROM compute_gateway_states WHERE address = $1
        UNION SELECT gateway FROM compute_revocations WHERE gateway = $1";
    Ok(!rows(db, sql, values![address]).await?.is_empty())
}

/// Whether it has sent a heartbeat after `since`, and has not stopped afterwards.
pub async fn was_running(db: &mut Connection, address: &str, since: Timestamp) -> Result<bool> {
    let sql =
        "SELECT g.address FROM compute_gateways g LEFT JOIN compute_gateway_states s ON s.address = g.address
        WHERE g.address = $1 AND g.seen_at > $2 AND (s.stopped_at IS NULL OR s.stopped_at < g.seen_at)";
    Ok(!rows(db, sql, values![address, since]).await?.is_empty())
}

pub async fn mark_running(db: &mut Write, gateway: &str) -> Result<()> {
    set_stopped_at(db, gateway, None).await
}

/// Removals do not wait for the gateway until its next heartbeat.
pub async fn mark_stopped(db: &mut Write, gateway: &str) -> Result<()> {
    execute(db, "DELETE FROM compute_revocations WHERE gateway = $1", values![gateway]).await?;
    set_stopped_at(db, gateway, Some(Timestamp::now())).await
}

async fn set_stopped_at(db: &mut Write, gateway: &str, at: Option<Timestamp>) -> Result<()> {
    let sql = "INSERT INTO compute_gateway_states (address, stopped_at) VALUES ($1, $2)
        ON CONFLICT (address) DO UPDATE SET stopped_at = $2";
    execute(db, sql, values![gateway, at]).await?;
    Ok(())
}
