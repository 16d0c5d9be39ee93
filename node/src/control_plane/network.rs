//! Wires the network service.

use anyhow::{Context, Result};
use kodiak_network::Dependencies;

use crate::config::ports;
use crate::control_plane::descriptor::{Descriptor, Entry};
use crate::control_plane::wiring::{Bound, Wiring};

/// Neutron.
pub const SERVICE: Descriptor = Descriptor {
    name: "network",
    help: "Listen address for the network service. Default on first start: the --listen IP, port 9696",
    port: ports::NETWORK,
    catalog: &[Entry { kind: "network", name: "neutron", path: "" }],
    set_listen: |settings, listen| settings.network.iter_mut().for_each(|own| own.listen = listen),
    enable: |settings, new| {
        settings.network = Some(kodiak_network::Settings { listen: new.listen, ..Default::default() });
        Ok(None)
    },
    hint: |url, _| {
        format!("Networks  {url}\n  openstack network list && openstack floating ip create public")
    },
    start: |bound, wiring| Box::pin(start(bound, wiring)),
};

async fn start(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let own = wiring.settings.network.clone().context("the configuration has no section [network]")?;
    let server = own.server.clone();
    let (db, queue) = (wiring.control.database.clone(), wiring.control.queue.clone());
    let networks = kodiak_network::open(own, Dependencies { db, queue, host: wiring.host.clone() }).await?;
    let cluster = &wiring.settings.cluster;
    if cluster.folder.is_some() {
        let membership = wiring.cluster.clone().map(|(membership, _)| membership);
        let is_alive = move |node: &str| membership.as_ref().is_some_and(|members| members.hears(node));
        let claim = networks.claim_builtin_ovn_among(cluster.node.clone(), is_alive, wiring.stopped.clone());
        wiring.tasks.spawn(claim.await?);
    }
    if let Some(project) = &wiring.admin_project {
        networks.bootstrap(project).await.context("cannot create the default networks")?;
    }
    let (router, stop) = (networks.router(wiring.verifier.clone())?, wiring.stopped.clone());
    let router = wiring.lifecycle.close_when_stopping(router);
    wiring.tasks.spawn(bound.listener.serve(router, &server, stop));
    wiring.tasks.spawn(networks.clone().background(wiring.stopped.clone()));
    wiring.networks = Some(networks);
    Ok(())
}
