//! Reads without a quorum, for objects whose names determine their content.

use std::sync::Arc;

use kodiak_storage_api::{ObjectPath, PolicyIndex};

use super::{OpenObject, Store, hedge};

impl Store {
    /// The nearest replica's version of an unversioned object, which may be stale. `None` says nothing about the object.
    pub async fn open_nearest(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Option<OpenObject> {
        let map = self.map.load_full();
        let key = map.object(path, policy).ok()?;
        let replicas = map.object_replicas(policy, key.place()).ok()?;
        let health = hedge::health_of(&replicas);
        let read = |index: usize| replicas[index].node.read_object(replicas[index].device, key, true);
        let (_, stored) = hedge::ask(&health, 1, hedge::PIECE_SLACK, read).await.0.pop()?;
        let (record, inline) = self.visible(stored).ok()?;
        Some(self.opened(path, policy, record, inline))
    }
}
