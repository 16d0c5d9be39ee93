//! Routers: their gateways, interfaces and static routes.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::{Stored, Write};
use kodiak_service::fields::Flag;
use serde::Deserialize;

use super::addresses::{self, Device, IpRequest};
use super::input::{Unsupported, check_list, clearable, set, set_flag};
use super::{Actor, Managed, admit};
use crate::model::{
    Feature, Link, Meta, Network, NetworkId, Port, PortId, ROUTER_GATEWAY, ROUTER_INTERFACE, Resource, Route,
    Router, RouterId, Status, Subnet, SubnetId, bad_request, conflict, invalid, not_found,
};
use crate::store;

const MAX_ROUTES: usize = 30;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RouterRequest {
    pub admin_state_up: Option<Flag>,
    #[serde(deserialize_with = "clearable")]
    pub external_gateway_info: Option<GatewayRequest>,
    #[serde(deserialize_with = "clearable")]
    pub routes: Option<Vec<Route>>,
}

/// An empty request removes the gateway.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewayRequest {
    pub network_id: Option<NetworkId>,
    pub enable_snat: Option<Flag>,
    pub external_fixed_ips: Option<Vec<IpRequest>>,
    #[serde(rename = "qos_policy_id")]
    pub _qos_policy: Unsupported,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct InterfaceRequest {
    pub subnet_id: Option<SubnetId>,
    pub port_id: Option<PortId>,
}

#[async_trait]
impl Managed for Router {
    type Create = RouterRequest;
    type Update = RouterRequest;
    const NEEDS: Option<Feature> = Some(Feature::Routers);

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: RouterRequest) -> Result<Router> {
        let blank = Router {
            id: RouterId::random(),
            meta,
            admin_state_up: true,
            gateway_port_id: None,
            enable_snat: true,
            routes: Stored::default(),
        };
        let mut router = blank.clone();
        router.change(db, actor, &blank, request).await?;
        admit(db, router).await
    }

    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Router,
        request: RouterRequest,
    ) -> Result<()> {
        set_flag(&mut self.admin_state_up, request.admin_state_up);
        set(&mut self.routes.0, request.routes);
        if let Some(gateway) = request.external_gateway_info {
            set_gateway(db, actor, self, gateway).await?;
        }
        let links = store::links(db, &self.id).await?;
        check_overlaps(&links)?;
        check_routes(actor, self, &before.routes, &links)
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        if store::links(db, &self.id).await?.iter().any(|link| !link.is_gateway) {
            return Err(conflict("RouterInUse", format!("Router {} still has interfaces.", self.id)));
        }
        remove_gateway(db, &mut self.clone()).await
    }
}

async fn set_gateway(
    db: &mut Write,
    actor: &Actor,
    router: &mut Router,
    request: GatewayRequest,
) -> Result<()> {
    let Some(network_id) = request.network_id else {
        if request.enable_snat.is_some() || request.external_fixed_ips.is_some() {
            return Err(invalid("external_gateway_info requires network_id"));
        }
        return remove_gateway(db, router).await;
    };
    let network: Network = actor.find(db, &network_id).await?;
    if !network.is_external {
        return Err(bad_request("BadRequest", format!("Network {network_id} is not an external network.")));
    }
    let segment = store::with_subnets(db, network).await?;
    let current = match &router.gateway_port_id {
        Some(id) => Some(store::get::<Port>(db, id).await?).filter(|port| port.network_id == network_id),
        None => None,
    };
    let requests = request.external_fixed_ips.unwrap_or_default();
    let chooses_ips = if let Some(old) = current {
        let mut port = old.clone();
        if !requests.is_empty() {
            addresses::assign(db, &segment, &mut port, &requests).await?;
        }
        let has_changed = port != old;
        if has_changed {
            store::save(db, &mut port).await?;
        }
        has_changed
    } else {
        remove_gateway(db, router).await?;
        let device = Device { owner: ROUTER_GATEWAY, id: &router.id, project: "" };
        router.gateway_port_id =
            Some(addresses::create_managed_port(db, &segment, device, &requests).await?.id);
        !requests.is_empty()
    };
    let changes_snat = request.enable_snat.is_some_and(|flag| flag.0 != router.enable_snat);
    set_flag(&mut router.enable_snat, request.enable_snat);
    actor.require_if(changes_snat, "create_router:external_gateway_info:enable_snat", router.project())?;
    actor.require_if(chooses_ips, "create_router:external_gateway_info:external_fixed_ips", router.project())
}

/// Connects the gateways on a network to its new subnet, unless they have an address of that IP version.
pub async fn add_external_subnet(db: &mut Write, subnet: &Subnet) -> Result<()> {
    let segment = store::segment(db, &subnet.network_id).await?;
    for mut port in store::ports::owned_by(db, &subnet.network_id, ROUTER_GATEWAY).await? {
        if !port.addresses().any(|address| address.version() == subnet.ip_version) {
            addresses::complete_gateway(db, &segment, &mut port, subnet.ip_version).await?;
            let router = RouterId::from(port.device_id);
            check_overlaps(&store::links(db, &router).await?)?;
            store::touch::<Router>(db, &router).await?;
        }
    }
    Ok(())
}

async fn remove_gateway(db: &mut Write, router: &mut Router) -> Result<()> {
    let Some(id) = router.gateway_port_id.take() else { return Ok(()) };
    if !store::floating_ips_of_router(db, &router.id).await?.is_empty() {
        let message =
            format!("Floating IPs need the gateway of router {}. Disassociate them first.", router.id);
        return Err(conflict("RouterExternalGatewayInUseByFloatingIp", message));
    }
    router.enable_snat = true;
    let port: Port = store::get(db, &id).await?;
    store::remove(db, &port).await
}

fn check_overlaps(links: &[Link]) -> Result<()> {
    for (at, link) in links.iter().enumerate() {
        let clashes =
            |other: &&Link| other.port_id != link.port_id && other.subnet.cidr.overlaps(link.subnet.cidr);
        if let Some(other) = links[..at].iter().find(clashes) {
            let (a, b) = (&link.subnet, &other.subnet);
            let message = match a.id == b.id {
                true => format!("The router already has a port on subnet {}.", a.id),
                false => {
                    format!("{} of subnet {} overlaps with {} of subnet {}.", a.cidr, a.id, b.cidr, b.id)
                }
            };
            return Err(bad_request("BadRequest", message));
        }
    }
    Ok(())
}

fn is_connected(route: &Route, links: &[Link]) -> bool {
    links.iter().any(|link| link.subnet.cidr.contains(route.nexthop))
}

fn check_routes(actor: &Actor, router: &Router, old: &[Route], links: &[Link]) -> Result<()> {
    check_list("routes", &router.routes, MAX_ROUTES)?;
    for route in router.routes.iter() {
        // A route through another project's router would reach servers that have no floating IP.
        let is_neighbour = |link: &Link| {
            link.is_gateway
                && link.subnet.cidr.contains(route.nexthop)
                && link.subnet.gateway_ip != Some(route.nexthop)
        };
        let is_restricted = !old.contains(route) && links.iter().any(is_neighbour);
        actor.require_if(is_restricted, "update_router:routes:external_nexthop", router.project())?;
        let problem = match () {
            () if route.destination.version() != route.nexthop.version() => "has another IP version",
            () if !is_connected(route, links) => "is not in a subnet of the router",
            () if links.iter().any(|link| link.address == route.nexthop) => "is an address of the router",
            () => continue,
        };
        let message = format!("The next hop {} for {} {problem}.", route.nexthop, route.destination);
        return Err(bad_request("InvalidRoutes", message));
    }
    Ok(())
}

/// Connects a subnet through its gateway address, or through an existing port.
pub async fn add_interface(
    db: &mut Write,
    actor: &Actor,
    router: &mut Router,
    request: InterfaceRequest,
) -> Result<Port> {
    let port = match (request.subnet_id, request.port_id) {
        (Some(subnet), None) => {
            let subnet: Subnet = actor.find(db, &subnet).await?;
            let segment = store::segment(db, &subnet.network_id).await?;
            actor.require_if(true, "create_port:device_owner", segment.network.project())?;
            super::lan_network::refuse_router(&segment.network)?;
            if store::links(db, &router.id).await?.iter().any(|link| link.subnet.id == subnet.id) {
                return Err(bad_request(
                    "BadRequest",
                    format!("The router already has a port on subnet {}.", subnet.id),
                ));
            }
            let gateway = subnet
                .gateway_ip
                .ok_or_else(|| invalid(format!("subnet {} has no gateway IP", subnet.id)))?;
            let device = Device { owner: ROUTER_INTERFACE, id: &router.id, project: router.project() };
            let address = IpRequest { subnet_id: Some(subnet.id), ip_address: Some(gateway) };
            addresses::create_managed_port(db, &segment, device, &[address]).await?
        }
        (None, Some(port)) => adopt(db, actor, router, &port).await?,
        _ => return Err(invalid("exactly one of subnet_id and port_id is required")),
    };
    check_overlaps(&store::links(db, &router.id).await?)?;
    store::save(db, router).await?;
    Ok(port)
}

async fn adopt(db: &mut Write, actor: &Actor, router: &Router, id: &PortId) -> Result<Port> {
    let mut port: Port = actor.find(db, id).await?;
    let network: Network = store::get(db, &port.network_id).await?;
    actor.require_if(true, "create_port:device_owner", network.project())?;
    super::lan_network::refuse_router(&network)?;
    if !port.device_id.is_empty()
        || port.is_on_server()
        || !store::floating_ips_of_port(db, id).await?.is_empty()
    {
        return Err(conflict("PortInUse", format!("Port {id} is in use by a device or a floating IP.")));
    }
    if port.fixed_ips.is_empty() {
        return Err(invalid(format!("port {id} has no fixed IP")));
    }
    (port.device_owner, port.device_id) = (ROUTER_INTERFACE.to_owned(), router.id.to_string());
    port.status = Status::of(port.admin_state_up);
    // A router forwards other hosts' packets, which port security would drop.
    port.port_security_enabled = false;
    port.security_groups.clear();
    port.allowed_address_pairs.clear();
    store::save(db, &mut port).await?;
    Ok(port)
}

/// Disconnects a subnet or a port, and deletes the port once it has no address. Returns the port as it was.
pub async fn remove_interface(
    db: &mut Write,
    router: &mut Router,
    request: InterfaceRequest,
) -> Result<Port> {
    let InterfaceRequest { subnet_id, port_id } = &request;
    let (error, named) = match (subnet_id, port_id) {
        (_, Some(port)) => ("RouterInterfaceNotFound", format!("port {port}")),
        (Some(subnet), None) => ("RouterInterfaceNotFoundForSubnet", format!("subnet {subnet}")),
        (None, None) => return Err(invalid("subnet_id or port_id is required")),
    };
    let is_named = |link: &Link| {
        !link.is_gateway
            && subnet_id.as_ref().is_none_or(|id| *id == link.subnet.id)
            && port_id.as_ref().is_none_or(|id| *id == link.port_id)
    };
    let (removed, kept): (Vec<Link>, Vec<Link>) =
        store::links(db, &router.id).await?.into_iter().partition(is_named);
    let first = removed.first();
    let first = first
        .ok_or_else(|| not_found(error, format!("Router {} has no interface on {named}.", router.id)))?;
    if let Some(route) = router.routes.iter().find(|route| !is_connected(route, &kept)) {
        let message = format!("The route to {} needs the interface on {named}.", route.destination);
        return Err(conflict("RouterInterfaceInUseByRoute", message));
    }
    let floating = store::floating_ips_of_router(db, &router.id).await?;
    let mut mapped = floating.iter().filter_map(|floating| floating.fixed_ip_address);
    if let Some(address) =
        mapped.find(|address| removed.iter().any(|link| link.subnet.cidr.contains(*address)))
    {
        let message = format!("The floating IP of {address} needs the interface on {named}.");
        return Err(conflict("RouterInterfaceInUseByFloatingIP", message));
    }
    let mut port: Port = store::get(db, &first.port_id).await?;
    let (gone, left) = port
        .fixed_ips
        .iter()
        .cloned()
        .partition(|ip| removed.iter().any(|link| link.address == ip.ip_address));
    port.fixed_ips = Stored(left);
    if port.fixed_ips.is_empty() {
        store::remove(db, &port).await?;
    } else {
        store::save(db, &mut port).await?;
    }
    store::save(db, router).await?;
    Ok(Port { fixed_ips: Stored(gone), ..port })
}

/// Replaces the static routes.
pub async fn set_routes(
    db: &mut Write,
    actor: &Actor,
    router: &mut Router,
    routes: Vec<Route>,
) -> Result<()> {
    let old = std::mem::replace(&mut router.routes.0, routes);
    check_routes(actor, router, &old, &store::links(db, &router.id).await?)?;
    store::save(db, router).await
}
