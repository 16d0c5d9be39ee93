//! Copies a stream to a disk, for restores, images and re-encryption.

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};

/// A background flush starts after each such amount, so that the device works during the copy and not only after it.
const FLUSH_BYTES: u64 = 32 << 20;

/// Writes bytes to a disk; only those that are not zero if it is `blank`.
pub async fn write_out(
    mut pieces: impl Stream<Item = Result<Bytes>> + Unpin,
    (disk, blank): (&dyn Device, bool),
) -> Result<()> {
    let (request_flush, mut flush_requests) = tokio::sync::mpsc::channel(1);
    let write = async move {
        let mut at = 0;
        while let Some(piece) = pieces.try_next().await? {
            let (begin, end) = (at, at + piece.len() as u64);
            if end > disk.size() {
                return Err(Error::invalid("The data is larger than the volume."));
            }
            if !blank || !is_zero(&piece) {
                disk.write(begin, piece).await?;
            }
            // The channel is closed only if a flush has failed, and that error is returned below.
            if request_flush.is_closed() {
                break;
            }
            if begin / FLUSH_BYTES != end / FLUSH_BYTES {
                let _already_requested = request_flush.try_send(());
            }
            at = end;
        }
        Ok(())
    };
    let flush = async move {
        while flush_requests.recv().await.is_some() {
            disk.flush().await?;
        }
        Ok(())
    };
    let (written, flushed): (Result<()>, Result<()>) = tokio::join!(write, flush);
    written.and(flushed)?;
    disk.flush().await
}

fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|part| *part == ZEROS[..part.len()])
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

    use futures_util::{StreamExt, stream};

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Like Linux, reports a failed writeback to one flush only.
    #[derive(Default)]
    struct CountingDisk {
        written: AtomicU64,
        flushed: AtomicU64,
        flushes: AtomicU64,
        failing_flush: Option<u64>,
    }

    #[async_trait::async_trait]
    impl Device for CountingDisk {
        fn size(&self) -> u64 {
            100 * MIB
        }

        async fn read(&self, _: Range<u64>) -> Result<Vec<Bytes>> {
            Err(Error::internal("unexpected read"))
        }

        async fn write(&self, _: u64, bytes: Bytes) -> Result<()> {
            tokio::task::yield_now().await;
            self.written.fetch_add(bytes.len() as u64, SeqCst);
            Ok(())
        }

        async fn flush(&self) -> Result<()> {
            if Some(self.flushes.fetch_add(1, SeqCst)) == self.failing_flush {
                return Err(Error::internal("writeback failed"));
            }
            self.flushed.store(self.written.load(SeqCst), SeqCst);
            Ok(())
        }
    }

    async fn fill(disk: &CountingDisk) -> Result<()> {
        let pieces = stream::repeat(Bytes::from(vec![1; MIB as usize])).take(100).map(Ok);
        write_out(pieces, (disk, true)).await
    }

    #[tokio::test]
    async fn flushes_run_during_and_after_the_copy() {
        let disk = CountingDisk::default();
        fill(&disk).await.unwrap();
        assert_eq!((disk.flushes.load(SeqCst), disk.flushed.load(SeqCst)), (4, 100 * MIB));
    }

    #[tokio::test]
    async fn any_failed_flush_fails_the_copy() {
        for flush in 0..4 {
            let disk = CountingDisk { failing_flush: Some(flush), ..CountingDisk::default() };
            assert!(fill(&disk).await.is_err(), "flush {flush}");
            assert_eq!(disk.written.load(SeqCst) == 100 * MIB, flush == 3);
        }
    }
}
