//! The networks of a new cloud.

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
use crate::model::{Cidr, Ip, Meta, Network, NetworkType, Router, Subnet};
use crate::store;

const PRIVATE_CIDR: &str = "10.0.0.0/24";
/// The first addresses of the external subnet are left to the uplink.
const FIRST_PUBLIC_HOST: u128 = 10;

/// Runs once per cloud, so defaults that an operator deletes do not return.
pub async fn bootstrap(db: &mut Write, project: &str) -> Result<()> {
    if !store::reach_milestone(db, "default networks").await? {
        return Ok(());
    }
    let (actor, named) = (&Actor::SERVICE, |name| Meta::new(project, name));
    let dns_nameservers = Some(vec![Ip(EXTERNAL_DNS.into())]);
    let public = NewNetwork {
        is_external: Flag(true),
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
        dns_nameservers: dns_nameservers.clone(),
        ..Default::default()
    };
    Subnet::create(db, actor, named("public-subnet"), subnet).await?;

    let private = Network::create(db, actor, named("private"), NewNetwork::default()).await?;
    let cidr = Some(PRIVATE_CIDR.parse().map_err(Error::internal)?);
    let subnet = NewSubnet { network_id: Some(private.id), cidr, dns_nameservers, ..Default::default() };
    let subnet = Subnet::create(db, actor, named("private-subnet"), subnet).await?;

    let gateway = GatewayRequest { network_id: Some(public.id), ..Default::default() };
    let router = RouterRequest { external_gateway_info: Some(gateway), ..Default::default() };
    let mut router = Router::create(db, actor, named("router"), router).await?;
    let interface = InterfaceRequest { subnet_id: Some(subnet.id), port_id: None };
    routers::add_interface(db, actor, &mut router, interface).await.map(drop)
}
