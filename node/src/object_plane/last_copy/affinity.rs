//! Records in the store that a node uses a write affinity, because its configuration is lost with the node.

use std::sync::Arc;
use std::time::Duration;

use kodiak_proxy::store::{Store, StoreError};

use crate::object_plane::ACCOUNT;

/// An empty container. Nothing deletes it.
const MARKER: &str = "write-affinity";
const RETRY: Duration = Duration::from_secs(1);

/// Retries until the store has the record.
pub(crate) async fn record(store: Arc<Store>) {
    let policy = store.current_map().internal_policy();
    while let Err(error) = store.create_container(ACCOUNT, MARKER, policy, Vec::new()).await {
        tracing::debug!(%error, "cannot record the write affinity yet");
        tokio::time::sleep(RETRY).await;
    }
    tracing::info!("recorded the use of a write affinity");
}

pub(super) async fn was_used(store: &Store) -> Result<bool, StoreError> {
    match store.container(ACCOUNT, MARKER).await {
        Ok(_) => Ok(true),
        Err(StoreError::NoAccount | StoreError::NoContainer) => Ok(false),
        Err(error) => Err(error),
    }
}
