//! The subnet of the provider network whose addresses are on the machine's LAN. Only floating IPs use it.

use std::sync::Arc;

use kodiak_host::{Lan, PHYSICAL_NETWORK};
use kodiak_service::db::Write;
use kodiak_service::fields::Flag;
use kodiak_service::{Error, Result};

use super::subnets::NewSubnet;
use super::{Actor, Managed, lan_conflicts};
use crate::Settings;
use crate::model::ipam::Range;
use crate::model::{Cidr, FLOATING_IP, Ip, Meta, Network, NetworkType, Port, Subnet, invalid};
use crate::store::{self, ports};

pub const TAG: &str = "kodiak:lan";

pub fn is_lan(subnet: &Subnet) -> bool {
    subnet.meta.tags.0.contains(TAG)
}

/// Refuses a change through the API, which the machines' range would not follow.
pub fn refuse_change(network: &Network, subnet: &Subnet) -> Result<()> {
    if network.is_external && is_lan(subnet) {
        return Err(Error::Conflict(format!(
            "Subnet {} has the machines' range of floating IPs. Change it with `kodiak lan enable`, or remove it with \
             `kodiak lan disable`.",
            subnet.id
        )));
    }
    Ok(())
}

/// Refuses an address of the LAN that would get no traffic.
pub fn check_address(subnet: &Subnet, port: &Port, address: Ip) -> Result<()> {
    let is_routed = subnet.allocation_pools.0.iter().any(|range| range.contains(address));
    if is_lan(subnet) && !(is_routed && port.device_owner == FLOATING_IP) {
        return Err(invalid(format!(
            "{address} is on the LAN, which takes only floating IPs in the range of `kodiak lan enable`"
        )));
    }
    Ok(())
}

/// Creates, changes or removes the subnet. It refuses to strand a floating IP.
pub async fn set_lan(db: &mut Write, settings: &Arc<Settings>, lan: Option<&Lan>) -> Result<()> {
    let networks = store::networks_on(db, PHYSICAL_NETWORK).await?;
    let Some(network) = networks.iter().find(|it| it.is_external && it.network_type == NetworkType::Flat)
    else {
        let missing = format!(
            "No flat external network is on the physical network \"{PHYSICAL_NETWORK}\". Start Kodiak once, or \
             create that network."
        );
        return lan.map_or(Ok(()), |_| Err(Error::Conflict(missing)));
    };
    if let Some(lan) = lan {
        let whole = Range { start: Ip(lan.first.into()), end: Ip(lan.last.into()) };
        lan_conflicts::check_floating_range(db, whole).await?;
    }
    let range = lan.map(|lan| Range { start: Ip(lan.first_floating().into()), end: Ip(lan.last.into()) });
    let cidr: Option<Cidr> =
        lan.map(|lan| lan.subnet.to_string().parse()).transpose().map_err(Error::internal)?;
    if let Some(mut subnet) = store::subnets_of(db, &[&network.id]).await?.into_iter().find(is_lan) {
        let kept = range.filter(|_| cidr == Some(subnet.cidr));
        let used = ports::allocated(db, &subnet.id, None).await?;
        if let Some(address) =
            used.iter().find(|address| !kept.is_some_and(|range| range.contains(**address)))
        {
            let other = if lan.is_some() { ", or keep it in the range, after the first address" } else { "" };
            return Err(Error::Conflict(format!(
                "The floating IP {address} is in use. Delete it first{other}."
            )));
        }
        if let Some(range) = kept {
            subnet.allocation_pools.0 = vec![range];
            return store::save(db, &mut subnet).await;
        }
        store::remove(db, &subnet).await?;
        store::touch::<Network>(db, &network.id).await?;
    }
    let Some(range) = range else { return Ok(()) };
    let mut meta = Meta::new(&network.meta.project_id, "lan-subnet");
    meta.tags.0.insert(TAG.into());
    let subnet = NewSubnet {
        network_id: Some(network.id.clone()),
        cidr,
        gateway_ip: Some(None),
        allocation_pools: Some(vec![range]),
        enable_dhcp: Some(Flag(false)),
        ..Default::default()
    };
    Subnet::create(db, &Actor::service(settings), meta, subnet).await.map(drop)
}
