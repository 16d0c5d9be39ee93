//! Tells `kodiak status` how the store differs from the node's file, after that file has been applied.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kodiak_auth::Principal;
use kodiak_proxy::s3::{ApplyError, S3Front};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::apply::load;
use crate::finding::{Code, Finding};

/// A slower comparison continues in the background, and the next request gets its result.
const WAIT: Duration = Duration::from_secs(1);
/// A result is reused for this many times as long as it took, which bounds the cost of frequent requests.
const REUSE: u32 = 50;
const NAMED: usize = 3;

static COMPARISON: OnceLock<Comparison> = OnceLock::new();

struct Comparison {
    path: PathBuf,
    front: Arc<S3Front>,
    owner: Principal,
    last: Mutex<Option<Finding>>,
    /// When the last result is stale. It is locked while a comparison runs.
    stale_at: tokio::sync::Mutex<Instant>,
}

/// Starts to report the differences from this file.
pub(super) fn watch(path: PathBuf, front: Arc<S3Front>, owner: Principal) {
    let stale_at = Instant::now().into();
    COMPARISON.get_or_init(|| Comparison { path, front, owner, last: Mutex::default(), stale_at });
}

pub(crate) async fn finding() -> Option<Finding> {
    let comparison = COMPARISON.get()?;
    if let Ok(mut stale_at) = comparison.stale_at.try_lock()
        && *stale_at <= Instant::now()
    {
        let refresh = tokio::spawn(async move {
            let started = Instant::now();
            Box::pin(comparison.refresh()).await;
            *stale_at = Instant::now() + started.elapsed().min(WAIT * 10) * REUSE;
        });
        let _ = timeout(WAIT, refresh).await;
    }
    comparison.last.lock().clone()
}

impl Comparison {
    async fn refresh(&self) {
        let path = self.path.display();
        let message = match self.differences(false).await {
            // Other findings explain that.
            Err(ApplyError::Unavailable(_)) => return,
            Err(error) => {
                let why = error.to_string();
                let mut message =
                    format!("the next start would not apply {path}: {}", why.trim_end_matches('.'));
                if matches!(error, ApplyError::Outdated(_))
                    && let Some(named) = self.differences(true).await.ok().as_deref().and_then(summary)
                {
                    message += &format!(". The store differs from it ({named})");
                }
                Some(message)
            }
            Ok(differences) => summary(&differences).map(|named| {
                format!("the store differs from {path} ({named}). Run: kodiak apply {path} --dry-run")
            }),
        };
        *self.last.lock() = message.map(|message| Code::STORE_DIFFERS.finding(message));
    }

    async fn differences(&self, rollback: bool) -> Result<Vec<String>, ApplyError> {
        let mut file = load(&self.path).map_err(|error| ApplyError::Invalid(format!("{error:#}")))?;
        file.dry_run = true;
        file.rollback = rollback;
        Ok(self.front.apply_file(self.owner.clone(), file, None).await?.differences())
    }
}

/// The first few differences, if there are any.
fn summary(differences: &[String]) -> Option<String> {
    let mut named = differences[..differences.len().min(NAMED)].join("; ");
    if differences.len() > NAMED {
        named += &format!("; and {} more", differences.len() - NAMED);
    }
    (!named.is_empty()).then_some(named)
}
