//! Keeps a cluster from running the built-in OVN on two nodes, whose guests could not reach each other.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::{Error, Result, heartbeat};
use tokio::sync::watch;

use crate::Networks;
use crate::store::backend;

const LEASE: &str = "built-in ovn";
/// Another node can take over this long after the last renewal.
const DURATION: Duration = Duration::from_secs(120);
const RENEWAL: Duration = Duration::from_secs(30);

impl Networks {
    /// Fails if both `node` and another running node are configured to run the built-in OVN.
    ///
    /// The returned future keeps the node's claim until `stop` is set.
    pub async fn claim_builtin_ovn(
        &self,
        node: String,
        stop: watch::Receiver<bool>,
    ) -> Result<BoxFuture<'static, ()>> {
        if !self.host.needs_builtin_ovn() {
            let mut db = self.db.write().await?;
            backend::release(&mut db, LEASE, &node).await?;
            db.commit().await?;
            return Ok(Box::pin(async {}));
        }
        self.renew_builtin_ovn(&node).await?;
        let service = self.clone();
        Ok(Box::pin(async move {
            heartbeat::every("claim the built-in OVN", RENEWAL, stop, || service.renew_builtin_ovn(&node))
                .await;
        }))
    }

    async fn renew_builtin_ovn(&self, node: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        if backend::lease(&mut db, LEASE, node, DURATION).await? {
            return Ok(db.commit().await?);
        }
        let other = backend::holder(&mut db, LEASE).await?.unwrap_or_default();
        Err(Error::Conflict(format!(
            "The node {other} already runs the built-in OVN. On this node, remove \"compute\" from compute.roles and \
             unset host.tunnel_address, or use an external OVN. To replace {other}, stop it and wait {} seconds.",
            DURATION.as_secs()
        )))
    }
}
