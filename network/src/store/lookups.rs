//! Queries that follow the references between resources.

use std::collections::BTreeSet;

use kodiak_service::db::{Connection, Select, rows};
use kodiak_service::{Result, values};

use super::{get, having, visible};
use crate::model::{
    FloatingIp, Link, Network, NetworkId, NetworkType, Port, PortId, ROUTER_GATEWAY, RbacPolicy, RouterId,
    SecurityGroup, SecurityGroupId, SecurityRule, Segment, Subnet, SubnetPool, SubnetPoolId,
};

pub async fn subnets_of(db: &mut Connection, networks: &[&str]) -> Result<Vec<Subnet>> {
    having(db, "network_id", networks).await
}

pub async fn with_subnets(db: &mut Connection, network: Network) -> Result<Segment> {
    Ok(Segment { subnets: subnets_of(db, &[&network.id]).await?, network })
}

pub async fn segment(db: &mut Connection, id: &NetworkId) -> Result<Segment> {
    let network = get(db, id).await?;
    with_subnets(db, network).await
}

pub async fn policies_of(db: &mut Connection, networks: &[&str]) -> Result<Vec<RbacPolicy>> {
    having(db, "network_id", networks).await
}

/// Whether an RBAC policy shares the network with the project.
pub async fn is_shared_with(db: &mut Connection, network: &str, project: &str) -> Result<bool> {
    let policy = Select::<RbacPolicy>::new().equal("target_project", project).equal("network_id", network);
    Ok(policy.first(db).await?.is_some())
}

pub async fn networks_on(db: &mut Connection, physical_network: &str) -> Result<Vec<Network>> {
    having(db, "physical_network", &[physical_network]).await
}

pub async fn physical_networks_in_use(db: &mut Connection) -> Result<Vec<String>> {
    let sql = "SELECT DISTINCT physical_network FROM networks WHERE physical_network IS NOT NULL";
    let found = rows(db, sql, values![]).await?;
    Ok(found.iter().map(|row| row.get("physical_network")).collect::<Result<_, _>>()?)
}

/// The VLAN ids in use on a physical network, or the VXLAN ids in use.
pub async fn segmentation_ids(
    db: &mut Connection,
    network_type: NetworkType,
    physical_network: Option<&str>,
) -> Result<BTreeSet<i64>> {
    let sql = "SELECT segmentation_id FROM networks WHERE network_type = $1 AND COALESCE(physical_network, '') = $2";
    let found = rows(db, sql, values![network_type, physical_network.unwrap_or_default()]).await?;
    Ok(found.iter().map(|row| row.get("segmentation_id")).collect::<Result<_, _>>()?)
}

pub async fn is_segment_in_use(db: &mut Connection, network: &Network, id: i64) -> Result<bool> {
    let select =
        Select::<Network>::new().equal("network_type", network.network_type).equal("segmentation_id", id);
    let select = match &network.physical_network {
        Some(name) => select.equal("physical_network", name),
        None => select.and("physical_network IS NULL", values![]),
    };
    Ok(select.count(db).await? > 0)
}

pub async fn subnets_from(db: &mut Connection, pool: &SubnetPoolId) -> Result<Vec<Subnet>> {
    having(db, "subnetpool_id", &[pool]).await
}

pub async fn default_pool(
    db: &mut Connection,
    project: Option<&str>,
    version: i64,
) -> Result<Option<SubnetPool>> {
    Ok(visible(project).equal("is_default", true).equal("ip_version", version).first(db).await?)
}

pub async fn group_named(db: &mut Connection, project: &str, name: &str) -> Result<Option<SecurityGroup>> {
    Ok(Select::new().equal("project_id", project).equal("name", name).first(db).await?)
}

pub async fn rules_of(db: &mut Connection, groups: &[&str]) -> Result<Vec<SecurityRule>> {
    having(db, "security_group_id", groups).await
}

/// The rules of a group, and the rules of other groups that name it as their remote.
pub async fn rules_naming(db: &mut Connection, group: &SecurityGroupId) -> Result<Vec<SecurityRule>> {
    Ok(Select::new()
        .and("security_group_id = ? OR remote_group_id = ?", values![group, group])
        .all(db)
        .await?)
}

pub async fn ports_by_id(db: &mut Connection, ids: &[&str]) -> Result<Vec<Port>> {
    having(db, "id", ids).await
}

pub async fn floating_ips_of_port(db: &mut Connection, port: &PortId) -> Result<Vec<FloatingIp>> {
    having(db, "port_id", &[port]).await
}

pub async fn floating_ips_of_router(db: &mut Connection, router: &RouterId) -> Result<Vec<FloatingIp>> {
    having(db, "router_id", &[router]).await
}

pub async fn floating_ips_on(db: &mut Connection, network: &NetworkId) -> Result<Vec<FloatingIp>> {
    having(db, "floating_network_id", &[network]).await
}

/// The addresses of a router's gateway and interfaces.
pub async fn links(db: &mut Connection, router: &RouterId) -> Result<Vec<Link>> {
    let mut ports: Vec<Port> = having(db, "device_id", &[router]).await?;
    ports.retain(Port::is_on_router);
    let ids: Vec<&str> =
        ports.iter().flat_map(|port| port.fixed_ips.iter().map(|ip| &*ip.subnet_id)).collect();
    let subnets: Vec<Subnet> = having(db, "id", &ids).await?;
    let mut links = Vec::new();
    for port in &ports {
        let is_gateway = port.device_owner == ROUTER_GATEWAY;
        links.extend(port.fixed_ips.iter().filter_map(|fixed| {
            let subnet = subnets.iter().find(|subnet| subnet.id == fixed.subnet_id)?.clone();
            Some(Link { port_id: port.id.clone(), is_gateway, address: fixed.ip_address, subnet })
        }));
    }
    Ok(links)
}
