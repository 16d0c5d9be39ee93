//! Subnets: their prefixes, gateways, allocation pools and DHCP settings.

use async_trait::async_trait;
use kodiak_host::METADATA_ADDRESS;
use kodiak_service::Result;
use kodiak_service::db::{Stored, Write};
use kodiak_service::fields::{Flag, Whole};
use serde::Deserialize;

use super::input::{check_list, clearable, nullable, set, set_flag};
use super::networks::MIN_IPV6_MTU;
use super::support::require;
use super::{Actor, Managed, addresses, admit, lan, lan_conflicts, routers, subnet_pools};
use crate::Settings;
use crate::model::ipam::{self, Range};
use crate::model::{
    Cidr, Feature, Ip, Ipv6Mode, Meta, Network, NetworkId, Port, Resource, Route, Subnet, SubnetId,
    SubnetPoolId, bad_request, conflict, invalid,
};
use crate::store::{self, changes, ports};

const MAX_NAMESERVERS: usize = 5;
/// With the default and metadata routes, these fit in DHCP option 121.
const MAX_HOST_ROUTES: usize = 20;
const MAX_POOLS: usize = 50;
/// Loopback, link-local and multicast ranges.
const RESERVED: [&str; 5] = ["127.0.0.0/8", "224.0.0.0/4", "::/127", "fe80::/10", "ff00::/8"];

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewSubnet {
    pub network_id: Option<NetworkId>,
    pub ip_version: Option<Whole>,
    pub cidr: Option<Cidr>,
    pub subnetpool_id: Option<SubnetPoolId>,
    pub use_default_subnetpool: Flag,
    pub prefixlen: Option<Whole>,
    #[serde(deserialize_with = "nullable")]
    pub gateway_ip: Option<Option<Ip>>,
    pub allocation_pools: Option<Vec<Range>>,
    pub dns_nameservers: Option<Vec<Ip>>,
    pub host_routes: Option<Vec<Route>>,
    pub enable_dhcp: Option<Flag>,
    pub ipv6_ra_mode: Option<Ipv6Mode>,
    pub ipv6_address_mode: Option<Ipv6Mode>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SubnetUpdate {
    #[serde(deserialize_with = "nullable")]
    gateway_ip: Option<Option<Ip>>,
    #[serde(deserialize_with = "clearable")]
    allocation_pools: Option<Vec<Range>>,
    #[serde(deserialize_with = "clearable")]
    dns_nameservers: Option<Vec<Ip>>,
    #[serde(deserialize_with = "clearable")]
    host_routes: Option<Vec<Route>>,
    enable_dhcp: Option<Flag>,
}

#[async_trait]
impl Managed for Subnet {
    type Create = NewSubnet;
    type Update = SubnetUpdate;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: NewSubnet) -> Result<Subnet> {
        let network_id = request.network_id.as_ref().ok_or_else(|| invalid("network_id is required"))?;
        let mut network: Network = actor.find(db, network_id).await?;
        actor.require_if(true, "create_subnet:network", network.authority())?;
        kodiak_service::audit::note_changed_project(network.project());
        let (cidr, subnetpool_id) =
            subnet_pools::choose_prefix(db, actor, &meta.project_id, &request).await?;
        check_prefix(db, &network, cidr).await?;
        let gateway_ip = request.gateway_ip.unwrap_or(Some(ipam::hosts(cidr).start));
        let pools = request.allocation_pools.filter(|pools| !pools.is_empty());
        let has_dhcp = actor.settings.supports(dhcp_feature(cidr.version()));
        let enable_dhcp = request.enable_dhcp.map_or(has_dhcp, |flag| flag.0);
        // Where the LAN's own DHCP server gives out the addresses, any of them may belong to another machine.
        let is_foreign = network.is_lan() && cidr.version() == 4 && !enable_dhcp;
        let pools = pools.or(is_foreign.then(Vec::new));
        let subnet = Subnet {
            id: SubnetId::random(),
            meta,
            network_id: network.id.clone(),
            subnetpool_id,
            ip_version: cidr.version(),
            cidr,
            gateway_ip,
            allocation_pools: Stored(pools.unwrap_or_else(|| ipam::default_pools(cidr, gateway_ip))),
            dns_nameservers: Stored(request.dns_nameservers.unwrap_or_default()),
            host_routes: Stored(request.host_routes.unwrap_or_default()),
            enable_dhcp,
            ipv6_ra_mode: request.ipv6_ra_mode,
            ipv6_address_mode: request.ipv6_address_mode,
        };
        check_support(&actor.settings, &subnet)?;
        check(&subnet)?;
        lan_conflicts::check_server_addresses(db, &network, &subnet.allocation_pools).await?;
        let subnet = admit(db, subnet).await?;
        store::save(db, &mut network).await?;
        if subnet.uses_slaac() {
            addresses::add_slaac_subnet(db, &subnet).await?;
        }
        if network.is_external {
            routers::add_external_subnet(db, &subnet).await?;
        }
        Ok(subnet)
    }

    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Subnet,
        request: SubnetUpdate,
    ) -> Result<()> {
        let network: Network = store::get(db, &self.network_id).await?;
        actor.require_if(network.is_lan(), "create_subnet:network", network.authority())?;
        set(&mut self.gateway_ip, request.gateway_ip);
        set(&mut self.dns_nameservers.0, request.dns_nameservers);
        set(&mut self.host_routes.0, request.host_routes);
        set_flag(&mut self.enable_dhcp, request.enable_dhcp);
        let affects_ports = *self != Subnet { meta: self.meta.clone(), ..before.clone() };
        set(&mut self.allocation_pools.0, request.allocation_pools);
        if affects_ports || self.allocation_pools != before.allocation_pools {
            lan::refuse_change(&network, self)?;
        }
        check_support(&actor.settings, self)?;
        check(self)?;
        if self.allocation_pools != before.allocation_pools {
            lan_conflicts::check_server_addresses(db, &network, &self.allocation_pools).await?;
        }
        if network.is_lan() && self.enable_dhcp && self.ip_version == 4 && self.allocation_pools.is_empty() {
            return Err(invalid(
                "DHCP on the LAN needs an allocation pool of addresses that nothing else uses",
            ));
        }
        if let Some(old) = before.gateway_ip.filter(|old| Some(*old) != self.gateway_ip)
            && let Some(port) = ports::holder(db, &self.id, old).await?
            && store::get::<Port>(db, &port).await?.is_on_router()
        {
            let message = format!("Cannot change the gateway {old}: router port {port} uses it.");
            return Err(conflict("GatewayIpInUse", message));
        }
        if affects_ports {
            changes::record_attached(db, &self.network_id).await?;
        }
        Ok(())
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        let network: Network = store::get(db, &self.network_id).await?;
        lan::refuse_change(&network, self)?;

        // Ports lose their SLAAC addresses with the subnet. Any other address keeps it in use.
        for mut port in ports::in_subnet(db, &self.id, if self.uses_slaac() { i64::MAX } else { 1 }).await? {
            if !self.uses_slaac() || port.is_on_router() {
                let message =
                    format!("Cannot delete subnet {}: one or more ports have an address in it.", self.id);
                return Err(conflict("SubnetInUse", message));
            }
            port.fixed_ips.retain(|fixed| fixed.subnet_id != self.id);
            store::save(db, &mut port).await?;
        }

        [self.project(), network.project()].into_iter().for_each(kodiak_service::audit::note_changed_project);
        store::touch::<Network>(db, &self.network_id).await
    }
}

async fn check_prefix(db: &mut Write, network: &Network, cidr: Cidr) -> Result<()> {
    let is_reserved = RESERVED.iter().filter_map(|text| text.parse().ok()).any(|range| cidr.overlaps(range));
    if is_reserved || cidr.first().0.is_unspecified() || cidr.contains(Ip(METADATA_ADDRESS.into())) {
        return Err(invalid(format!(
            "{cidr} overlaps loopback, multicast, link-local or metadata addresses"
        )));
    }
    if cidr.version() == 6 && network.mtu < MIN_IPV6_MTU {
        return Err(invalid(format!("IPv6 requires a network MTU of at least {MIN_IPV6_MTU}")));
    }
    if store::subnets_of(db, &[&network.id]).await?.iter().any(|other| other.cidr.overlaps(cidr)) {
        return Err(invalid(format!("{cidr} overlaps with another subnet of network {}", network.id)));
    }
    Ok(())
}

fn dhcp_feature(ip_version: i64) -> Feature {
    if ip_version == 6 { Feature::Ipv6Autoconfiguration } else { Feature::Dhcp }
}

fn check_support(settings: &Settings, subnet: &Subnet) -> Result<()> {
    require(settings, subnet.ip_version == 6, Feature::Ipv6)?;
    require(settings, subnet.ipv6_mode().is_some(), Feature::Ipv6Autoconfiguration)?;
    require(settings, subnet.enable_dhcp, dhcp_feature(subnet.ip_version))?;
    // Only DHCP delivers host routes.
    require(settings, !subnet.host_routes.is_empty(), Feature::Dhcp)
}

fn check(subnet: &Subnet) -> Result<()> {
    let (cidr, version) = (subnet.cidr, subnet.ip_version);
    check_list("dns_nameservers", &subnet.dns_nameservers, MAX_NAMESERVERS)?;
    check_list("host_routes", &subnet.host_routes, MAX_HOST_ROUTES)?;
    let routes = subnet.host_routes.iter().flat_map(|route| [route.destination.first(), route.nexthop]);
    if let Some(other) =
        routes.chain(subnet.dns_nameservers.iter().copied()).find(|ip| ip.version() != version)
    {
        return Err(invalid(format!("{other} does not match the subnet's ip_version {version}")));
    }
    // IPv6 routers may use the subnet-router anycast address.
    let is_usable = |ip: Ip| ipam::hosts(cidr).contains(ip) || (version == 6 && ip == cidr.first());
    if let Some(gateway) = subnet.gateway_ip.filter(|gateway| !is_usable(*gateway)) {
        return Err(invalid(format!("the gateway {gateway} is not a host address of {cidr}")));
    }
    if subnet.enable_dhcp && cidr.host_bits() < 2 {
        return Err(invalid(format!("{cidr} is too small for DHCP")));
    }
    check_ipv6_modes(subnet)?;
    check_pools(subnet)
}

fn check_ipv6_modes(subnet: &Subnet) -> Result<()> {
    let Some(mode) = subnet.ipv6_mode() else { return Ok(()) };
    let problem = match () {
        () if subnet.ip_version != 6 => "ipv6_ra_mode and ipv6_address_mode require an IPv6 subnet",
        () if !subnet.enable_dhcp => "ipv6_ra_mode and ipv6_address_mode require enable_dhcp",
        () if subnet.ipv6_ra_mode.is_some_and(|ra| ra != mode) => {
            "ipv6_ra_mode and ipv6_address_mode must be equal"
        }
        () if subnet.uses_slaac() && subnet.cidr.length() != 64 => "SLAAC requires a /64 prefix",
        () => return Ok(()),
    };
    Err(invalid(problem))
}

fn check_pools(subnet: &Subnet) -> Result<()> {
    let (pools, hosts) = (&subnet.allocation_pools, ipam::hosts(subnet.cidr));
    check_list("allocation_pools", pools, MAX_POOLS)?;
    for (at, pool) in pools.iter().enumerate() {
        let name = format!("The allocation pool {}-{}", pool.start, pool.end);
        if pool.start > pool.end {
            return Err(bad_request("InvalidAllocationPool", format!("{name} ends before it starts.")));
        }
        if !hosts.contains(pool.start) || !hosts.contains(pool.end) {
            let message = format!("{name} is outside the host addresses of {}.", subnet.cidr);
            return Err(bad_request("OutOfBoundsAllocationPool", message));
        }
        if pools[..at].iter().any(|other| other.start <= pool.end && pool.start <= other.end) {
            return Err(conflict("OverlappingAllocationPools", format!("{name} overlaps another pool.")));
        }
        if let Some(gateway) = subnet.gateway_ip.filter(|gateway| pool.contains(*gateway)) {
            let message = format!("{name} contains the gateway {gateway}.");
            return Err(conflict("GatewayConflictWithAllocationPools", message));
        }
    }
    Ok(())
}
