//! Gives ports on the LAN the addresses that its DHCP server has leased to their guests.

use std::collections::{HashMap, HashSet};

use kodiak_host::chassis_hostname;
use kodiak_service::Result;
use kodiak_service::db::{Database, Record, Write};

use super::Actor;
use super::addresses::IpRequest;
use crate::model::{FixedIp, Ip, Port, PortId, Segment, ipam};
use crate::store::{self, ports};

/// A DHCP reply that a host has seen on its way to a guest.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The name by which OVN binds ports to that host.
    pub host: String,
    pub port: PortId,
    pub address: Ip,
}

/// Whether a port uses the LAN's DHCP server after a request has replaced its addresses.
pub(super) fn is_leased(
    actor: &Actor,
    segment: &Segment,
    (before, port): (&Port, &Port),
    requests: &[IpRequest],
) -> bool {
    let ipv4 = |port: &Port| Vec::from_iter(port.addresses().filter(|address| address.version() == 4));
    if ipv4(port).is_empty() {
        return segment.uses_lan_dhcp();
    }
    // Clients send the addresses that a port already has with their subnets. One without is the user's choice.
    let is_chosen =
        |it: &IpRequest| it.subnet_id.is_none() && it.ip_address.is_some_and(|ip| ip.version() == 4);
    let may_choose = actor.may("create_port:fixed_ips:ip_address", segment.network.authority());
    before.is_leased && ipv4(port) == ipv4(before) && !(may_choose && requests.iter().any(is_chosen))
}

/// Makes the lease its port's address, and returns false if that is not possible now.
///
/// `may_displace` decides whether it takes the address from another port that has leased it.
async fn record(db: &mut Write, lease: &Lease, may_displace: impl Fn(&PortId) -> bool) -> Result<bool> {
    let port = Port::get(db, &lease.port).await?;
    let Some(mut port) = port.filter(|it| it.is_leased && chassis_hostname(&it.host_id) == lease.host) else {
        return Ok(false);
    };
    let address = lease.address;
    let subnets = store::subnets_of(db, &[&port.network_id]).await?;
    let subnet =
        subnets.iter().find(|it| ipam::hosts(it.cidr).contains(address) && it.gateway_ip != Some(address));
    let Some(subnet) = subnet else { return Ok(false) };

    match ports::holder(db, &subnet.id, address).await? {
        Some(holder) if holder == port.id => return Ok(true),
        Some(holder) => {
            let mut previous: Port = store::get(db, &holder).await?;
            if !previous.is_leased || !may_displace(&holder) {
                return Ok(false);
            }
            previous.fixed_ips.retain(|fixed| fixed.ip_address != address);
            store::save(db, &mut previous).await?;
        }
        None => {}
    }

    port.fixed_ips.retain(|fixed| fixed.ip_address.version() != 4);
    port.fixed_ips.insert(0, FixedIp { subnet_id: subnet.id.clone(), ip_address: address });
    store::save(db, &mut port).await?;
    Ok(true)
}

/// Follows the leases that the hosts report.
#[derive(Default)]
pub struct Tracker {
    /// The previous report. `None` before the first.
    known: Option<HashSet<Lease>>,
}

impl Tracker {
    /// Records every lease that its port does not have yet. An earlier attempt may have come before the port's subnet or host.
    pub async fn follow(&mut self, database: &Database, reported: HashSet<Lease>) -> Result<()> {
        let ids: Vec<&str> = reported.iter().map(|lease| &*lease.port).collect();
        let ports = store::ports_by_id(&mut *database.read().await?, &ids).await?;
        let ports: HashMap<&PortId, &Port> = ports.iter().map(|port| (&port.id, port)).collect();
        let lacks =
            |lease: &Lease, port: &Port| port.is_leased && port.addresses().all(|it| it != lease.address);

        for lease in reported.iter().filter(|it| ports.get(&it.port).is_some_and(|port| lacks(it, port))) {
            // Of two ports that report one address, the later report wins.
            let is_new = self.known.as_ref().is_some_and(|known| !known.contains(lease));
            let is_reported =
                |port: &PortId| reported.iter().any(|it| it.port == *port && it.address == lease.address);
            let mut db = database.write().await?;
            if record(&mut db, lease, |holder| is_new || !is_reported(holder)).await? {
                db.commit().await?;
            } else if is_new {
                let (port, address) = (&lease.port, lease.address);
                tracing::warn!(%port, %address, "a DHCP lease is in no subnet of its port, or is another port's address");
            }
        }
        self.known = Some(reported);
        Ok(())
    }
}
