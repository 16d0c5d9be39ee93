//! Heartbeats, by which a service's roles and agents are listed as up or down.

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
