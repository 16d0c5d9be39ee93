//! What the `[host]`, `[compute]` and `[cluster]` sections together mean for this node's libvirt and OVN.

use anyhow::Result;
use kodiak_compute::ProcessRole;

use super::Settings;

/// What this node's libvirt and network daemons are for.
pub fn host_role(settings: &Settings) -> kodiak_host::Role {
    match &settings.compute {
        None => kodiak_host::Role::Control(kodiak_host::CHASSIS.into()),
        Some(own) if settings.runs_compute(ProcessRole::Compute) => {
            kodiak_host::Role::Control(own.host.clone())
        }
        Some(_) => kodiak_host::Role::Network,
    }
}

/// This node's libvirt and network daemons.
pub fn host(settings: &Settings) -> kodiak_host::Host {
    let (own, role) = (settings.host.clone(), host_role(settings));
    match settings.compute.as_ref().filter(|_| settings.cluster.ovn_failover) {
        Some(compute) => kodiak_host::Host::with_ovn_failover(own, role, compute.host.clone()),
        None => kodiak_host::Host::with_role(own, role),
    }
}

/// Refuses `cluster.ovn_failover` on a node that could not take the built-in OVN over.
pub fn check_ovn_failover(settings: &Settings) -> Result<()> {
    if !settings.cluster.ovn_failover {
        return Ok(());
    }
    let (host, gateway) = (host(settings), settings.compute.as_ref().and_then(|own| own.hosts.listen));
    for (is_met, requirement) in [
        (settings.cluster.folder.is_some() && settings.database.url.is_some(), "a cluster on PostgreSQL"),
        (
            settings.network.is_some() && settings.runs_compute(ProcessRole::Conductor),
            "[network] and the conductor role",
        ),
        (gateway.is_some(), "compute.hosts.listen"),
        (host.serves_southbound(), "the built-in OVN and host.tunnel_address"),
    ] {
        anyhow::ensure!(is_met, "cluster.ovn_failover requires {requirement}");
    }
    // A standby's chassis registers like that of a joined host.
    let standby =
        kodiak_host::Settings { tunnel_address: settings.host.tunnel_address, ..Default::default() };
    standby.check(&kodiak_host::Role::Joined(host.chassis().into())).map_err(anyhow::Error::msg)
}
