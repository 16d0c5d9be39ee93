//! Waiting for what happens by itself.

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Machines that run tests are slow and busy.
const PATIENCE: Duration = Duration::from_secs(120);
/// The pause grows between these, so that a long wait leaves the CPU to the work that it waits for.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Looks again and again until what is seen is right, and returns it.
///
/// # Panics
/// After two minutes, with who waits and what was seen last.
#[track_caller]
pub fn until<T: Debug>(
    mut look: impl AsyncFnMut() -> T,
    right: impl Fn(&T) -> bool,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let mut last = None;
        let looking = async {
            let mut pause = SHORTEST_PAUSE;
            loop {
                let seen = look().await;
                if right(&seen) {
                    return seen;
                }
                last = Some(seen);
                sleep(pause).await;
                pause = (pause * 5 / 4).min(LONGEST_PAUSE);
            }
        };
        let found = timeout(PATIENCE, looking).await;
        found.unwrap_or_else(|_| panic!("{caller}: after {PATIENCE:?} it is still {last:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_comes_is_returned() {
        let mut count = 0;
        let counting = async || {
            count += 1;
            count
        };
        assert_eq!(until(counting, |count| *count > 2).await, 3);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "it is still Some(\"queued\")")]
    async fn what_never_comes_is_told() {
        until(async || "queued", |status| *status == "active").await;
    }
}
