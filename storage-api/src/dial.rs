//! Connects to a peer that has two addresses, either of which can be out of date.

use std::pin::pin;
use std::time::Duration;

/// How long the preferred address is tried alone. An address that has gone often drops packets instead of refusing them.
const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the first attempt that succeeds. `fallback` starts only once `preferred` has failed or is slow.
///
/// Each attempt should include authentication, because another node may have taken over an old address.
///
/// # Errors
/// That of `preferred`, if both fail.
pub async fn connect_with_fallback<T, E, F>(preferred: F, fallback: Option<F>) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let Some(fallback) = fallback else { return preferred.await };
    let mut preferred = pin!(preferred);
    let mut fallback = pin!(fallback);

    let result = match tokio::time::timeout(HEAD_START, &mut preferred).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut preferred => result,
            result = &mut fallback => return if result.is_ok() { result } else { preferred.await },
        },
    };
    match result {
        Ok(connection) => Ok(connection),
        Err(error) => fallback.await.map_err(|_| error),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn attempt((millis, result): (u64, Result<char, char>)) -> Result<char, char> {
        sleep(Duration::from_millis(millis)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn the_fallback_is_used_only_if_the_preferred_address_fails_or_is_slow() {
        for (preferred, fallback, expected) in [
            ((200, Ok('p')), (10, Ok('f')), (200, Ok('p'))),
            ((10, Err('p')), (10, Ok('f')), (20, Ok('f'))),
            ((900, Ok('p')), (10, Ok('f')), (260, Ok('f'))),
            ((900, Ok('p')), (10, Err('f')), (900, Ok('p'))),
            ((300, Err('p')), (100, Ok('f')), (350, Ok('f'))),
            ((10, Err('p')), (10, Err('f')), (20, Err('p'))),
        ] {
            let begun = Instant::now();
            let result = connect_with_fallback(attempt(preferred), Some(attempt(fallback))).await;
            assert_eq!((begun.elapsed().as_millis(), result), expected);
        }
    }
}
