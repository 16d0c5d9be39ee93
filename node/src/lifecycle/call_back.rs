//! Tells a restarted member whether this node reaches it.

use std::time::Duration;

use futures_util::future::select_ok;
use kodiak_storage_api::Replica;
use tokio::time::timeout;

use super::Lifecycle;

/// Shorter than a query's timeout, so that the caller gets a "no" and does not take this node for dead.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(2);

impl Lifecycle {
    /// Whether this node's storage calls reach a member, through the same address and circuit breaker as a write.
    pub async fn reaches(&self, member: &str) -> bool {
        let devices = self.devices_of(member);
        // One response is enough, because the other devices may have failed.
        let calls: Vec<_> = devices.iter().map(|it| it.node.block_infos(it.device, Vec::new())).collect();
        if calls.is_empty() {
            return true;
        }
        timeout(CALL_BACK_TIMEOUT, select_ok(calls)).await.is_ok_and(|response| response.is_ok())
    }

    fn devices_of(&self, member: &str) -> Vec<Replica> {
        let map = self.store.current_map();
        let mut devices: Vec<Replica> = Vec::new();
        for device in map.trees().into_iter().filter_map(|tree| map.devices(tree).ok()).flatten() {
            if map.node_name(device) == Some(member) && !devices.iter().any(|known| known.is(device)) {
                devices.push(device.clone());
            }
        }
        devices
    }
}
