//! The state of the drivers themselves: which one the cloud uses, and which process runs it.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{AssertSqlSafe, Connection, Record, Select, execute, row, rows};
use kodiak_service::{Result, values};

use crate::model::Agent;

/// The primary driver of the last start.
pub async fn driver(db: &mut Connection) -> Result<Option<String>> {
    let found = row(db, "SELECT driver FROM network_backend", values![]).await?;
    Ok(found.map(|row| row.get("driver")).transpose()?)
}

pub async fn set_driver(db: &mut Connection, driver: &str) -> Result<()> {
    let sql = "INSERT INTO network_backend (id, driver, generation) VALUES (1, $1, 0)
        ON CONFLICT (id) DO UPDATE SET driver = excluded.driver";
    execute(db, sql, values![driver]).await?;
    Ok(())
}

pub async fn agent_on(db: &mut Connection, host: &str) -> Result<Option<Agent>> {
    Ok(Select::new().equal("host", host).first(db).await?)
}

pub async fn forget_agents(db: &mut Connection) -> Result<()> {
    execute(db, "DELETE FROM network_agents", values![]).await?;
    Ok(())
}

pub async fn count<R: Record>(db: &mut Connection) -> Result<i64> {
    let sql = format!("SELECT COUNT(*) AS total FROM {}", R::TABLE);
    let found = row(db, AssertSqlSafe(sql), values![]).await?;
    Ok(found.map(|row| row.get("total")).transpose()?.unwrap_or(0))
}

/// Whether a process other than `holder` has the lease.
pub async fn is_leased(db: &mut Connection, name: &str, holder: &str) -> Result<bool> {
    let sql = "SELECT name FROM network_leases WHERE name = $1 AND holder <> $2 AND expires_at > $3";
    Ok(row(db, sql, values![name, holder, Timestamp::now()]).await?.is_some())
}

/// Takes or renews a lease. Returns false if another process has it.
pub async fn lease(db: &mut Connection, name: &str, holder: &str, duration: Duration) -> Result<bool> {
    let sql = "INSERT INTO network_leases (name, holder, expires_at) VALUES ($1, $2, $3)
        ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at
        WHERE network_leases.holder = excluded.holder OR network_leases.expires_at <= $4";
    let now = Timestamp::now();
    Ok(execute(db, sql, values![name, holder, now.after(duration), now]).await? > 0)
}

pub async fn holder(db: &mut Connection, name: &str) -> Result<Option<String>> {
    let found = row(db, "SELECT holder FROM network_leases WHERE name = $1", values![name]).await?;
    Ok(found.map(|row| row.get("holder")).transpose()?)
}

/// Gives up a lease, if `holder` has it.
pub async fn release(db: &mut Connection, name: &str, holder: &str) -> Result<()> {
    execute(db, "DELETE FROM network_leases WHERE name = $1 AND holder = $2", values![name, holder]).await?;
    Ok(())
}

const MEMBER_LEASE: &str = "gateway member ";
/// It outlasts any outage, because a node whose Kodiak is stopped still serves its floating IPs.
const MEMBERSHIP_DURATION: Duration = Duration::from_hours(90 * 24);

/// A control node whose chassis can be a gateway of the built-in provider network.
pub struct GatewayMember {
    pub chassis: String,
    pub tunnel_address: String,
    /// When its Kodiak last renewed the membership.
    pub seen_at: Timestamp,
}

/// Records that the chassis with this name and tunnel address belongs to a control node. A joined host cannot write this.
pub async fn join_gateway_members(db: &mut Connection, chassis: &str, address: &str) -> Result<()> {
    let member = format!("{chassis} {address}");
    lease(db, &format!("{MEMBER_LEASE}{member}"), &member, MEMBERSHIP_DURATION).await.map(drop)
}

pub async fn gateway_members(db: &mut Connection) -> Result<Vec<GatewayMember>> {
    let sql = "SELECT holder, expires_at FROM network_leases WHERE name LIKE $1 AND expires_at > $2";
    let mut members = Vec::new();
    for row in rows(db, sql, values![format!("{MEMBER_LEASE}%"), Timestamp::now()]).await? {
        let holder: String = row.get("holder")?;
        let seen_at = row.get::<Timestamp>("expires_at")?.before(MEMBERSHIP_DURATION);
        if let Some((chassis, address)) = holder.rsplit_once(' ') {
            members.push(GatewayMember { chassis: chassis.into(), tunnel_address: address.into(), seen_at });
        }
    }
    Ok(members)
}
