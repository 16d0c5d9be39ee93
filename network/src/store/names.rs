//! Reads the DNS names of a project's ports. They are part of the unit of each of its private networks.

use std::collections::HashMap;

use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::{Result, values};

use super::{changes, having, ports};
use crate::model::dns::{Named, Records};
use crate::model::{Key, Kind, Network, NetworkId, Port, Resource};

/// The named ports of each project that was read.
#[derive(Default)]
pub struct Reader(HashMap<String, Vec<Named>>);

impl Reader {
    pub async fn records(&mut self, db: &mut Connection, network: &Network) -> Result<Records> {
        // An administrator can put another project's port on a network that is not shared.
        if !network.is_private() || ports::has_foreign_ports(db, network).await? {
            return Ok(Records::default());
        }
        let project = network.project();
        if !self.0.contains_key(project) {
            self.0.insert(project.to_owned(), named_ports(db, project).await?);
        }
        Ok(Records::new(&network.id, &self.0[project]))
    }
}

async fn named_ports(db: &mut Connection, project: &str) -> Result<Vec<Named>> {
    let select = Select::<Port>::new().equal("project_id", project).and("dns_name <> ''", values![]);
    let ports = select.order("created_at, id".into()).all(db).await?;
    let networks = networks_of(db, &ports).await?;

    let named = |port: Port| {
        let fqdn = port.fqdn(networks.get(&port.network_id)?)?;
        let addresses = port.addresses().collect();
        Some(Named { network: port.network_id, name: port.dns_name, fqdn, addresses })
    };
    Ok(ports.into_iter().filter_map(named).collect())
}

/// The networks of those ports that have a name.
pub async fn networks_of(db: &mut Connection, ports: &[Port]) -> Result<HashMap<NetworkId, Network>> {
    let mut ids: Vec<&str> =
        ports.iter().filter(|port| !port.dns_name.is_empty()).map(|port| &*port.network_id).collect();
    ids.sort_unstable();
    ids.dedup();
    let networks: Vec<Network> = having(db, "id", &ids).await?;
    Ok(networks.into_iter().map(|network| (network.id.clone(), network)).collect())
}

/// Logs a change of the networks whose records depend on a port. `old` or `new` is `None` if it is created or deleted.
pub(super) async fn record_port(db: &mut Connection, old: Option<&Port>, new: Option<&Port>) -> Result<()> {
    let Some(port) = old.or(new) else { return Ok(()) };
    let naming = |port: Option<&Port>| {
        let named = port.filter(|port| !port.dns_name.is_empty());
        named.map(|port| (port.dns_name.clone(), port.dns_domain.clone(), port.fixed_ips.0.clone()))
    };
    if naming(old) != naming(new) {
        record_networks(db, "project_id = ?", port.project()).await?;
    }

    if (old.is_none() || new.is_none())
        && let Some(network) = Network::get(db, &port.network_id).await?
        && network.is_private()
        && network.project() != port.project()
    {
        changes::record(db, Some(Key::new(Kind::Network, &network.id))).await?;
    }
    Ok(())
}

/// Logs a change of the networks that serve a name in this network's domain.
pub async fn record_domain(db: &mut Connection, network: &NetworkId) -> Result<()> {
    let users =
        "project_id IN (SELECT project_id FROM network_ports WHERE network_id = ? AND dns_name <> '')";
    record_networks(db, users, network).await
}

async fn record_networks(db: &mut Connection, condition: &str, value: &str) -> Result<()> {
    let networks = Select::<Network>::new().and(condition, values![value]).all(db).await?;
    for network in networks.iter().filter(|network| network.is_private()) {
        changes::record(db, Some(Key::new(Kind::Network, &network.id))).await?;
    }
    Ok(())
}
