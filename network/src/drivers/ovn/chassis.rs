//! The chassis in the southbound database: they are the agents of the API, and the candidates for routers' gateways.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use kodiak_host::{CHASSIS, FLOATING_RANGE_OPTION, Host, LEASE_OPTION, PHYSICAL_NETWORK};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Record, Stored};
use kodiak_service::{Result, heartbeat};
use serde_json::{Value, json};

use super::client::{Client, Schema};
use super::rows::elements;
use crate::manager::leases::Lease;
use crate::model::{Agent, AgentDetails, AgentId, Ip};
use crate::store;

const MAX_HOST_NAME: usize = 255;

#[derive(Clone, Debug, Default)]
pub struct Chassis {
    pub name: String,
    /// The name by which ports are bound to it.
    pub host: String,
    pub is_gateway: bool,
    /// Whether the database, and not only the chassis itself, says that it belongs to a control node with failover.
    pub is_member: bool,
    /// Whether it is a member whose Kodiak is not running. Its switch would route, but nothing would tell the LAN.
    pub is_stopped: bool,
    /// The floating IPs that it offers to serve.
    pub floating_range: Option<RangeInclusive<Ipv4Addr>>,
    pub tunnel_address: Option<String>,
    pub bridge_mappings: BTreeMap<String, String>,
    /// The last `nb_cfg` of the northbound database that it has applied.
    pub sequence: i64,
    pub leases: Vec<Lease>,
}

/// Reads all chassis, and finds the control nodes among them.
pub async fn read(host: &Host, db: &Database) -> io::Result<Vec<Chassis>> {
    let mut all = read_southbound(host).await?;
    if host.has_ovn_failover() {
        let members = async { store::backend::gateway_members(&mut *db.read().await?).await };
        let members = members.await.map_err(io::Error::other)?;
        // A joined host may get the name of a former node, but not its traffic.
        let find_member = |chassis: &Chassis| {
            let address = chassis.tunnel_address.as_deref()?;
            members.iter().find(|it| it.chassis == chassis.name && it.tunnel_address == address)
        };
        for chassis in &mut all {
            let Some(member) = find_member(chassis) else { continue };
            chassis.is_member = true;
            chassis.is_stopped = !heartbeat::is_up(member.seen_at);
            // A standby's provider network is not connected to the active node's, so guests cannot be plugged into it.
            if chassis.name != host.chassis() {
                chassis.bridge_mappings.remove(PHYSICAL_NETWORK);
            }
        }
    }
    Ok(all)
}

/// Uses a connection of its own.
async fn read_southbound(host: &Host) -> io::Result<Vec<Chassis>> {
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
        let range = |option: &str| {
            let (first, last) = option.strip_prefix(FLOATING_RANGE_OPTION)?.split_once('-')?;
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        Chassis {
            name: name.to_owned(),
            is_member: false,
            is_stopped: false,
            floating_range: option("ovn-cms-options").find_map(range),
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
