//! How the latest checkpoints have fared.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use serde::{Deserialize, Serialize};

use crate::text::{age, count, printable};

/// The longest pause after a failure.
const RETRY: Duration = Duration::from_secs(300);
/// A checkpoint is old after two intervals and this.
const GRACE_SECONDS: u64 = 60;

/// The outcome of the latest runs. The nodes share it through an object in their own store.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckpointState {
    /// By the writer's clock.
    pub(crate) newest: Option<Timestamp>,
    /// When the last run ended, by its clock.
    pub(crate) attempted: Timestamp,
    /// This and `ended` order the runs. They never go back, whatever the clocks do.
    pub(crate) started: Timestamp,
    pub ended: Timestamp,
    pub(crate) error: Option<String>,
    pub(crate) uncovered: usize,
    pub(crate) missing_chunks: u64,
    pub(crate) every_seconds: u64,
    /// Only in the report of the node that is writing one, so that it ends with a crash.
    pub running_seconds: Option<u64>,
}

/// `None` for a time in the future, which comes from a wrong clock.
fn elapsed(time: Timestamp) -> Option<Duration> {
    let now = Timestamp::now();
    (time.since(now).as_secs() < GRACE_SECONDS).then(|| now.since(time))
}

impl CheckpointState {
    fn age(&self) -> Option<u64> {
        self.newest.and_then(elapsed).map(|age| age.as_secs())
    }

    pub(crate) fn is_due(&self) -> bool {
        let every = Duration::from_secs(self.every_seconds);
        let is_pausing =
            self.error.is_some() && elapsed(self.attempted).is_some_and(|it| it < RETRY.min(every));
        !is_pausing && self.age().is_none_or(|age| age >= self.every_seconds)
    }

    /// For `kodiak status`.
    pub fn line(&self) -> String {
        let newest = match (self.age().map(age), self.uncovered) {
            (None, _) if self.newest.is_some() => "checkpoint of unknown age".into(),
            (None, _) => "no checkpoint yet".into(),
            (Some(age), 0) => format!("checkpoint {age} old"),
            (Some(age), uncovered) => format!(
                "checkpoint {age} old, without {}: see `kodiak checkpoint list`",
                count(uncovered, "resource")
            ),
        };
        match self.running_seconds {
            Some(seconds) => format!("{newest}; one has been running for {}", age(seconds)),
            None => newest,
        }
    }

    pub fn advice(&self) -> Option<String> {
        let limit = self.every_seconds.saturating_mul(2).saturating_add(GRACE_SECONDS);
        Some(match (&self.error, self.age()) {
            (Some(error), _) => format!(
                "The last checkpoint failed: {}. Fix that, and run `kodiak checkpoint create`.",
                printable(error.trim_end_matches('.'))
            ),
            (_, None) if self.newest.is_some() => {
                "The newest checkpoint is dated in the future. Check the clocks.".into()
            }
            (_, None) => {
                "The first checkpoint is not complete. `kodiak checkpoint create` waits for it.".into()
            }
            (_, Some(seconds)) if seconds > limit => {
                format!("The newest checkpoint is {} old. Check the link to its remote.", age(seconds))
            }
            _ if self.missing_chunks > 0 => {
                "The last checkpoint has found damaged data. See `kodiak checkpoint list`.".into()
            }
            _ => return None,
        })
    }
}
