//! The log lines of the errors that users see.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;

/// Characters of a path that are logged.
const MAX_PATH: usize = 200;
const WINDOW: Duration = Duration::from_secs(60);
/// For each status, so that a flood of failed logins does not hide other errors.
const LINES_PER_WINDOW: u32 = 120;

/// When each status's window began, and the errors in it.
static WINDOWS: Mutex<BTreeMap<StatusCode, (Instant, u32)>> = Mutex::new(BTreeMap::new());

/// Names the page and, once it is known, the user. The query is left out, because it can hold a token.
pub fn span<B>(request: &http::Request<B>) -> tracing::Span {
    let path: String = request.uri().path().chars().take(MAX_PATH).collect();
    tracing::info_span!("dashboard", path, user = tracing::field::Empty)
}

/// Returns false if the rate limit has dropped the line.
pub fn write(id: &str, status: StatusCode, message: &str) -> bool {
    let number = count(status, Instant::now());
    // A validation error can quote the input, which may be a secret.
    let reason = (status != StatusCode::BAD_REQUEST).then_some(message);
    let status = status.as_u16();
    if number <= LINES_PER_WINDOW {
        tracing::info!(id, status, reason, "showed an API error");
    } else if number == LINES_PER_WINDOW + 1 {
        tracing::warn!(status, "too many API errors: not logging this status for up to a minute");
    }
    number <= LINES_PER_WINDOW
}

/// The error's number in its window, from 1.
fn count(status: StatusCode, now: Instant) -> u32 {
    let mut windows = WINDOWS.lock();
    let (begun, errors) = windows.entry(status).or_insert((now, 0));
    if now.duration_since(*begun) >= WINDOW {
        (*begun, *errors) = (now, 0);
    }
    *errors += 1;
    *errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_window_counts_from_one() {
        let start = Instant::now();
        let at = |seconds| count(StatusCode::IM_A_TEAPOT, start + Duration::from_secs(seconds));
        assert_eq!([0, 59, 60, 61].map(at), [1, 2, 1, 2]);
    }
}
