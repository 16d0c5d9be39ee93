//! The flat network through which servers are directly on the machines' LAN.

use std::sync::Arc;

use kodiak_host::{LAN_PHYSICAL_NETWORK, LanFacts, PHYSICAL_NETWORK};
use kodiak_service::db::Write;
use kodiak_service::fields::{Flag, Whole};
use kodiak_service::{Error, Result};

use super::input::Text;
use super::networks::NewNetwork;
use super::subnets::NewSubnet;
use super::{Actor, Managed};
use crate::Settings;
use crate::model::{Cidr, Ip, Ipv6Mode, Meta, Network, NetworkType, Subnet, conflict, invalid};
use crate::store;

const NAME: &str = "lan";

fn cidr(prefix: impl ToString) -> Result<Cidr> {
    prefix.to_string().parse().map_err(Error::internal)
}

/// Creates the network, unless it exists. Returns its name.
pub async fn ensure(db: &mut Write, settings: &Arc<Settings>, facts: &LanFacts) -> Result<String> {
    let ipv4 = facts.subnet.map(cidr).transpose()?;
    let existing = store::networks_on(db, LAN_PHYSICAL_NETWORK).await?;
    if let Some(network) = existing.into_iter().find(|it| it.network_type == NetworkType::Flat) {
        let subnets = store::subnets_of(db, &[&network.id]).await?;
        check_same_lan(&network, &subnets, ipv4, facts)?;
        return Ok(network.meta.name);
    }

    let ipv4 =
        ipv4.ok_or_else(|| Error::invalid("The interface has no IPv4 address. Name the LAN with --subnet."))?;
    let public = store::networks_on(db, PHYSICAL_NETWORK).await?;
    let missing =
        || Error::Conflict("The network public does not exist, so no project can own the LAN.".into());
    let project = &public.first().ok_or_else(missing)?.meta.project_id;
    let actor = &Actor::service(settings);

    let largest = settings.physical_networks.get(LAN_PHYSICAL_NETWORK).map_or(facts.mtu, |it| it.mtu);
    let network = NewNetwork {
        network_type: Some(NetworkType::Flat),
        physical_network: Some(Text(LAN_PHYSICAL_NETWORK.into())),
        mtu: Some(Whole(facts.mtu.min(largest).into())),
        ..Default::default()
    };
    let network = Network::create(db, actor, Meta::new(project, NAME), network).await?;
    let new_subnet =
        |cidr| NewSubnet { network_id: Some(network.id.clone()), cidr: Some(cidr), ..Default::default() };

    let gateway_ip = Some(facts.gateway.map(|gateway| Ip(gateway.into())));
    let request = NewSubnet { gateway_ip, enable_dhcp: Some(Flag(false)), ..new_subnet(ipv4) };
    Subnet::create(db, actor, Meta::new(project, "lan-ipv4"), request).await?;

    for prefix in &facts.ipv6_prefixes {
        let request = NewSubnet {
            ip_version: Some(Whole(6)),
            gateway_ip: Some(None),
            ipv6_address_mode: Some(Ipv6Mode::Slaac),
            ..new_subnet(cidr(prefix)?)
        };
        Subnet::create(db, actor, Meta::new(project, "lan-ipv6"), request).await?;
    }
    Ok(NAME.into())
}

/// Refuses facts that contradict the existing network.
fn check_same_lan(network: &Network, subnets: &[Subnet], own: Option<Cidr>, facts: &LanFacts) -> Result<()> {
    let name = &network.meta.name;
    let is_own = |subnet: &&Subnet| own.map_or(subnet.ip_version == 4, |own| subnet.cidr == own);
    let subnet = subnets.iter().find(is_own);
    if let Some(own) = own.filter(|_| subnet.is_none() && !subnets.is_empty()) {
        return Err(Error::Conflict(format!(
            "This interface is on {own}, but the network {name} has {}. Name another interface. If the network is \
             wrong, first run: openstack network delete {}",
            Vec::from_iter(subnets.iter().map(|subnet| subnet.cidr.to_string())).join(", "),
            network.id
        )));
    }

    let Some(named) = facts.gateway.filter(|_| facts.is_gateway_named) else { return Ok(()) };
    if subnet.and_then(|subnet| subnet.gateway_ip) == Some(Ip(named.into())) {
        return Ok(());
    }
    let subnet = subnet.map_or("SUBNET".into(), |subnet| subnet.id.to_string());
    Err(Error::Conflict(format!(
        "The network {name} exists, and {named} is not its gateway. Omit --gateway, or first run: openstack subnet set \
         {subnet} --gateway {named}"
    )))
}

/// A router would take the gateway's address from the LAN's own, and advertise itself there.
pub fn refuse_router(network: &Network) -> Result<()> {
    if network.is_lan() {
        return Err(invalid(format!(
            "network {} is on the LAN, which cannot have a router of Kodiak",
            network.id
        )));
    }
    Ok(())
}

/// Refuses a network to whose physical network none of the known hosts is connected.
pub async fn check_bindable(db: &mut Write, network: &Network) -> Result<()> {
    let Some(physical) = &network.physical_network else { return Ok(()) };
    let mut hosts = store::agents(db).await?;
    hosts.retain(|agent| agent.details.chassis.is_some());
    if hosts.is_empty() || hosts.iter().any(|agent| agent.details.bridge_mappings.contains_key(physical)) {
        return Ok(());
    }
    let name = if network.meta.name.is_empty() { network.id.to_string() } else { network.meta.name.clone() };
    let message = format!("No host is connected to network {name}. {}", cure(network));
    Err(conflict("PortBindingFailed", message))
}

/// How to connect a host to a provider network.
pub fn cure(network: &Network) -> &'static str {
    match network.is_lan() {
        true => "An administrator must run `kodiak lan attach` on each host.",
        false => {
            "An administrator must add a bridge mapping, or put servers on the LAN with `kodiak lan attach`."
        }
    }
}
