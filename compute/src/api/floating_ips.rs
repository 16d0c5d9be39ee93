//! `GET /os-floating-ips`: the part of Nova's deprecated floating IP proxy that Prometheus's service discovery calls.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use axum::extract::State;
use axum::response::Response;
use kodiak_service::{Result, Routes};
use serde::Serialize;

use super::call::{Call, unsupported_parameter};
use super::versions::NO_PROXIES;
use super::view::wrap;
use crate::Compute;
use crate::clients::networks::{FloatingIp, Network, Port};

pub fn routes() -> Routes<Compute> {
    Routes::new().get("/v2.1/os-floating-ips", "os_compute_api:os-floating-ips:list", list)
}

#[derive(Serialize)]
struct FloatingIpView<'a> {
    id: &'a str,
    ip: IpAddr,
    /// The name of the external network, or its id if it has none.
    pool: &'a str,
    fixed_ip: Option<IpAddr>,
    instance_id: Option<&'a str>,
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    if let Some((name, _)) = call.query.pairs().next() {
        return Err(unsupported_parameter(name));
    }
    let Ok(networks) = compute.clients.networks() else { return wrap("floating_ips", [(); 0]) };
    let all: Vec<FloatingIp> = networks.list(call.acting(), &[("project_id", call.project()?)]).await?;
    let ports: Vec<&str> = all.iter().filter_map(|floating| floating.port_id.as_deref()).collect();
    let pools =
        Vec::from_iter(all.iter().map(|floating| &*floating.floating_network_id).collect::<BTreeSet<_>>());
    let (ports, pools): (Vec<Port>, Vec<Network>) =
        tokio::try_join!(networks.having("id", &ports), networks.having("id", &pools))?;
    let devices: HashMap<_, _> = ports.iter().map(|port| (&port.id, &*port.device_id)).collect();
    let views = all.iter().map(|floating| {
        let pool = pools.iter().find(|pool| pool.id == floating.floating_network_id && !pool.name.is_empty());
        let device = floating.port_id.as_ref().and_then(|port| devices.get(port));
        FloatingIpView {
            id: &floating.id,
            ip: floating.floating_ip_address,
            pool: pool.map_or(&*floating.floating_network_id, |pool| &pool.name),
            fixed_ip: floating.fixed_ip_address,
            instance_id: device.copied().filter(|device| !device.is_empty()),
        }
    });
    wrap("floating_ips", views.collect::<Vec<_>>())
}
