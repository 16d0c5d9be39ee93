//! What each host last reported.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use kodiak_host::bridge::Report;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Stored, execute, rows};
use kodiak_service::{Result, heartbeat, values};

use crate::model::{Ip, PortId};

/// Tunnel addresses, by host name.
pub type Addresses = BTreeMap<String, Ipv4Addr>;

pub async fn record(db: &mut Connection, host: &str, report: &Report) -> Result<()> {
    let sql = "INSERT INTO network_bridge_hosts (id, tunnel_address, active_ports, reported_at)
        VALUES ($1, $2, $3, $4)
        ON CONFLICT (id) DO UPDATE SET tunnel_address = $2, active_ports = $3, reported_at = $4";
    let address = report.tunnel_address.map(|address| Ip(address.into()));
    let ports: Stored<Vec<String>> = Stored(report.active_ports.iter().cloned().collect());
    execute(db, sql, values![host, address, ports, Timestamp::now()]).await?;
    Ok(())
}

/// Includes silent hosts, because their guests keep running.
pub async fn addresses(db: &mut Connection) -> Result<Addresses> {
    let mut addresses = Addresses::new();
    for row in rows(db, "SELECT id, tunnel_address FROM network_bridge_hosts", values![]).await? {
        let address: Option<Ip> = row.get("tunnel_address")?;
        if let Some(Ip(IpAddr::V4(address))) = address {
            addresses.insert(row.get("id")?, address);
        }
    }
    Ok(addresses)
}

/// Leaves out the ports of silent hosts.
pub async fn active_ports(db: &mut Connection) -> Result<HashSet<PortId>> {
    let mut active = HashSet::new();
    for row in rows(db, "SELECT active_ports, reported_at FROM network_bridge_hosts", values![]).await? {
        if heartbeat::is_up(row.get("reported_at")?) {
            let ports: Stored<Vec<PortId>> = row.get("active_ports")?;
            active.extend(ports.0);
        }
    }
    Ok(active)
}
