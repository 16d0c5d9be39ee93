//! Tunnels between hosts and gateways.

mod access;
mod guests;
mod power_loss;
mod volumes;

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::nbd::Client;

use crate::Compute;
use crate::remote::Tunnels;
use crate::tunnel::{ByteStream, Dial, Tunnel};

/// A host that a gateway has authenticated, without the TLS connection.
struct Authenticated(Compute, &'static str);

#[async_trait]
impl Dial for Authenticated {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        Tunnels::open(&self.0, self.1, tunnel).await
    }
}

fn dial_as(compute: &Compute, host: &'static str) -> Arc<dyn Dial> {
    Arc::new(Authenticated(compute.clone(), host))
}

/// An NBD client at the far end of a tunnel.
async fn open_export(dial: &dyn Dial, tunnel: Tunnel, name: &str) -> Result<Client> {
    crate::tunnel::open_client(dial.dial(tunnel).await?, name).await
}
