//! Ports, and the tables that index their addresses and security groups.

use std::collections::BTreeSet;

use kodiak_service::db::{AssertSqlSafe, Bind, Connection, Select, execute, row, rows};
use kodiak_service::{Result, values};

use super::changes;
use crate::model::{
    FLOATING_IP, Ip, Key, Kind, Mac, Network, NetworkId, Port, PortId, SecurityGroupId, Status, SubnetId,
};

pub(super) async fn index(db: &mut Connection, port: &Port, is_new: bool) -> Result<()> {
    if !is_new {
        execute(db, "DELETE FROM network_addresses WHERE port_id = $1", values![port.id]).await?;
        execute(db, "DELETE FROM network_port_groups WHERE port_id = $1", values![port.id]).await?;
    }
    for fixed in port.fixed_ips.iter() {
        let sql = "INSERT INTO network_addresses (subnet_id, ip_address, port_id) VALUES ($1, $2, $3)";
        execute(db, sql, values![fixed.subnet_id, fixed.ip_address, port.id]).await?;
    }
    for group in port.security_groups.iter() {
        let sql = "INSERT INTO network_port_groups (port_id, group_id) VALUES ($1, $2)";
        execute(db, sql, values![port.id, group]).await?;
    }
    Ok(())
}

/// Logs a change of each port that reserves one of this port's old or new allowed address pairs.
pub(super) async fn record_virtual_ips(db: &mut Connection, old: Option<&Port>, port: &Port) -> Result<()> {
    let addresses: BTreeSet<Ip> = old.into_iter().chain([port]).flat_map(Port::paired_addresses).collect();
    for address in addresses {
        let sql = "SELECT port_id FROM network_addresses
            WHERE ip_address = $1 AND subnet_id IN (SELECT id FROM network_subnets WHERE network_id = $2)";
        if let Some(found) = row(db, sql, values![address, port.network_id]).await? {
            changes::record(db, Some(Key { kind: Kind::Port, id: found.get("port_id")? })).await?;
        }
    }
    Ok(())
}

/// The ports of a network that have allowed address pairs.
pub async fn with_pairs(db: &mut Connection, network: &NetworkId) -> Result<Vec<Port>> {
    Ok(on(network).and("allowed_address_pairs <> ?", values!["[]"]).all(db).await?)
}

/// The MTUs of the networks that a router has ports on.
pub async fn router_mtus(db: &mut Connection, router: &str) -> Result<Vec<i64>> {
    let sql =
        "SELECT mtu FROM networks WHERE id IN (SELECT network_id FROM network_ports WHERE device_id = $1
        AND device_owner IN ('network:router_interface', 'network:router_gateway'))";
    Ok(rows(db, sql, values![router]).await?.iter().map(|row| row.get("mtu")).collect::<Result<_, _>>()?)
}

/// The port that has this address.
pub async fn holder(db: &mut Connection, subnet: &SubnetId, address: Ip) -> Result<Option<PortId>> {
    let sql = "SELECT port_id FROM network_addresses WHERE subnet_id = $1 AND ip_address = $2";
    Ok(row(db, sql, values![subnet, address]).await?.map(|row| row.get("port_id")).transpose()?)
}

/// The allocated addresses of a subnet: all of them, or those in `among`, which must not be empty.
pub async fn allocated(db: &mut Connection, subnet: &SubnetId, among: Option<&[Ip]>) -> Result<BTreeSet<Ip>> {
    let mut sql = "SELECT ip_address FROM network_addresses WHERE subnet_id = $1".to_owned();
    let mut values = values![subnet];
    if let Some(among) = among {
        let places: Vec<String> = (0..among.len()).map(|at| format!("${}", at + 2)).collect();
        sql += &format!(" AND ip_address IN ({})", places.join(", "));
        values.extend(among.iter().map(Bind::bind));
    }
    let found = rows(db, AssertSqlSafe(sql), values).await?;
    Ok(found.iter().map(|row| row.get("ip_address")).collect::<Result<_, _>>()?)
}

pub async fn is_mac_in_use(db: &mut Connection, network: &NetworkId, mac: Mac) -> Result<bool> {
    let sql = "SELECT id FROM network_ports WHERE mac_address = $1 AND network_id = $2";
    Ok(row(db, sql, values![mac, network]).await?.is_some())
}

pub async fn is_group_in_use(db: &mut Connection, group: &SecurityGroupId) -> Result<bool> {
    let sql = "SELECT port_id FROM network_port_groups WHERE group_id = $1 LIMIT 1";
    Ok(row(db, sql, values![group]).await?.is_some())
}

fn on(network: &NetworkId) -> Select<Port> {
    Select::new().equal("network_id", network)
}

pub async fn all_on(db: &mut Connection, network: &NetworkId) -> Result<Vec<Port>> {
    Ok(on(network).all(db).await?)
}

pub async fn owned_by(db: &mut Connection, network: &NetworkId, device_owner: &str) -> Result<Vec<Port>> {
    // Sorting by id would let the database prefer the index that reads every port of the network.
    Ok(on(network).equal("device_owner", device_owner).order("created_at, id".into()).all(db).await?)
}

/// Whether the network has ports other than those of floating IPs.
pub async fn is_network_in_use(db: &mut Connection, network: &NetworkId) -> Result<bool> {
    Ok(on(network).and("device_owner <> ?", values![FLOATING_IP]).first(db).await?.is_some())
}

pub async fn has_foreign_ports(db: &mut Connection, network: &Network) -> Result<bool> {
    let foreign = on(&network.id).and("project_id NOT IN (?, '')", values![network.meta.project_id]);
    let not_granted =
        "project_id NOT IN (SELECT target_project FROM network_rbac_policies WHERE network_id = ?)";
    Ok(foreign.and(not_granted, values![network.id]).first(db).await?.is_some())
}

pub async fn has_port_of(db: &mut Connection, network: &NetworkId, project: &str) -> Result<bool> {
    Ok(on(network).equal("project_id", project).first(db).await?.is_some())
}

pub async fn in_subnet(db: &mut Connection, subnet: &SubnetId, limit: i64) -> Result<Vec<Port>> {
    let condition = "id IN (SELECT port_id FROM network_addresses WHERE subnet_id = ?)";
    Ok(Select::new().and(condition, values![subnet]).limit(limit).all(db).await?)
}

/// Records what the back end reports, without a new revision. Router ports have no link state.
pub async fn set_status(db: &mut Connection, status: Status, ports: &[&PortId]) -> Result<()> {
    for chunk in ports.chunks(500) {
        let places: Vec<String> = (0..chunk.len()).map(|at| format!("${}", at + 2)).collect();
        let sql = format!(
            "UPDATE network_ports SET status = $1 WHERE id IN ({}) AND status <> $1 AND {HAS_LINK}",
            places.join(", ")
        );
        let values = std::iter::once(status.bind()).chain(chunk.iter().map(Bind::bind)).collect();
        execute(db, AssertSqlSafe(sql), values).await?;
    }
    Ok(())
}

const HAS_LINK: &str = "device_owner NOT IN ('network:router_interface', 'network:router_gateway')";

/// The ports whose link is recorded as up.
pub async fn active(db: &mut Connection) -> Result<Vec<PortId>> {
    let sql = format!("SELECT id FROM network_ports WHERE status = $1 AND {HAS_LINK}");
    let found = rows(db, AssertSqlSafe(sql), values![Status::Active]).await?;
    Ok(found.iter().map(|row| row.get("id")).collect::<Result<_, _>>()?)
}
