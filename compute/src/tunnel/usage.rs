//! Asks a host for its usage and that of its guests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::{Request, Response};
use crate::model::guest::{PowerState, ServerId};
use crate::model::metrics::{Period, Sample};
use crate::{Compute, MachineUsage, store};

/// Half of the time between two samples.
const REUSE: Duration = Duration::from_secs(10);
/// A host that has just died still counts as up, and must not hold up a list of servers.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostUsage {
    pub machine: MachineUsage,
    /// The latest sample of each running guest.
    pub servers: BTreeMap<ServerId, Sample>,
}

/// One call to a host. Its error is a message for the caller.
struct Attempt {
    begun: Instant,
    result: OnceCell<Result<Arc<HostUsage>, String>>,
}

/// The latest calls, by host and period. Pages poll, and each call to another node is a job in the database.
#[derive(Default)]
pub struct RecentUsage(Mutex<HashMap<(String, Period), Arc<Attempt>>>);

impl RecentUsage {
    fn attempt(&self, host: &str, period: Period) -> Arc<Attempt> {
        let mut attempts = self.0.lock();
        attempts.retain(|_, attempt| attempt.begun.elapsed() < REUSE);
        let new = || Arc::new(Attempt { begun: Instant::now(), result: OnceCell::new() });
        attempts.entry((host.to_owned(), period)).or_insert_with(new).clone()
    }
}

impl Compute {
    /// The result can be ten seconds old. `host` must exist.
    pub(crate) async fn host_usage(&self, host: &str, period: Period) -> Result<Arc<HostUsage>> {
        let attempt = self.recent_usage.attempt(host, period);
        let ask = async || match timeout(TIMEOUT, self.ask_for_usage(host, period)).await {
            Ok(Ok(usage)) => Ok(Arc::new(usage)),
            Ok(Err(Error::Unavailable(message))) => Err(message),
            Ok(Err(error)) => {
                tracing::debug!(host, %error, "failed to get a host's usage");
                Err(format!("Host {host} has not reported its usage."))
            }
            Err(_) => Err(format!("Host {host} is not responding.")),
        };
        attempt.result.get_or_init(ask).await.clone().map_err(Error::Unavailable)
    }

    async fn ask_for_usage(&self, host: &str, period: Period) -> Result<HostUsage> {
        let state = store::hosts::state(&mut *self.db.read().await?, host).await?;
        if !state.is_some_and(|state| state.host.inventory.reports_usage) {
            return Err(Error::Unavailable(format!(
                "Host {host} runs an older release. Upgrade it to see its usage."
            )));
        }

        let mut usage = match self.call_host(host, Request::Usage { period }).await? {
            Response::Usage(usage) if usage.machine.samples.len() <= period.max_samples() => usage,
            _ => return Err(Error::internal("the host sent the wrong kind of response")),
        };
        // A host speaks only for its own servers, and the last sample of a stopped one is outdated.
        let own = store::servers::on_host(&mut *self.db.read().await?, host).await?;
        let running = own.into_iter().filter(|server| server.power_state == PowerState::Running);
        let samples = running.filter_map(|server| usage.servers.remove_entry(&server.id)).collect();
        Ok(HostUsage { machine: usage.machine, servers: samples })
    }
}
