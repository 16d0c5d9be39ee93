//! Keeps the cloud's machines, its floating IPs and its servers on the LAN from getting the same address.

use std::net::{IpAddr, Ipv4Addr};

use kodiak_host::{LAN_PHYSICAL_NETWORK, PHYSICAL_NETWORK};
use kodiak_service::db::{Connection, Write};
use kodiak_service::{Error, Result};

use super::lan::is_lan;
use crate::model::ipam::Range;
use crate::model::{Ip, Network, NetworkType, Subnet, conflict};
use crate::store::{self, ports};

/// Addresses that something on the LAN has, or may get.
struct Reservation {
    range: Range,
    /// Completes the sentence "It belongs to ...".
    owner: String,
}

impl Reservation {
    fn of(address: Ip, owner: String) -> Reservation {
        Reservation { range: Range { start: address, end: address }, owner }
    }
}

/// A VLAN is another link, which may use the same addresses.
fn is_untagged(network: &Network) -> bool {
    network.is_lan() && network.network_type == NetworkType::Flat
}

async fn subnets_on(db: &mut Connection, physical_network: &str) -> Result<Vec<Subnet>> {
    let mut subnets = Vec::new();
    for network in store::networks_on(db, physical_network).await? {
        if network.network_type == NetworkType::Flat {
            subnets.extend(store::subnets_of(db, &[&network.id]).await?);
        }
    }
    Ok(subnets)
}

async fn of_machines(db: &mut Connection) -> Result<Vec<Reservation>> {
    let agents = store::agents(db).await?.into_iter();
    let reservations = agents.filter_map(|agent| {
        let address = Ip(agent.details.tunnel_address.as_ref()?.parse().ok()?);
        Some(Reservation::of(address, format!("the machine {}", agent.host)))
    });
    Ok(reservations.collect())
}

async fn of_floating_ips(db: &mut Connection) -> Result<Vec<Reservation>> {
    let subnet = subnets_on(db, PHYSICAL_NETWORK).await?.into_iter().find(is_lan);
    let pools = subnet.map(|subnet| subnet.allocation_pools.0).unwrap_or_default();
    let with_router_address = |pool: Range| {
        let start = match pool.start.0 {
            IpAddr::V4(start) => Ip(Ipv4Addr::from_bits(start.to_bits() - 1).into()),
            IpAddr::V6(_) => pool.start,
        };
        Reservation { range: Range { start, ..pool }, owner: "the range of `kodiak lan enable`".into() }
    };
    Ok(pools.into_iter().map(with_router_address).collect())
}

async fn of_servers(db: &mut Connection) -> Result<Vec<Reservation>> {
    let mut reservations = Vec::new();
    for subnet in subnets_on(db, LAN_PHYSICAL_NETWORK).await? {
        let name = &subnet.meta.name;
        for address in ports::allocated(db, &subnet.id, None).await? {
            reservations.push(Reservation::of(address, format!("a port of the subnet {name}")));
        }
        for &range in subnet.allocation_pools.iter() {
            reservations.push(Reservation { range, owner: format!("the pool of the subnet {name}") });
        }
    }
    Ok(reservations)
}

/// A sentence about the first address that is both wanted and reserved.
fn find_conflict(wanted: &[Range], reserved: &[Reservation]) -> Option<String> {
    let mut pairs = wanted.iter().flat_map(|range| reserved.iter().map(move |other| (range, other)));
    let (range, other) =
        pairs.find(|(it, other)| it.start <= other.range.end && other.range.start <= it.end)?;
    Some(format!(
        "{} belongs to {}. Choose other addresses.",
        range.start.max(other.range.start),
        other.owner
    ))
}

/// Checks the range of `kodiak lan enable`, with the routers' address.
pub async fn check_floating_range(db: &mut Write, range: Range) -> Result<()> {
    let mut reserved = of_machines(db).await?;
    reserved.extend(of_servers(db).await?);
    find_conflict(&[range], &reserved).map_or(Ok(()), |message| Err(Error::Conflict(message)))
}

/// Checks new allocation pools or a static address of a network.
pub async fn check_server_addresses(db: &mut Write, network: &Network, wanted: &[Range]) -> Result<()> {
    if !is_untagged(network) {
        return Ok(());
    }
    let mut reserved = of_machines(db).await?;
    reserved.extend(of_floating_ips(db).await?);
    find_conflict(wanted, &reserved).map_or(Ok(()), |message| Err(conflict("IpAddressInUse", message)))
}
