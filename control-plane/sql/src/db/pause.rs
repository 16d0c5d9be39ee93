//! Holds back this process's use of PostgreSQL during a planned switchover, so that no transaction is cut off.
//!
//! While a pause lasts, callers wait for their connection, and that wait does not count against any timeout.

use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::postgres::Postgres;

/// How long one attempt waits for the connections in use. A task that holds one and asks for a second cannot finish
/// during a pause, so the pause is then lifted for a moment.
const DRAIN: Duration = Duration::from_millis(400);
const ATTEMPTS: usize = 5;
const POLL: Duration = Duration::from_millis(10);

/// The pause of all databases of this process.
pub static PAUSE: LazyLock<Pause> = LazyLock::new(Pause::default);

/// A gate in front of connection pools.
#[derive(Default)]
pub struct Pause {
    /// The end of the current or last pause.
    end: watch::Sender<Option<Instant>>,
    databases: Mutex<Vec<Weak<Postgres>>>,
}

impl Pause {
    pub(super) fn register(&self, postgres: &Arc<Postgres>) {
        let mut databases = self.databases.lock();
        databases.retain(|it| it.strong_count() > 0);
        databases.push(Arc::downgrade(postgres));
    }

    /// Begins a pause that ends by itself after `limit`. Returns whether all connections are idle.
    pub async fn begin(&self, limit: Duration) -> bool {
        self.begin_when(limit, || self.is_idle()).await
    }

    async fn begin_when(&self, limit: Duration, is_idle: impl Fn() -> bool) -> bool {
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                self.end();
                sleep(10 * POLL).await;
            }

            let begun = Instant::now();
            self.end.send_replace(Some(begun + limit));
            while begun.elapsed() < DRAIN {
                if is_idle() {
                    return true;
                }
                sleep(POLL).await;
            }
        }
        false
    }

    /// Lets the waiting callers continue.
    pub fn end(&self) {
        self.end.send_modify(|end| *end = end.map(|end| end.min(Instant::now())));
    }

    /// Whether a pause has been in effect at any time since `time`.
    pub fn has_overlapped(&self, time: Instant) -> bool {
        self.end.borrow().is_some_and(|end| end > time)
    }

    fn is_idle(&self) -> bool {
        self.databases.lock().iter().filter_map(Weak::upgrade).all(|postgres| postgres.is_idle())
    }

    /// Runs `attempt` outside of pauses, and repeats one that a pause has made fail. It must have no effect if it fails.
    pub(super) async fn avoid<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, sqlx::Error>
    where
        F: Future<Output = Result<T, sqlx::Error>>,
    {
        loop {
            self.wait().await;
            let begun = Instant::now();
            match attempt().await {
                Err(_) if self.has_overlapped(begun) => {}
                result => return result,
            }
        }
    }

    async fn wait(&self) {
        while self.has_overlapped(Instant::now()) {
            let mut changes = self.end.subscribe();
            let end = changes.borrow_and_update().unwrap_or_else(Instant::now);
            let _ = timeout_at(end, changes.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn callers_wait_until_the_pause_ends_or_expires() {
        let pause = Pause::default();
        assert!(pause.begin(LIMIT).await);
        let mut waiting = pin!(pause.avoid(async || Ok(())));
        assert!(waiting.as_mut().now_or_never().is_none());
        pause.end();
        waiting.await.unwrap();

        let (begun, limit) = (Instant::now(), Duration::from_millis(50));
        pause.begin(limit).await;
        pause.avoid(async || Ok(())).await.unwrap();
        assert!(begun.elapsed() >= limit);
    }

    #[tokio::test]
    async fn only_a_failure_during_a_pause_is_repeated() {
        let (pause, attempts) = (Pause::default(), Cell::new(0));
        let fail = async || {
            attempts.update(|number| number + 1);
            if attempts.get() == 1 {
                pause.begin(Duration::from_millis(1)).await;
            }
            Err::<(), _>(sqlx::Error::PoolTimedOut)
        };

        assert!(pause.avoid(fail).await.is_err());
        assert_eq!(attempts.get(), 2);
    }

    #[tokio::test]
    async fn a_task_that_needs_a_second_connection_gets_it_before_the_pause() {
        let (pause, holds_one) = (Pause::default(), Cell::new(true));
        let nested = async {
            pause.avoid(async || Ok(())).await.unwrap();
            holds_one.set(false);
        };

        let (is_idle, ()) = tokio::join!(biased; pause.begin_when(LIMIT, || !holds_one.get()), nested);

        assert!(is_idle && pause.has_overlapped(Instant::now()));
    }
}
