//! Keeps a cluster from running the built-in OVN on two nodes, whose guests could not reach each other.
//! With failover, the same lease elects the active node.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::{Error, Result, heartbeat};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::Networks;
use crate::store::backend;

const LEASE: &str = "built-in ovn";
/// Another node can take over this long after the last renewal.
const DURATION: Duration = Duration::from_secs(120);
const RENEWAL: Duration = Duration::from_secs(30);
const FAILOVER_DURATION: Duration = Duration::from_secs(20);
const FAILOVER_RENEWAL: Duration = Duration::from_secs(3);
/// A standby lets an expired lease lie for this many rounds, so that the active node keeps it after a database outage.
const GRACE_ROUNDS: u32 = 4;
/// The same while the active node still runs. It keeps routing without the database, and a failover breaks connections.
const GRACE_ROUNDS_WHILE_ALIVE: u32 = 40;
/// A standby waits this many further rounds if another one has become the gateway, so that the routers move only once.
const GRACE_ROUNDS_FOR_GATEWAY: u32 = 2;

/// Tells whether a node is known to run, without asking the database.
type IsAlive = Box<dyn Fn(&str) -> bool + Send + Sync>;

impl Networks {
    /// Fails if both `node` and another running node are configured to run the built-in OVN.
    ///
    /// The returned future keeps the node's claim until `stop` is set.
    pub async fn claim_builtin_ovn(
        &self,
        node: String,
        stop: watch::Receiver<bool>,
    ) -> Result<BoxFuture<'static, ()>> {
        self.claim_builtin_ovn_among(node, |_| false, stop).await
    }

    /// Like [`Networks::claim_builtin_ovn`]. A standby waits longer for an active node for which `is_alive` holds.
    pub async fn claim_builtin_ovn_among(
        &self,
        node: String,
        is_alive: impl Fn(&str) -> bool + Send + Sync + 'static,
        stop: watch::Receiver<bool>,
    ) -> Result<BoxFuture<'static, ()>> {
        if !self.host.needs_builtin_ovn() {
            let mut db = self.db.write().await?;
            backend::release(&mut db, LEASE, &node).await?;
            db.commit().await?;
            return Ok(Box::pin(async {}));
        }
        if self.host.has_ovn_failover() {
            self.renew_membership().await?;
            // A restarted node resumes its part before its daemons are adopted.
            if backend::holder(&mut *self.db.read().await?, LEASE).await?.is_none_or(|holder| holder == node)
            {
                self.lead(&node).await?;
            }
            return Ok(Box::pin(self.clone().take_part_in_failover(node, Box::new(is_alive), stop)));
        }
        self.renew_builtin_ovn(&node).await?;
        let service = self.clone();
        Ok(Box::pin(async move {
            heartbeat::every("claim the built-in OVN", RENEWAL, stop, || service.renew_builtin_ovn(&node))
                .await;
        }))
    }

    /// Lets a standby take the built-in OVN over as soon as `is_lost` holds for a node's name.
    #[doc(hidden)]
    pub fn find_lost_nodes_with(&self, is_lost: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.lost_nodes.find_with(is_lost);
    }

    /// Makes a standby the active node of the built-in OVN, if `node` is that now. The standby notices within seconds.
    pub async fn hand_routers_over(&self, node: &str, successor: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        if backend::holder(&mut db, LEASE).await?.as_deref() != Some(node) {
            return Ok(());
        }
        // If the commit fails, this node's next round promotes it again.
        self.host.demote_ovn();
        backend::release(&mut db, LEASE, node).await?;
        backend::lease(&mut db, LEASE, successor, FAILOVER_DURATION).await?;
        Ok(db.commit().await?)
    }

    async fn take_part_in_failover(self, node: String, is_alive: IsAlive, stop: watch::Receiver<bool>) {
        let expired_rounds = Mutex::new(0);
        let elect = || async { self.elect(&node, &is_alive, &mut *expired_rounds.lock().await).await };
        tokio::join!(
            heartbeat::every("elect the built-in OVN", FAILOVER_RENEWAL, stop.clone(), elect),
            heartbeat::every("register as a gateway", heartbeat::INTERVAL, stop, || self.renew_membership()),
        );
    }

    async fn renew_membership(&self) -> Result<()> {
        let Some(address) = self.host.settings().tunnel_address.map(|it| it.to_string()) else {
            return Ok(());
        };
        let mut db = self.db.write().await?;
        backend::join_gateway_members(&mut db, self.host.chassis(), &address).await?;
        Ok(db.commit().await?)
    }

    async fn elect(&self, node: &str, is_alive: &IsAlive, expired_rounds: &mut u32) -> Result<()> {
        let rounds = std::mem::take(expired_rounds);
        let mut db = self.db.read().await?;
        if let Some(holder) = backend::holder(&mut db, LEASE).await?.filter(|holder| holder != node) {
            self.host.demote_ovn();
            if backend::is_leased(&mut db, LEASE, node).await? {
                return Ok(());
            }
            drop(db);
            let grace = match (self.lost_nodes.contains(&holder), is_alive(&holder)) {
                (true, _) => 0,
                (false, true) => GRACE_ROUNDS_WHILE_ALIVE,
                (false, false) => GRACE_ROUNDS,
            };
            let deference = if self.host.hears_other_gateway() { GRACE_ROUNDS_FOR_GATEWAY } else { 0 };
            if rounds < grace + deference {
                // A round counts only if the active node could have renewed: a database may serve only reads.
                let mut db = self.db.write().await?;
                backend::lease(&mut db, &format!("{LEASE} standby {node}"), node, Duration::ZERO).await?;
                db.commit().await?;
                *expired_rounds = rounds + 1;
                return Ok(());
            }
        } else {
            drop(db);
        }
        // A node whose daemons do not start leaves the lease to the others.
        let has_started = *self.host.started().borrow();
        if has_started { self.lead(node).await } else { Ok(()) }
    }

    async fn lead(&self, node: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        let began = Instant::now();
        if backend::lease(&mut db, LEASE, node, FAILOVER_DURATION).await? {
            db.commit().await?;
            self.host.promote_ovn(FAILOVER_DURATION.saturating_sub(began.elapsed()));
        }
        Ok(())
    }

    async fn renew_builtin_ovn(&self, node: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        if backend::lease(&mut db, LEASE, node, DURATION).await? {
            return Ok(db.commit().await?);
        }
        let other = backend::holder(&mut db, LEASE).await?.unwrap_or_default();
        Err(Error::Conflict(format!(
            "The node {other} already runs the built-in OVN. On this node, remove \"compute\" from compute.roles and \
             unset host.tunnel_address, or set cluster.ovn_failover on both nodes. \
             To replace {other}, stop it and wait {} seconds.",
            DURATION.as_secs()
        )))
    }
}
