//! This machine's own node, in a cluster.

use std::sync::Arc;

use tokio::sync::RwLockReadGuard;

use super::Party;
use crate::{DeviceIndex, Health, Latency, NodeError, StorageNode};

/// The node in this process, for calls that are placed by the map of an epoch: they pass the same gate as
/// those of other machines.
pub struct Gated {
    party: Arc<Party>,
    node: Arc<dyn StorageNode>,
    epoch: u64,
}

impl Gated {
    /// `node` is `party`'s own.
    pub fn new(party: Arc<Party>, node: Arc<dyn StorageNode>, epoch: u64) -> Arc<Gated> {
        Arc::new(Gated { party, node, epoch })
    }

    async fn enter(&self) -> Result<RwLockReadGuard<'_, u64>, NodeError> {
        self.party.gate().enter(self.epoch).await
    }
}

macro_rules! pass {
    ($gated:ident, $method:ident($($argument:ident),*)) => {{
        let _gate = $gated.enter().await?;
        $gated.node.$method($($argument),*).await
    }};
}

crate::relay!(Gated, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }

    fn latency(&self, device: DeviceIndex) -> Option<Arc<Latency>> {
        self.node.latency(device)
    }

    fn health(&self) -> Health {
        self.node.health()
    }
});
