//! Tunnels for the hypervisor that runs inside a control process.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use kodiak_service::{Error, Result};

use super::{ByteStream, Dial, Tunnel};
use crate::Compute;
use crate::manager::WeakCompute;

/// Opens a tunnel in this process if it can, and otherwise at another node's gateway. Both authorize it as for any host.
pub struct LocalDial {
    /// Weak, because the service owns the hypervisor that owns this.
    compute: OnceLock<WeakCompute>,
    peers: Option<Arc<dyn Dial>>,
}

impl LocalDial {
    pub fn new(peers: Option<Arc<dyn Dial>>) -> LocalDial {
        LocalDial { compute: OnceLock::new(), peers }
    }

    /// Dialing fails until this has been called.
    pub fn bind(&self, compute: &Compute) {
        self.compute.get_or_init(|| compute.downgrade());
    }
}

#[async_trait]
impl Dial for LocalDial {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        let compute = self.compute.get().and_then(WeakCompute::upgrade);
        let compute =
            compute.ok_or_else(|| Error::Unavailable("The compute service is not running.".into()))?;
        let Some(peers) = &self.peers else {
            return compute.open_tunnel(&compute.settings.host, tunnel).await;
        };
        if matches!(&tunnel, Tunnel::Callback { gateway, .. } if compute.tunnels.address.get() != Some(gateway))
        {
            return peers.dial(tunnel).await;
        }
        match compute.open_tunnel(&compute.settings.host, tunnel.clone()).await {
            Err(Error::Unavailable(_)) => peers.dial(tunnel).await,
            opened => opened,
        }
    }
}
