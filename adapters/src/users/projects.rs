//! Caches which projects are disabled or deleted.

use std::sync::Arc;
use std::time::Duration;

use kodiak_service::context::Verifier;
use quick_cache::sync::Cache;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

const MAX_PROJECTS: usize = 20_000;
/// An older entry is refreshed in the background, so the requests of a busy project never wait.
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// A request that finds an older entry waits for the lookup, but only during its first [`MAX_WAIT`].
const MAX_AGE: Duration = Duration::from_secs(3);
const MAX_WAIT: Duration = Duration::from_secs(1);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Default)]
struct Entry {
    /// The last result. A failed lookup keeps it.
    is_suspended: Option<bool>,
    has_failed: bool,
    checked_at: Option<Instant>,
    /// When the running lookup began.
    lookup: Option<Instant>,
}

impl Entry {
    fn is_older_than(&self, age: Duration) -> bool {
        self.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= age)
    }
}

pub struct Projects(Cache<String, watch::Sender<Entry>>);

impl Default for Projects {
    fn default() -> Projects {
        Projects(Cache::new(MAX_PROJECTS))
    }
}

impl Projects {
    /// `None` until a lookup has succeeded.
    pub async fn is_suspended(&self, keystone: &Arc<dyn Verifier>, id: &str) -> Option<bool> {
        let create = || Ok::<_, std::convert::Infallible>(watch::Sender::default());
        let Ok(shared) = self.0.get_or_insert_with(id, create);
        let known = *shared.borrow();
        if !known.is_older_than(REFRESH_AFTER) {
            return known.is_suspended;
        }
        let is_first = shared.send_if_modified(|entry| {
            let is_first = entry.lookup.is_none();
            entry.lookup.get_or_insert_with(Instant::now);
            is_first
        });
        if is_first {
            tokio::spawn(look_up(keystone.clone(), id.to_owned(), shared.clone()));
        }
        let lookup = shared.borrow().lookup;
        if let Some(begun) = lookup.filter(|_| known.is_older_than(MAX_AGE))
            && begun.elapsed() < MAX_WAIT
        {
            let mut changes = shared.subscribe();
            let _ = timeout_at(begun + MAX_WAIT, changes.wait_for(|entry| entry.lookup != lookup)).await;
        }
        shared.borrow().is_suspended
    }
}

async fn look_up(keystone: Arc<dyn Verifier>, id: String, shared: watch::Sender<Entry>) {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, keystone.is_project_enabled(&id)).await;
    let found = found.unwrap_or_else(|_| Err(kodiak_service::Error::Unavailable("timed out".into())));
    let last = *shared.borrow();
    if let (Err(error), false) = (&found, last.has_failed) {
        tracing::warn!(
            project = id,
            ?error,
            "cannot check whether a project is enabled; keeping its last state"
        );
    }
    shared.send_replace(Entry {
        has_failed: found.is_err(),
        is_suspended: found.map_or(last.is_suspended, |is_enabled| Some(!is_enabled)),
        checked_at: Some(Instant::now()),
        lookup: None,
    });
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use kodiak_service::context::{AccessKey, Token};
    use kodiak_service::{Error, Result};
    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;

    /// Gives these results, the last one first, and then hangs.
    struct Scripted(Mutex<Vec<bool>>);

    #[async_trait]
    impl Verifier for Scripted {
        async fn verify(&self, _: &str) -> Result<Token> {
            Err(Error::Unauthenticated)
        }

        async fn access_key(&self, _: &str) -> Result<AccessKey> {
            Err(Error::Unauthenticated)
        }

        async fn is_project_enabled(&self, _: &str) -> Result<bool> {
            let Some(result) = self.0.lock().pop() else { return std::future::pending().await };
            Ok(result)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_project_is_checked_first_and_a_busy_one_never_waits_for_a_hanging_database() {
        let keystone: Arc<dyn Verifier> = Arc::new(Scripted(Mutex::new(vec![false, true])));
        let projects = Projects::default();
        assert!(!projects.is_suspended(&keystone, "lab").await.unwrap());
        assert!(!projects.is_suspended(&keystone, "lab").await.unwrap());
        sleep(MAX_AGE).await;
        assert!(projects.is_suspended(&keystone, "lab").await.unwrap());
        for _ in 0..100 {
            sleep(REFRESH_AFTER / 2).await;
            let begun = Instant::now();
            assert!(projects.is_suspended(&keystone, "lab").await.unwrap());
            assert_eq!(begun.elapsed(), Duration::ZERO);
        }
        let begun = Instant::now();
        assert_eq!(projects.is_suspended(&keystone, "unknown").await, None);
        assert!(begun.elapsed() < 2 * MAX_WAIT);
    }
}
