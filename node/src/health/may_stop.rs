//! Answers "may this node stop now?" for anonymous callers.
//!
//! An assessment calls every node, so only one runs at a time, and a pause follows it. Callers that arrive meanwhile
//! share the next one. They never get an earlier one, because another node may have stopped since it began.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::config::data;
use crate::config::settings::Settings;
use crate::health::gather_in_node;
use crate::health::stop::{StopVerdict, may_stop_with_servers};

/// The pause after an assessment is this multiple of its duration, within limits that keep responses timely.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(15);

pub struct StopCheck {
    /// Blocks.
    assess: Arc<dyn Fn() -> Result<StopVerdict> + Send + Sync>,
    last: Arc<Mutex<Option<Assessment>>>,
}

struct Assessment {
    begun: Instant,
    pause_ends: Instant,
    verdict: Arc<StopVerdict>,
}

impl StopCheck {
    pub fn new(settings: &Settings, folder: Option<&Path>) -> StopCheck {
        let beside_key = || data::resolve(&settings.cluster.placement_key.with_file_name("."));
        let folder = folder.map_or_else(beside_key, Path::to_path_buf);
        let settings = settings.clone();
        let assess = move || -> Result<StopVerdict> {
            let (placement, nodes) = gather_in_node(&folder, &settings)?;
            may_stop_with_servers(&settings, &placement, &nodes, &settings.cluster.node)
        };
        StopCheck { assess: Arc::new(assess), last: Arc::default() }
    }

    /// Returns the first "yes", or the first "no" after `wait`.
    pub async fn verdict(&self, wait: Duration) -> Arc<StopVerdict> {
        let asked = Instant::now();
        loop {
            let verdict = self.next_verdict().await;
            if verdict.may_stop || asked.elapsed() >= wait {
                return verdict;
            }
        }
    }

    async fn next_verdict(&self) -> Arc<StopVerdict> {
        let asked = Instant::now();
        let mut last = self.last.clone().lock_owned().await;
        match &*last {
            Some(last) if last.begun > asked => return last.verdict.clone(),
            Some(last) => sleep_until(last.pause_ends).await,
            None => {}
        }

        // The thread owns the lock, so a caller that disconnects does not make way for a second assessment.
        let assess = self.assess.clone();
        let thread = tokio::task::spawn_blocking(move || {
            let begun = Instant::now();
            let verdict = Arc::new(assess().unwrap_or_else(|error| unknown(&error)));
            let pause_ends = Instant::now() + (begun.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
            *last = Some(Assessment { begun, pause_ends, verdict: verdict.clone() });
            verdict
        });
        thread.await.unwrap_or_else(|error| Arc::new(unknown(&error.into())))
    }
}

fn unknown(error: &anyhow::Error) -> StopVerdict {
    tracing::warn!("failed to assess whether this node may stop: {error:#}");
    StopVerdict { may_stop: false, reasons: vec!["The assessment failed. See the node's log.".into()] }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn callers_share_an_assessment_but_never_get_an_earlier_one() {
        static ASSESSMENTS: AtomicUsize = AtomicUsize::new(0);
        fn yes_only_once() -> Result<StopVerdict> {
            Ok(StopVerdict { may_stop: ASSESSMENTS.fetch_add(1, Ordering::SeqCst) == 0, reasons: Vec::new() })
        }
        let check = StopCheck { assess: Arc::new(yes_only_once), last: Arc::default() };
        assert!(check.verdict(Duration::ZERO).await.may_stop);

        let verdicts = join_all((0..20).map(|_| check.verdict(Duration::ZERO))).await;

        assert!(verdicts.iter().all(|verdict| !verdict.may_stop));
        assert_eq!(ASSESSMENTS.load(Ordering::SeqCst), 2);
    }
}
