//! Allocation of IP and MAC addresses to ports.

use kodiak_host::METADATA_MAC;
use kodiak_service::Result;
use kodiak_service::db::Write;
use serde::Deserialize;

use super::lan::{self, is_lan};
use super::{admit, lan_conflicts};
use crate::model::{
    FLOATING_IP, FixedIp, Ip, Mac, Meta, NetworkId, Port, ROUTER_GATEWAY, ROUTER_INTERFACE, Segment, Status,
    Subnet, SubnetId, bad_request, conflict, invalid, ipam,
};
use crate::store::{self, ports};

const MAX_FIXED_IPS: usize = 32;

/// An entry of `fixed_ips` in a request.
#[derive(Clone, PartialEq, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IpRequest {
    pub subnet_id: Option<SubnetId>,
    pub ip_address: Option<Ip>,
}

async fn is_mac_free(db: &mut Write, network: &NetworkId, mac: Mac) -> Result<bool> {
    Ok(mac.to_string() != METADATA_MAC && !ports::is_mac_in_use(db, network, mac).await?)
}

/// Checks the requested MAC address, or generates one.
pub async fn choose_mac(db: &mut Write, network: &NetworkId, requested: Option<Mac>) -> Result<Mac> {
    loop {
        let mac = requested.unwrap_or_else(Mac::random);
        if is_mac_free(db, network, mac).await? {
            return Ok(mac);
        }
        if requested.is_some() {
            let message = format!("The MAC address {mac} is in use on network {network}.");
            return Err(conflict("MacAddressInUse", message));
        }
    }
}

/// Gives the port one address of each IP version that the network has.
pub async fn assign_default(db: &mut Write, segment: &Segment, port: &mut Port) -> Result<()> {
    for version in [4, 6] {
        let is_wanted = if version == 4 { !port.is_leased } else { port.device_owner != FLOATING_IP };
        if is_wanted {
            assign_any(db, segment, port, version).await?;
        }
    }
    add_slaac_addresses(db, segment, port).await
}

async fn assign_any(db: &mut Write, segment: &Segment, port: &mut Port, version: i64) -> Result<()> {
    let mut has_subnets = false;
    let wants_lan = port.device_owner == FLOATING_IP && segment.subnets.iter().any(is_lan);
    for subnet in &segment.subnets {
        let is_suitable = !segment.network.is_external || is_lan(subnet) == wants_lan;
        if subnet.ip_version == version && !subnet.uses_slaac() && is_suitable {
            has_subnets = true;
            if let Some(ip_address) = free_address(db, subnet, port).await? {
                port.fixed_ips.push(FixedIp { subnet_id: subnet.id.clone(), ip_address });
                return Ok(());
            }
        }
    }
    if has_subnets { Err(exhausted(&segment.network.id)) } else { Ok(()) }
}

/// Replaces the port's addresses. A request for just a subnet keeps an address that the port has there.
pub async fn assign(
    db: &mut Write,
    segment: &Segment,
    port: &mut Port,
    requests: &[IpRequest],
) -> Result<()> {
    if requests.len() > MAX_FIXED_IPS {
        return Err(invalid(format!("a port has at most {MAX_FIXED_IPS} fixed IPs")));
    }
    let old = std::mem::take(&mut port.fixed_ips.0);
    // Named addresses come first, so that no other entry takes them.
    let (named, others): (Vec<_>, Vec<_>) = requests.iter().partition(|request| request.ip_address.is_some());
    for request in named.into_iter().chain(others) {
        let subnet = subnet_for(segment, request)?;
        let kept = old.iter().find(|fixed| fixed.subnet_id == subnet.id && !port.fixed_ips.contains(fixed));
        let ip_address = if subnet.uses_slaac() && port.device_owner != ROUTER_INTERFACE {
            let derived = port.mac_address.eui64(subnet.cidr.first());
            if request
                .ip_address
                .is_some_and(|ip| ip != derived && !old.iter().any(|old| old.ip_address == ip))
            {
                return Err(invalid(format!(
                    "subnet {} uses SLAAC, so its addresses cannot be chosen",
                    subnet.id
                )));
            }
            derived
        } else if let Some(address) = request.ip_address.or(kept.map(|fixed| fixed.ip_address)) {
            address
        } else {
            free_address(db, subnet, port).await?.ok_or_else(|| exhausted(&segment.network.id))?
        };
        if segment.network.is_external {
            lan::check_address(subnet, port, ip_address)?;
        }
        if old.iter().all(|fixed| fixed.ip_address != ip_address) {
            let wanted = ipam::Range { start: ip_address, end: ip_address };
            lan_conflicts::check_server_addresses(db, &segment.network, &[wanted]).await?;
        }
        claim(db, subnet, port, ip_address).await?;
    }
    if requests.is_empty() { Ok(()) } else { add_slaac_addresses(db, segment, port).await }
}

fn subnet_for<'a>(segment: &'a Segment, request: &IpRequest) -> Result<&'a Subnet> {
    let network = &segment.network.id;
    let subnet = match (&request.subnet_id, request.ip_address) {
        (Some(id), _) => {
            segment.subnet(id).ok_or_else(|| invalid(format!("network {network} has no subnet {id}")))?
        }
        (None, Some(address)) => {
            segment.subnets.iter().find(|subnet| subnet.cidr.contains(address)).ok_or_else(|| {
                bad_request("InvalidIpForNetwork", format!("{address} is in no subnet of network {network}."))
            })?
        }
        (None, None) => return Err(invalid("a fixed IP requires subnet_id or ip_address")),
    };
    match request.ip_address {
        Some(address)
            if !ipam::hosts(subnet.cidr).contains(address) && subnet.gateway_ip != Some(address) =>
        {
            Err(bad_request(
                "InvalidIpForSubnet",
                format!("{address} is not a host address of {}.", subnet.cidr),
            ))
        }
        _ => Ok(subnet),
    }
}

async fn claim(db: &mut Write, subnet: &Subnet, port: &mut Port, ip_address: Ip) -> Result<()> {
    let fixed = FixedIp { subnet_id: subnet.id.clone(), ip_address };
    if port.fixed_ips.contains(&fixed) {
        return Err(invalid(format!("fixed_ips has {ip_address} twice")));
    }
    if ports::holder(db, &subnet.id, ip_address).await?.is_some_and(|holder| holder != port.id) {
        let message = format!("IP address {ip_address} is already allocated in subnet {}.", subnet.id);
        return Err(conflict("IpAddressAlreadyAllocated", message));
    }
    port.fixed_ips.push(fixed);
    Ok(())
}

/// Tries random addresses, and reads all allocations only when the pools are nearly full.
async fn free_address(db: &mut Write, subnet: &Subnet, port: &Port) -> Result<Option<Ip>> {
    let candidates = ipam::candidates(&subnet.allocation_pools, &mut rand::rng());
    if candidates.is_empty() {
        return Ok(None);
    }
    let mut used = ports::allocated(db, &subnet.id, Some(&candidates)).await?;
    used.extend(port.addresses());
    if let Some(free) = candidates.into_iter().find(|address| !used.contains(address)) {
        return Ok(Some(free));
    }
    used.extend(ports::allocated(db, &subnet.id, None).await?);
    Ok(ipam::first_free(&subnet.allocation_pools, &used))
}

fn exhausted(network: &NetworkId) -> kodiak_service::Error {
    conflict("IpAddressGenerationFailure", format!("No more IP addresses available on network {network}."))
}

fn autoconfigures(port: &Port, subnet: &Subnet) -> bool {
    subnet.uses_slaac()
        && !matches!(port.device_owner.as_str(), ROUTER_INTERFACE | FLOATING_IP)
        && !port.fixed_ips.iter().any(|fixed| fixed.subnet_id == subnet.id)
}

/// A guest configures an address in every SLAAC subnet of its network, so its port must have them all.
async fn add_slaac_addresses(db: &mut Write, segment: &Segment, port: &mut Port) -> Result<()> {
    for subnet in &segment.subnets {
        if autoconfigures(port, subnet) {
            claim(db, subnet, port, port.mac_address.eui64(subnet.cidr.first())).await?;
        }
    }
    Ok(())
}

/// Gives the existing ports of a network their addresses in a new SLAAC subnet.
pub async fn add_slaac_subnet(db: &mut Write, subnet: &Subnet) -> Result<()> {
    for mut port in ports::all_on(db, &subnet.network_id).await? {
        if autoconfigures(&port, subnet) && !port.is_on_router() {
            let address = port.mac_address.eui64(subnet.cidr.first());
            claim(db, subnet, &mut port, address).await?;
            store::save(db, &mut port).await?;
        }
    }
    Ok(())
}

/// Gives an address of this IP version to a gateway port that has none.
pub async fn complete_gateway(
    db: &mut Write,
    segment: &Segment,
    port: &mut Port,
    version: i64,
) -> Result<()> {
    assign_any(db, segment, port, version).await?;
    add_slaac_addresses(db, segment, port).await?;
    store::save(db, port).await
}

/// The router or floating IP that a managed port belongs to.
pub struct Device<'a> {
    pub owner: &'static str,
    pub id: &'a str,
    pub project: &'a str,
}

/// Creates a managed port with the requested addresses, or with default ones if none are requested.
pub async fn create_managed_port(
    db: &mut Write,
    segment: &Segment,
    device: Device<'_>,
    requests: &[IpRequest],
) -> Result<Port> {
    let network = &segment.network;
    let mac = choose_mac(db, &network.id, None).await?;
    let mut port = Port::new(Meta::new(device.project, ""), network.id.clone(), mac);
    (port.device_owner, port.device_id) = (device.owner.to_owned(), device.id.to_owned());
    port.status = Status::of(port.is_on_router());
    if requests.is_empty() {
        assign_default(db, segment, &mut port).await?;
    } else {
        assign(db, segment, &mut port, requests).await?;
    }
    // A gateway gets its address when the network gets a subnet.
    if port.fixed_ips.is_empty() && device.owner != ROUTER_GATEWAY {
        let message =
            format!("Network {} has no subnet that is suitable for a {}.", network.id, device.owner);
        return Err(bad_request("BadRequest", message));
    }
    admit(db, port).await
}
