//! The object store's free space, and the writes of detached volumes that wait for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::Result;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Volumes;
use crate::settings::BackendSettings;
use crate::tasks::{Backend, detached_with_logs, open_detached};

/// Each attempt reads a volume's whole write log.
const BACKLOG_INTERVAL: Duration = Duration::from_secs(15);
/// With less free space, an attempt would store next to nothing.
const MIN_FREE_BYTES: u64 = 8 << 20;

impl Volumes {
    /// Sets the bytes of volume data that the object store can still take. No `object` back end reports more free space.
    pub fn set_store_free_space(&self, bytes: u64) {
        self.store_free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Puts the new volumes of an `object` backend into the storage policy with this index. Call it once, before
    /// [`Volumes::background`].
    pub fn set_backend_policy(&self, backend: &str, policy: u16) {
        self.backends.iter().filter(|it| it.name() == backend).for_each(|it| it.driver.set_policy(policy));
    }

    /// Like [`Volumes::set_store_free_space`], for the backends that have this policy.
    pub fn set_policy_free_space(&self, policy: u16, bytes: u64) {
        self.policy_free_bytes.lock().insert(policy, bytes);
    }

    /// The IDs of this node's detached volumes whose last writes have not reached the object store.
    pub fn with_unstored_writes(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let mut ids = Vec::new();
            for backend in &self.backends {
                if self.is_in_store(backend) {
                    ids.extend(detached_with_logs(backend).await?);
                }
            }
            ids.sort();
            Ok(ids)
        })
    }

    /// The most free bytes that a back end can have, whatever its driver reports.
    pub(super) fn free_space_limit(&self, backend: &Backend) -> u64 {
        match backend.driver.policy() {
            Some(policy) => self.policy_free_bytes.lock().get(&policy).copied().unwrap_or(u64::MAX),
            None if self.is_in_store(backend) => self.store_free_bytes.load(Ordering::Relaxed),
            None => u64::MAX,
        }
    }

    fn is_in_store(&self, backend: &Backend) -> bool {
        matches!(self.settings.backends.get(backend.name()), Some(BackendSettings::Object { .. }))
    }

    /// Stores the write logs of volumes that were detached from a full store, so that they do not depend on this node.
    pub(super) async fn keep_storing_backlogs(self, mut stop: watch::Receiver<bool>) {
        while timeout(BACKLOG_INTERVAL, stop.wait_for(|stop| *stop)).await.is_err() {
            let stored = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                stored = self.store_backlogs() => stored,
            };
            if let Err(error) = stored {
                tracing::warn!(%error, "failed to store the last writes of a detached volume; will retry");
            }
        }
    }

    async fn store_backlogs(&self) -> Result<()> {
        if self.active_exports().is_none() {
            return Ok(());
        }

        let mut result = Ok(());
        for backend in self.backends.iter().filter(|backend| self.is_in_store(backend)) {
            if self.free_space_limit(backend) < MIN_FREE_BYTES {
                continue;
            }
            for device in open_detached(backend).await? {
                let settled = device.settle().await;
                result = result.and(settled);
            }
        }
        result
    }
}
