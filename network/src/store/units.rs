//! Loads resources in the form that a mechanism driver applies.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kodiak_service::Result;
use kodiak_service::db::{Connection, Record, Select};

use super::{having, links, names, ports, ports_by_id, rules_of, subnets_of, with_subnets};
use crate::model::{
    FloatingIp, Ip, Key, Kind, Network, NetworkId, Port, PortContext, PortId, ROUTER_GATEWAY, Router,
    SecurityGroup, Segment, Unit,
};

/// The units with these keys that exist, the gateways of their routers and the floating IPs of their ports, or all units.
/// They are ordered by kind.
pub async fn load(db: &mut Connection, keys: Option<&[Key]>) -> Result<Vec<Unit>> {
    let mut units = Vec::new();
    let mut segments = HashMap::new();
    let mut names = names::Reader::default();
    for network in of_kind::<Network>(db, keys, Kind::Network).await? {
        let records = names.records(db, &network).await?;
        let segment = Arc::new(with_subnets(db, network).await?);
        segments.insert(segment.network.id.clone(), segment.clone());
        units.push(Unit::Network(segment, records));
    }
    for group in of_kind::<SecurityGroup>(db, keys, Kind::SecurityGroup).await? {
        let rules = rules_of(db, &[&group.id]).await?;
        units.push(Unit::SecurityGroup(group, rules));
    }
    let mut port_keys = keys.map(<[Key]>::to_vec);
    for router in of_kind::<Router>(db, keys, Kind::Router).await? {
        if let Some((keys, gateway)) = port_keys.as_mut().zip(router.gateway_port_id.as_ref()) {
            let key = Key::new(Kind::Port, gateway);
            keys.extend((!keys.contains(&key)).then_some(key));
        }
        let links = links(db, &router.id).await?;
        units.push(Unit::Router(router, links));
    }
    let mut pairs = Pairs::new();
    for port in of_kind::<Port>(db, port_keys.as_deref(), Kind::Port).await? {
        let segment = match segments.entry(port.network_id.clone()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(entry) => {
                // A network is deleted only after its ports, so this port is gone too.
                let Some(network) = Network::get(db, &port.network_id).await? else { continue };
                let subnets = subnets_of(db, &[&network.id]).await?;
                entry.insert(Arc::new(Segment { network, subnets })).clone()
            }
        };
        let context = context(db, &port, &mut pairs).await?;
        units.push(Unit::Port(port, segment, context));
    }
    let floating_ips = floating_ips(db, keys, &units).await?;
    units.extend(floating_ips);
    Ok(units)
}

/// The floating IPs with these keys, and those of the ports among `loaded`.
async fn floating_ips(db: &mut Connection, keys: Option<&[Key]>, loaded: &[Unit]) -> Result<Vec<Unit>> {
    let mut hosts: HashMap<PortId, String> = HashMap::new();
    for unit in loaded {
        if let Unit::Port(port, ..) = unit {
            hosts.insert(port.id.clone(), port.host_id.clone());
        }
    }

    let mut found = of_kind::<FloatingIp>(db, keys, Kind::FloatingIp).await?;
    if keys.is_some() {
        let ports = found.iter().filter_map(|floating| floating.port_id.as_ref());
        let unknown: Vec<&str> =
            ports.filter(|port| !hosts.contains_key(*port)).map(|port| &**port).collect();
        let unknown = ports_by_id(db, &unknown).await?;

        let changed: Vec<&str> = hosts.keys().map(|port| &**port).collect();
        let mut of_ports: Vec<FloatingIp> = having(db, "port_id", &changed).await?;
        of_ports.retain(|floating| found.iter().all(|other| other.id != floating.id));
        found.extend(of_ports);
        hosts.extend(unknown.into_iter().map(|port| (port.id, port.host_id)));
    }

    let unit = |floating: FloatingIp| {
        let host = floating.port_id.as_ref().and_then(|port| hosts.get(port)).cloned().unwrap_or_default();
        Unit::FloatingIp(floating, host)
    };
    Ok(found.into_iter().map(unit).collect())
}

/// For each network that was read, the ports that have an address as an allowed address pair.
type Pairs = HashMap<NetworkId, BTreeMap<Ip, BTreeSet<PortId>>>;

async fn context(db: &mut Connection, port: &Port, pairs: &mut Pairs) -> Result<PortContext> {
    let mut context = PortContext::default();
    if port.device_owner == ROUTER_GATEWAY {
        context.router_mtus = ports::router_mtus(db, &port.device_id).await?;
    }
    if port.is_managed() || port.is_on_server() || !port.host_id.is_empty() {
        return Ok(context);
    }
    let users = match pairs.entry(port.network_id.clone()) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(entry) => {
            let users = entry.insert(BTreeMap::new());
            for other in ports::with_pairs(db, &port.network_id).await? {
                for address in other.paired_addresses() {
                    users.entry(address).or_default().insert(other.id.clone());
                }
            }
            users
        }
    };
    context.virtual_ip = port.addresses().find_map(|address| {
        let parents: Vec<PortId> =
            users.get(&address)?.iter().filter(|id| **id != port.id).cloned().collect();
        (!parents.is_empty()).then_some((address, parents))
    });
    Ok(context)
}

async fn of_kind<R: Record>(db: &mut Connection, keys: Option<&[Key]>, kind: Kind) -> Result<Vec<R>> {
    let Some(keys) = keys else { return Ok(Select::new().all(db).await?) };
    let ids: Vec<&str> = keys.iter().filter(|key| key.kind == kind).map(|key| key.id.as_str()).collect();
    having(db, "id", &ids).await
}
