//! The networks of a new cloud.

use std::sync::Arc;

use kodiak_host::{EXTERNAL_CIDR, EXTERNAL_DNS, EXTERNAL_GATEWAY, PHYSICAL_NETWORK};
use kodiak_service::db::Write;
use kodiak_service::fields::Flag;
use kodiak_service::{Error, Result};

use super::input::Text;
use super::networks::NewNetwork;
use super::routers::{self, GatewayRequest, InterfaceRequest, RouterRequest};
use super::subnets::NewSubnet;
use super::{Actor, Managed};
use crate::model::ipam::{self, Range};
use crate::model::{Cidr, Feature, Ip, Meta, Network, NetworkType, Router, Subnet};
use crate::{Driver, Settings, store};

const PRIVATE_CIDR: &str = "10.0.0.0/24";
/// The first addresses of the external subnet are left to the uplink.
const FIRST_PUBLIC_HOST: u128 = 10;

/// Runs once per cloud and driver, so defaults that an operator deletes do not return.
pub async fn bootstrap(db: &mut Write, settings: &Arc<Settings>, project: &str) -> Result<()> {
    let milestone = match settings.primary() {
        Driver::Ovn => "default networks".to_owned(),
        driver => format!("default networks of {driver}"),
    };
    if !store::reach_milestone(db, &milestone).await? {
        return Ok(());
    }
    let actor = &Actor::service(settings);
    let (has_overlay, has_routers) =
        (settings.capabilities().overlay.is_some(), settings.supports(Feature::Routers));
    let mut public = None;
    if settings.physical_networks.contains_key(PHYSICAL_NETWORK) && (has_routers || !has_overlay) {
        public = Some(create_public(db, actor, project).await?);
    }
    if !has_overlay {
        return Ok(());
    }
    let named = |name| Meta::new(project, name);
    let private = Network::create(db, actor, named("private"), NewNetwork::default()).await?;
    let cidr = Some(PRIVATE_CIDR.parse().map_err(Error::internal)?);
    let dns_nameservers = public.is_some().then(|| vec![Ip(EXTERNAL_DNS.into())]);
    let subnet = NewSubnet { network_id: Some(private.id), cidr, dns_nameservers, ..Default::default() };
    let subnet = Subnet::create(db, actor, named("private-subnet"), subnet).await?;
    let Some(public) = public else { return Ok(()) };

    let gateway = GatewayRequest { network_id: Some(public.id), ..Default::default() };
    let router = RouterRequest { external_gateway_info: Some(gateway), ..Default::default() };
    let mut router = Router::create(db, actor, named("router"), router).await?;
    let interface = InterfaceRequest { subnet_id: Some(subnet.id), port_id: None };
    routers::add_interface(db, actor, &mut router, interface).await.map(drop)
}

/// Without routers, servers attach to it directly. It is not shared, because nothing would separate the projects.
async fn create_public(db: &mut Write, actor: &Actor, project: &str) -> Result<Network> {
    let named = |name| Meta::new(project, name);
    let public = NewNetwork {
        is_external: Flag(actor.settings.supports(Feature::Routers)),
        network_type: Some(NetworkType::Flat),
        physical_network: Some(Text(PHYSICAL_NETWORK.into())),
        ..Default::default()
    };
    let public = Network::create(db, actor, named("public"), public).await?;
    let cidr: Cidr = EXTERNAL_CIDR.to_string().parse().map_err(Error::internal)?;
    let start = cidr.first().with_number(cidr.first().number() + FIRST_PUBLIC_HOST);
    let subnet = NewSubnet {
        network_id: Some(public.id.clone()),
        cidr: Some(cidr),
        gateway_ip: Some(Some(Ip(EXTERNAL_GATEWAY.into()))),
        allocation_pools: Some(vec![Range { start, ..ipam::hosts(cidr) }]),
        enable_dhcp: Some(Flag(false)),
        dns_nameservers: Some(vec![Ip(EXTERNAL_DNS.into())]),
        ..Default::default()
    };
    Subnet::create(db, actor, named("public-subnet"), subnet).await?;
    Ok(public)
}
