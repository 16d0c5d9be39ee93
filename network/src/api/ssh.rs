//! A tunnel to the ssh port of a floating IP, for clients that have no route to the built-in provider network.
//!
//! The client names a floating IP of its project, never an address or a port. Security groups still apply.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{CONNECTION, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kodiak_host::{EXTERNAL_CIDR, EXTERNAL_GATEWAY, PHYSICAL_NETWORK};
use kodiak_service::call::{Caller, of};
use kodiak_service::db::Connection;
use kodiak_service::{Error, Result, Routes};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::manager::{Actor, is_lan};
use crate::model::{FloatingIp, NetworkType, Resource, conflict};
use crate::{Networks, store};

const PROTOCOL: &str = "kodiak-ssh";
const PORT: u16 = 22;
const MAX_TUNNELS: usize = 1024;
const MAX_TUNNELS_PER_PROJECT: usize = 128;
const BUFFER: usize = 32 << 10;
/// A booting guest and a security group both drop packets silently.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Frees the tunnel of a client that has vanished. `kodiak ssh` sends keepalives.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

pub fn routes() -> Routes<Networks> {
    Routes::new().get("/v2.0/floatingips/{id}/ssh", "connect_floatingip", open)
}

/// Counts this node's tunnels. Each holds a clone of its project's `Arc`.
#[derive(Default)]
pub struct Tunnels(Mutex<HashMap<String, Arc<()>>>);

impl Tunnels {
    fn admit(&self, project: &str) -> Result<Arc<()>> {
        let open = |slot: &Arc<()>| Arc::strong_count(slot) - 1;
        let mut projects = self.0.lock();
        projects.retain(|_, slot| open(slot) > 0);
        let total: usize = projects.values().map(open).sum();
        let slot = projects.entry(project.to_owned()).or_default();
        if total >= MAX_TUNNELS || open(slot) >= MAX_TUNNELS_PER_PROJECT {
            return Err(Error::Unavailable(
                "Too many ssh connections are open. Close some and try again.".into(),
            ));
        }
        Ok(slot.clone())
    }
}

async fn open(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    mut request: Request,
) -> Result<Response> {
    let mut db = service.db.read().await?;
    let floating: FloatingIp = store::find(&mut db, Actor::scope_of(&caller)?, &id).await?;
    caller.context.permit(&of(floating.project()))?;
    let address = floating.floating_ip_address;
    if request.headers().get(UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
        return Err(Error::invalid(format!(
            "The header Upgrade: {PROTOCOL} is missing. A reverse proxy must pass it on."
        )));
    }
    if floating.port_id.is_none() {
        return Err(Error::invalid(format!("The floating IP {address} is not assigned to a server.")));
    }
    if !is_built_in(&service, &mut db, &floating).await? {
        let message = format!("{address} is not on the built-in provider network. Connect to it directly.");
        return Err(conflict("FloatingIPNotTunnelled", message));
    }
    drop(db);
    let slot = service.tunnels.admit(floating.project())?;
    let guest = connect(&service, address.0).await?;
    tracing::info!(%address, user = %caller.context.asker().user.id, "ssh tunnel opened");
    let client = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let _slot = slot;
        if let Err(error) = relay(client, guest).await {
            tracing::debug!(%error, %address, "ssh tunnel ended");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "upgrade"), (UPGRADE, PROTOCOL)]).into_response())
}

/// Whether the node's namespace routes the address to OVN. Any other address could lead to a machine outside.
async fn is_built_in(service: &Networks, db: &mut Connection, floating: &FloatingIp) -> Result<bool> {
    let (host, address, network) =
        (service.host.settings(), floating.floating_ip_address, &floating.floating_network_id);
    let providers = store::networks_on(db, PHYSICAL_NETWORK).await?;
    let is_provider = providers.iter().any(|it| it.id == *network && it.network_type == NetworkType::Flat);
    if !is_provider || host.system.is_some() || host.ovn.is_some() {
        return Ok(false);
    }
    if matches!(address.0, IpAddr::V4(address) if EXTERNAL_CIDR.contains(&address)) {
        return Ok(address.0 != EXTERNAL_GATEWAY);
    }
    let subnets = store::subnets_of(db, &[network]).await?;
    Ok(subnets.iter().any(|it| is_lan(it) && it.allocation_pools.0.iter().any(|pool| pool.contains(address))))
}

async fn connect(service: &Networks, address: IpAddr) -> Result<TcpStream> {
    let message = match timeout(CONNECT_TIMEOUT, service.host.connect(SocketAddr::new(address, PORT))).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(kodiak_host::Error::NotRunning)) => {
            "This node does not run the servers' network. In a cluster, use the address of the node that runs OVN.".into()
        }
        Ok(Err(kodiak_host::Error::Io { source, .. })) => format!("Port {PORT} of {address}: {}.", source.kind()),
        Ok(Err(kodiak_host::Error::Settings(problem))) => problem,
        Ok(Err(error)) => return Err(Error::internal(error)),
        Err(_) => format!("Port {PORT} of {address} did not respond."),
    };
    Err(Error::Unavailable(message))
}

/// Copies both ways until either side closes.
async fn relay(client: OnUpgrade, mut guest: TcpStream) -> io::Result<()> {
    guest.set_nodelay(true)?;
    let (mut from_client, mut to_client) =
        tokio::io::split(TokioIo::new(client.await.map_err(io::Error::other)?));
    let (mut from_guest, mut to_guest) = guest.split();
    let input = async {
        let mut buffer = vec![0; BUFFER];
        while let length @ 1.. = timeout(IDLE_TIMEOUT, from_client.read(&mut buffer)).await?? {
            timeout(IDLE_TIMEOUT, to_guest.write_all(&buffer[..length])).await??;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = input => ended?,
        ended = tokio::io::copy(&mut from_guest, &mut to_client) => ended.map(drop)?,
    }
    timeout(CONNECT_TIMEOUT, to_client.shutdown()).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_project_cannot_take_all_tunnels() {
        let tunnels = Tunnels::default();
        let mut held: Vec<_> = (0..MAX_TUNNELS_PER_PROJECT).map(|_| tunnels.admit("a").unwrap()).collect();
        assert!(tunnels.admit("a").is_err() && tunnels.admit("b").is_ok());
        held.pop();
        assert!(tunnels.admit("a").is_ok());
    }
}
