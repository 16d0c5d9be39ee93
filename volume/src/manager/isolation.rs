//! Notices that this node is cut off from the object store, and lets the other nodes take its volumes over.
//!
//! It then closes its gateway's tunnels and sends no heartbeats for shared back ends. It takes nothing over either, so an outage
//! of the whole store moves no volume.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Volumes;

const INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 3000 });
const TIMEOUT: Duration = Duration::from_secs(3);
/// Probes that must fail in a row.
const FAILURES: u32 = 5;

impl Volumes {
    /// Returns once this node is cut off from the object store. Clients of [`Volumes::resume_attachment`] should then try others.
    pub fn isolation(&self) -> BoxFuture<'static, ()> {
        let mut is_isolated = self.is_isolated.subscribe();
        Box::pin(async move { drop(is_isolated.wait_for(|is_isolated| *is_isolated).await) })
    }

    pub(super) async fn watch_store(self, mut stop: watch::Receiver<bool>) {
        if self.backends.iter().any(|backend| backend.driver.shared_location().is_some()) {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                () = self.probe_store() => {}
            }
        }
    }

    async fn probe_store(&self) {
        let mut failures = 0;
        loop {
            sleep(INTERVAL).await;
            let is_reachable = timeout(TIMEOUT, self.chunks.is_reachable()).await == Ok(true);
            failures = if is_reachable { 0 } else { FAILURES.min(failures + 1) };
            let is_isolated = failures == FAILURES;
            if self.is_isolated.send_replace(is_isolated) == is_isolated {
                continue;
            }
            if is_isolated {
                tracing::warn!(
                    "the object store is unreachable; other nodes may take over this node's volumes"
                );
            } else if let Err(error) = self.greet().await {
                tracing::warn!(%error, "failed to record backend heartbeats");
            }
        }
    }
}
