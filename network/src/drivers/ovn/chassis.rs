//! The chassis in the southbound database: they are the agents of the API, and the candidates for routers' gateways.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::Ipv4Addr;

use kodiak_host::{CHASSIS, Host, LEASE_OPTION, PHYSICAL_NETWORK};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Record, Stored};
use kodiak_service::{Result, heartbeat};
use serde_json::{Value, json};

use super::client::{Client, Schema};
use super::rows::elements;
use crate::manager::leases::Lease;
use crate::model::{Agent, AgentDetails, AgentId, Ip};
use crate::store;

/// OVN monitors each pair of a router's gateways, so Neutron has the same limit.
const MAX_GATEWAYS: usize = 5;
const MAX_HOST_NAME: usize = 255;

#[derive(Clone, Debug, Default)]
pub struct Chassis {
    pub name: String,
    /// The name by which ports are bound to it.
    pub host: String,
    pub is_gateway: bool,
    pub tunnel_address: Option<String>,
    pub bridge_mappings: BTreeMap<String, String>,
    /// The last `nb_cfg` of the northbound database that it has applied.
    pub sequence: i64,
    pub leases: Vec<Lease>,
}

/// Reads all chassis, over a connection of its own.
pub async fn read(host: &Host) -> io::Result<Vec<Chassis>> {
    let select = |table: &str, columns: &[&str]| json!({"op": "select", "table": table, "where": [], "columns": columns});
    let operations = vec![
        select("Chassis", &["name", "hostname", "other_config"]),
        select("Chassis_Private", &["name", "nb_cfg"]),
        select("Encap", &["chassis_name", "ip"]),
    ];
    let results = Value::from(Client::connect(host, Schema::Southbound).await?.transact(operations).await?);
    let (private, encaps) = (by_name(&results[1], "name"), by_name(&results[2], "chassis_name"));
    // In the built-in OVN, only the name of a joined host's chassis is verified.
    let trusts_hostname = |name: &str| host.settings().ovn.is_some() || name == CHASSIS;
    let parse = |(name, row): (&str, &Value)| {
        let option = |key: &str| {
            let pair = elements(&row["other_config"]).iter().find(|pair| pair[0] == key);
            pair.and_then(|pair| pair[1].as_str()).unwrap_or_default().split(',')
        };
        let mappings = option("ovn-bridge-mappings").filter_map(|mapping| mapping.split_once(':'));
        let host = row["hostname"].as_str().filter(|host| (1..=MAX_HOST_NAME).contains(&host.len()));
        let host = host.filter(|_| trusts_hostname(name)).unwrap_or(name);
        let lease = |option: &str| {
            let (port, address) = option.strip_prefix(LEASE_OPTION)?.split_once('=')?;
            let address = Ip(address.parse::<Ipv4Addr>().ok()?.into());
            Some(Lease { host: host.to_owned(), port: port.into(), address })
        };
        Chassis {
            name: name.to_owned(),
            host: host.to_owned(),
            leases: option("ovn-cms-options").filter_map(lease).collect(),
            is_gateway: option("ovn-cms-options").any(|option| option == "enable-chassis-as-gw"),
            tunnel_address: encaps.get(name).and_then(|encap| encap["ip"].as_str()).map(str::to_owned),
            bridge_mappings: mappings
                .map(|(network, bridge)| (network.to_owned(), bridge.to_owned()))
                .collect(),
            sequence: private.get(name).and_then(|row| row["nb_cfg"].as_i64()).unwrap_or_default(),
        }
    };
    Ok(by_name(&results[0], "name").into_iter().map(parse).collect())
}

fn by_name<'a>(result: &'a Value, column: &str) -> BTreeMap<&'a str, &'a Value> {
    let rows = result["rows"].as_array().into_iter().flatten();
    rows.filter_map(|row| Some((row[column].as_str()?, row))).collect()
}

/// Makes the agents equal to the chassis. A chassis that has applied `sequence` gets a heartbeat.
pub async fn record(db: &Database, chassis: &[Chassis], sequence: i64) -> Result<()> {
    let mut by_host: Vec<&Chassis> = chassis.iter().collect();
    // A reinstalled host leaves its old chassis behind. The last of each host counts.
    by_host.sort_by_key(|chassis| chassis.sequence);
    let by_host: HashMap<&str, &Chassis> = by_host.into_iter().map(|it| (it.host.as_str(), it)).collect();
    let known = store::agents(&mut *db.read().await?).await?;
    let mut known: HashMap<String, Agent> =
        known.into_iter().map(|agent| (agent.host.clone(), agent)).collect();
    let (now, mut changed) = (Timestamp::now(), Vec::new());
    for (host, chassis) in by_host {
        let details = AgentDetails {
            chassis: Some(chassis.name.clone()),
            gateway: chassis.is_gateway,
            tunnel_address: chassis.tunnel_address.clone(),
            bridge_mappings: chassis.bridge_mappings.clone(),
        };
        let Some(mut agent) = known.remove(host) else {
            let (id, host, details) = (AgentId::random(), host.to_owned(), Stored(details));
            changed.push(Agent { id, host, created_at: now, started_at: now, heartbeat_at: now, details });
            continue;
        };
        let is_beating = chassis.sequence >= sequence && now.since(agent.heartbeat_at) >= heartbeat::INTERVAL;
        if is_beating && !heartbeat::is_up(agent.heartbeat_at) {
            agent.started_at = now;
        }
        if is_beating {
            agent.heartbeat_at = now;
        }
        if is_beating || agent.details.0 != details {
            changed.push(Agent { details: Stored(details), ..agent });
        }
    }
    if changed.is_empty() && known.is_empty() {
        return Ok(());
    }
    let mut db = db.write().await?;
    for gone in known.into_values() {
        Agent::delete(&mut db, &gone.id).await?;
    }
    for agent in changed {
        if !agent.update(&mut db).await? {
            agent.insert(&mut db).await?;
        }
    }
    Ok(db.commit().await?)
}

/// The chassis that offer to be gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateways {
    /// The built-in OVN has its provider network on this chassis, whatever other hosts offer.
    built_in: Option<String>,
    /// The physical networks of each chassis.
    offers: BTreeMap<String, BTreeSet<String>>,
}

impl Gateways {
    pub fn new(chassis: &[Chassis], built_in: Option<&str>) -> Gateways {
        let offering = chassis.iter().filter(|it| it.is_gateway && built_in != Some(&it.name));
        let offers = offering.map(|it| (it.name.clone(), it.bridge_mappings.keys().cloned().collect()));
        Gateways { built_in: built_in.map(Into::into), offers: offers.collect() }
    }

    /// The chassis for a router's gateway port, the preferred one last. Rendezvous hashing spreads the routers, and
    /// moves only those that a new or removed chassis affects.
    pub fn choose(&self, port: &str, physical_network: Option<&str>) -> Vec<&str> {
        if let Some(own) = &self.built_in
            && physical_network.is_none_or(|network| network == PHYSICAL_NETWORK)
        {
            return vec![own];
        }
        let reaches = |networks: &BTreeSet<String>| physical_network.is_none_or(|it| networks.contains(it));
        let offers = self.offers.iter().filter(|(_, networks)| reaches(networks));
        let mut names: Vec<&str> = offers.map(|(name, _)| name.as_str()).collect();
        // Without a chassis, OVN would route through the port and skip NAT.
        if names.is_empty() {
            return vec![CHASSIS];
        }
        names.sort_by_cached_key(|name| *blake3::hash(format!("{port} {name}").as_bytes()).as_bytes());
        names.split_off(names.len().saturating_sub(MAX_GATEWAYS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chassis(name: &str, is_gateway: bool, network: &str) -> Chassis {
        let bridge_mappings = [(network.to_owned(), "br-ex".to_owned())].into();
        Chassis { name: name.into(), is_gateway, bridge_mappings, ..Chassis::default() }
    }

    #[test]
    fn a_gateway_must_offer_and_reach_the_network() {
        let all = [chassis("a", true, "public"), chassis("b", false, "public"), chassis("c", true, "other")];
        let (external, built_in) = (Gateways::new(&all, None), Gateways::new(&all, Some(CHASSIS)));
        assert_eq!(external.choose("port", Some("public")), ["a"]);
        assert_eq!(external.choose("port", Some("unmapped")), [CHASSIS]);
        assert_eq!(built_in.choose("port", Some("public")), [CHASSIS]);
        assert_eq!(built_in.choose("port", Some("other")), ["c"]);
    }

    #[test]
    fn removing_a_gateway_moves_only_its_routers() {
        let all: Vec<Chassis> = (0..8).map(|number| chassis(&number.to_string(), true, "public")).collect();
        let (before, after) = (Gateways::new(&all, None), Gateways::new(&all[1..], None));
        let mut used = BTreeSet::new();
        for port in (0..200).map(|number| format!("port {number}")) {
            let (old, new) = (before.choose(&port, Some("public")), after.choose(&port, Some("public")));
            assert_eq!(old.len(), MAX_GATEWAYS);
            assert_eq!(new.last(), old.iter().rfind(|name| **name != "0"));
            used.extend(old.last().copied());
        }
        assert_eq!(used.len(), all.len());
    }
}
