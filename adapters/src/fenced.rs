//! Lets a standalone node change its rings while it serves.

use std::sync::Arc;

use kodiak_proxy::store::Nodes;
use kodiak_storage_api::remote::Gate;
use kodiak_storage_api::{DeviceIndex, Directory, DirectoryKey, StorageNode};
use kodiak_storage_node::Node;

/// The node for calls that one generation of the rings has placed. Under a later one it refuses them, as a member does.
struct Fenced {
    node: Arc<Node>,
    gate: Arc<Gate>,
    epoch: u64,
}

/// The nodes of a standalone store at an epoch of its gate, which must not be 0.
pub fn nodes(name: &str, node: &Arc<Node>, gate: &Arc<Gate>, epoch: u64) -> Nodes {
    let fenced: Arc<dyn StorageNode> = Arc::new(Fenced { node: node.clone(), gate: gate.clone(), epoch });
    [(name.to_owned(), fenced)].into()
}

macro_rules! pass {
    ($fenced:ident, $method:ident($($argument:ident),*)) => {{
        let _entered = $fenced.gate.enter($fenced.epoch).await?;
        $fenced.node.$method($($argument),*).await
    }};
}

kodiak_storage_api::relay!(Fenced, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }

    fn latency(&self, device: DeviceIndex) -> Option<Arc<kodiak_storage_api::Latency>> {
        self.node.latency(device)
    }

    fn cached_directory(&self, device: DeviceIndex, key: DirectoryKey) -> Option<Arc<Directory>> {
        self.node.cached_directory(device, key).filter(|_| self.gate.epoch() == self.epoch)
    }
});
