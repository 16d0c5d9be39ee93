//! Floating IPs: external IPv4 addresses that a router translates to fixed IPs.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Write;
use serde::Deserialize;

use super::addresses::{self, Device, IpRequest};
use super::input::nullable;
use super::{Actor, Managed, admit};
use crate::model::{
    FLOATING_IP, Feature, FixedIp, FloatingIp, FloatingIpId, Ip, Meta, Network, NetworkId, Port, PortId,
    ROUTER_INTERFACE, Resource, RouterId, SubnetId, bad_request, conflict, invalid, not_found,
};
use crate::store::{self, ports};

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewFloatingIp {
    floating_network_id: NetworkId,
    subnet_id: Option<SubnetId>,
    floating_ip_address: Option<Ip>,
    port_id: Option<PortId>,
    fixed_ip_address: Option<Ip>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Association {
    #[serde(deserialize_with = "nullable")]
    port_id: Option<Option<PortId>>,
    fixed_ip_address: Option<Ip>,
}

#[async_trait]
impl Managed for FloatingIp {
    type Create = NewFloatingIp;
    type Update = Association;
    const NEEDS: Option<Feature> = Some(Feature::Routers);
    const HAS_NAME: bool = false;
    const CLEARED_BY_EMPTY_UPDATE: Option<&'static str> = Some("port_id");

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: NewFloatingIp) -> Result<FloatingIp> {
        let network: Network = actor.find(db, &request.floating_network_id).await?;
        if !network.is_external {
            return Err(bad_request(
                "BadRequest",
                format!("Network {} is not an external network.", network.id),
            ));
        }
        let wanted = IpRequest { subnet_id: request.subnet_id, ip_address: request.floating_ip_address };
        actor.require_if(
            wanted.ip_address.is_some(),
            "create_floatingip:floating_ip_address",
            &meta.project_id,
        )?;
        let requests = Vec::from_iter((wanted != IpRequest::default()).then_some(wanted));
        let (id, segment) = (FloatingIpId::random(), store::with_subnets(db, network).await?);
        let device = Device { owner: FLOATING_IP, id: &id, project: "" };
        let port = addresses::create_managed_port(db, &segment, device, &requests).await?;
        let address = port.addresses().find(|address| address.version() == 4);
        let mut floating = FloatingIp {
            id,
            meta,
            floating_network_id: request.floating_network_id,
            floating_ip_address: address.ok_or_else(|| invalid("a floating IP must be an IPv4 address"))?,
            floating_port_id: port.id,
            port_id: None,
            fixed_ip_address: None,
            router_id: None,
        };
        associate(db, actor, &mut floating, request.port_id, request.fixed_ip_address).await?;
        admit(db, floating).await
    }

    async fn change(&mut self, db: &mut Write, actor: &Actor, _: &Self, request: Association) -> Result<()> {
        if request.port_id.is_none() && request.fixed_ip_address.is_none() {
            return Ok(());
        }
        let port = request.port_id.unwrap_or_else(|| self.port_id.clone());
        associate(db, actor, self, port, request.fixed_ip_address).await
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        let port: Port = store::get(db, &self.floating_port_id).await?;
        store::remove(db, &port).await
    }
}

async fn associate(
    db: &mut Write,
    actor: &Actor,
    floating: &mut FloatingIp,
    port: Option<PortId>,
    address: Option<Ip>,
) -> Result<()> {
    let Some(port) = port else {
        (floating.port_id, floating.fixed_ip_address, floating.router_id) = (None, None, None);
        return if address.is_some() { Err(invalid("fixed_ip_address requires port_id")) } else { Ok(()) };
    };
    let port: Port = actor.find(db, &port).await?;
    if port.project() != floating.project() || port.is_managed() {
        return Err(invalid(format!("port {} belongs to another project or to a router", port.id)));
    }
    if store::get::<Network>(db, &port.network_id).await?.is_lan() {
        return Err(invalid(format!("port {} is directly on the LAN, so it needs no floating IP", port.id)));
    }
    let fits =
        |fixed: &&FixedIp| fixed.ip_address.version() == 4 && address.is_none_or(|ip| ip == fixed.ip_address);
    let fixed = match port.fixed_ips.iter().filter(fits).collect::<Vec<_>>()[..] {
        [fixed] => fixed,
        [] => return Err(invalid(format!("port {} has no matching IPv4 address", port.id))),
        _ => {
            return Err(invalid(format!(
                "port {} has several IPv4 addresses; set fixed_ip_address",
                port.id
            )));
        }
    };
    let is_rival = |other: &FloatingIp| {
        other.id != floating.id
            && other.floating_network_id == floating.floating_network_id
            && other.fixed_ip_address == Some(fixed.ip_address)
    };
    if store::floating_ips_of_port(db, &port.id).await?.iter().any(is_rival) {
        let message = format!("{} already has a floating IP on this external network.", fixed.ip_address);
        return Err(conflict("FloatingIPPortAlreadyAssociated", message));
    }
    floating.router_id =
        Some(router_between(db, &port.network_id, &fixed.subnet_id, &floating.floating_network_id).await?);
    (floating.port_id, floating.fixed_ip_address) = (Some(port.id.clone()), Some(fixed.ip_address));
    Ok(())
}

/// Prefers the router that has the subnet's gateway address, because replies go there.
async fn router_between(
    db: &mut Write,
    network: &NetworkId,
    subnet: &SubnetId,
    external: &NetworkId,
) -> Result<RouterId> {
    let mut fallback = None;
    for interface in ports::owned_by(db, network, ROUTER_INTERFACE).await? {
        let router = RouterId::from(interface.device_id);
        let links = store::links(db, &router).await?;
        let has_gateway = links.iter().any(|link| link.is_gateway && link.subnet.network_id == *external);
        match links.iter().find(|link| has_gateway && !link.is_gateway && link.subnet.id == *subnet) {
            Some(link) if link.subnet.gateway_ip == Some(link.address) => return Ok(router),
            Some(_) => fallback = fallback.or(Some(router)),
            None => {}
        }
    }
    let message = format!("No router connects subnet {subnet} to external network {external}.");
    fallback.ok_or_else(|| not_found("ExternalGatewayForFloatingIPNotFound", message))
}

pub(super) async fn disassociate_port(db: &mut Write, port: &PortId) -> Result<()> {
    for floating in store::floating_ips_of_port(db, port).await? {
        let mut free = FloatingIp { port_id: None, fixed_ip_address: None, router_id: None, ..floating };
        store::save(db, &mut free).await?;
    }
    Ok(())
}
