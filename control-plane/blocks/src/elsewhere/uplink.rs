//! Upload timeouts that allow for a slow link.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kodiak_sql::error::{Error, Result};
use tokio::time::{Instant, timeout_at};

use super::IDLE_TIMEOUT;

/// The slowest supported link: 256 kbit/s.
const MIN_BYTES_PER_SECOND: u64 = 32_000;

/// All external stores are assumed to be behind one link.
pub(super) static UPLINK: Uplink = Uplink::new();

/// Counts the uploads that share a link.
pub(super) struct Uplink {
    uploads: AtomicU64,
}

struct Running<'a>(&'a Uplink);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.uploads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Uplink {
    const fn new() -> Uplink {
        Uplink { uploads: AtomicU64::new(0) }
    }

    /// Runs an upload of `size` bytes. It fails if it takes longer than its share of the slowest link explains.
    ///
    /// The HTTP client does not report upload progress. TCP timeouts detect a dead link sooner than this.
    pub(super) async fn upload<T>(&self, size: u64, upload: impl Future<Output = T>) -> Result<T> {
        self.uploads.fetch_add(1, Ordering::Relaxed);
        let _running = Running(self);
        let mut upload = pin!(upload);
        let (begun, mut allowed) = (Instant::now(), Duration::ZERO);
        loop {
            let bytes = size.saturating_mul(self.uploads.load(Ordering::Relaxed));
            let needed = IDLE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
            if needed <= allowed {
                return Err(Error::Unavailable(format!(
                    "An upload of {size} bytes to an external store timed out after {} seconds. \
                     Check the store, and that the link carries at least 256 kbit/s.",
                    allowed.as_secs()
                )));
            }
            allowed = needed;
            if let Ok(done) = timeout_at(begun + allowed, &mut upload).await {
                return Ok(done);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const CHUNK: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn uploads_that_share_the_slowest_link_finish() {
        let link = Uplink::new();
        let shared = Duration::from_secs(16 * CHUNK / MIN_BYTES_PER_SECOND);
        let uploads = join_all((0..16).map(|_| link.upload(CHUNK, sleep(shared)))).await;
        assert!(uploads.iter().all(Result::is_ok));
        // With the link to itself, an upload that takes as long has stalled.
        assert!(matches!(link.upload(CHUNK, sleep(shared)).await, Err(Error::Unavailable(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_uploads_time_out() {
        let link = Uplink::new();
        let uploads = join_all((0..16).map(|_| link.upload(CHUNK, std::future::pending::<()>()))).await;
        assert!(uploads.iter().all(Result::is_err));
    }
}
