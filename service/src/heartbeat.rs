//! Heartbeats, by which a service's roles and agents are listed as up or down.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::clock::Timestamp;
use crate::error::Result;

/// The time between two heartbeats.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// A role without a heartbeat for this long is down.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a role whose last heartbeat was at `last` is up.
pub fn is_up(last: Timestamp) -> bool {
    Timestamp::now().since(last) <= TIMEOUT
}

/// A time for a heartbeat that makes its role count as down.
#[doc(hidden)]
pub fn expired() -> Timestamp {
    Timestamp::now().before(TIMEOUT + INTERVAL)
}

/// The cluster's verdict on which nodes are lost. It needs no database, and comes sooner than a heartbeat's timeout.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct LostNodes(Arc<OnceLock<Verdict>>);

type Verdict = Box<dyn Fn(&str) -> bool + Send + Sync>;

impl LostNodes {
    /// Only the first call counts. Before it, no node is lost.
    pub fn find_with(&self, is_lost: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.0.get_or_init(|| Box::new(is_lost));
    }

    /// Whether a majority of the cluster cannot reach the node's machine.
    pub fn contains(&self, node: &str) -> bool {
        self.0.get().is_some_and(|is_lost| is_lost(node))
    }

    /// Whether a role on this node has failed. A recent heartbeat outweighs the verdict.
    pub fn has_failed(&self, node: &str, last: Timestamp) -> bool {
        self.contains(node) && Timestamp::now().since(last) > 2 * INTERVAL
    }
}

/// Runs `work` now and then every `period`, until `stop` is set. A failure is logged under `name` and does not end the loop.
pub async fn every<F>(
    name: &str,
    period: Duration,
    mut stop: watch::Receiver<bool>,
    mut work: impl FnMut() -> F,
) where
    F: Future<Output = Result<()>>,
{
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let repeat = async {
        loop {
            ticks.tick().await;
            if let Err(error) = work().await {
                tracing::warn!(task = name, ?error, "periodic task failed");
            }
        }
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = repeat => {}
    }
}
