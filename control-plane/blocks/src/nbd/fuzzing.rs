//! Entry points into both sides of the NBD protocol, for `fuzz/`. Not an interface.

use std::io::Cursor;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::error::{Error, Result};
use tokio::io::sink;

use super::{Client, Device, Exports, serve};

const SIZE: u64 = 1 << 16;

/// A disk of zeros that checks what the server promises to every [`Device`].
struct Checked {
    is_writable: bool,
    calls: AtomicUsize,
}

impl Checked {
    fn access(&self, range: &Range<u64>, is_write: bool) {
        assert!(range.start <= range.end && range.end <= SIZE, "{range:?} is outside the device");
        assert!(self.is_writable || !is_write, "a read-only device was written");
        self.calls.fetch_add(1, Ordering::Relaxed);
    }
}

#[async_trait]
impl Device for Checked {
    fn size(&self) -> u64 {
        SIZE
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.access(&range, false);
        Ok(vec![Bytes::from(vec![0; (range.end - range.start) as usize])])
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.access(&(at..at + bytes.len() as u64), true);
        Ok(())
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        self.access(&range, true);
        Ok(())
    }
}

/// The exports `ro` and `rw`.
struct Disks([Arc<Checked>; 2]);

#[async_trait]
impl Exports for Disks {
    async fn open(&self, name: &str) -> Result<Arc<dyn Device>> {
        let disk: Arc<dyn Device> = match name {
            "ro" => self.0[0].clone(),
            "rw" => self.0[1].clone(),
            _ => return Err(Error::not_found("export", name)),
        };
        Ok(disk)
    }
}

fn block_on(work: impl Future<Output = usize>) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.map_or(0, |runtime| runtime.block_on(work))
}

/// Serves a client that sends `data`. Returns how many reads and writes reached a device.
pub fn server(data: &[u8]) -> usize {
    let disks =
        Disks([false, true].map(|is_writable| Arc::new(Checked { is_writable, calls: AtomicUsize::new(0) })));
    block_on(async {
        let _ = serve((data, sink()), &disks).await;
        // Requests run in tasks of their own, which hold the device.
        while disks.0.iter().any(|disk| Arc::strong_count(disk) > 1) {
            tokio::task::yield_now().await;
        }
        disks.0.iter().map(|disk| disk.calls.load(Ordering::Relaxed)).sum()
    })
}

/// Sends a read, a write, a flush and a block status request, with cookies 0 to 3, to a server that replies with `data`.
/// Returns how many succeeded.
pub fn client(data: &[u8]) -> usize {
    block_on(async {
        let Ok(client) = Client::open((Cursor::new(data.to_vec()), sink()), "disk").await else { return 0 };
        // On one thread, all four are registered before the client's task reads the first reply.
        let (read, written, flushed, found) = tokio::join!(
            client.read(0..32),
            client.write(0, Bytes::from_static(b"data")),
            client.flush(),
            client.next_data(0),
        );
        assert!(read.iter().all(|pieces| pieces.concat().len() == 32));
        assert!(found.iter().all(|at| *at <= client.size()));
        [read.is_ok(), written.is_ok(), flushed.is_ok(), found.is_ok()].into_iter().filter(|ok| *ok).count()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a seed, then each of its prefixes and each change of one byte to an extreme value.
    fn check(target: fn(&[u8]) -> usize, seed: &str, expected: usize) {
        let data = std::fs::read(format!("{}/../../fuzz/seeds/{seed}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        assert_eq!(target(&data), expected, "{seed}");
        for at in 0..data.len() {
            assert!(target(&data[..at]) <= expected, "{seed} cut at {at}");
            for byte in [0, 0xff] {
                let mut changed = data.clone();
                changed[at] = byte;
                target(&changed);
            }
        }
    }

    #[test]
    fn the_server_survives_its_seeds() {
        check(server, "nbd_server/go", 4);
        check(server, "nbd_server/export-name", 1);
    }

    #[test]
    fn the_client_survives_its_seeds() {
        check(client, "nbd_client/simple", 4);
        check(client, "nbd_client/structured", 3);
    }
}
