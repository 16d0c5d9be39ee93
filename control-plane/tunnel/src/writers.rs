//! Keeps a guest's writes in order when its volume tunnel is replaced.
//!
//! A guest that loses its tunnel repeats its pending writes in a new one, and continues. If the old tunnel delivered one of
//! them late, it would overwrite newer data. So a new tunnel waits until the export has finished with the old one.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_sql::{Error, Result};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::durable::write_through;
use super::{ByteStream, served_by, splice};

/// How long a new tunnel waits for the old one. The host then tries again.
const TIMEOUT: Duration = Duration::from_secs(10);

/// One guest's use of one volume. In a live migration, each host has its own.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Writer {
    pub host: String,
    pub server: String,
    pub volume: String,
}

/// The writers that have a tunnel in this process.
#[derive(Default)]
pub struct Writers(parking_lot::Mutex<HashMap<Writer, Weak<Slot>>>);

#[derive(Default)]
struct Slot {
    open: Arc<Mutex<()>>,
    /// Changes when a newer tunnel arrives.
    arrivals: watch::Sender<()>,
}

/// The right to be a writer's only tunnel.
pub struct Turn {
    replaced: watch::Receiver<()>,
    _open: OwnedMutexGuard<()>,
    _slot: Arc<Slot>,
}

impl Writers {
    /// Closes the writer's earlier tunnel, and waits until its writes have ended.
    pub async fn take_turn(&self, writer: &Writer) -> Result<Turn> {
        let (slot, replaced) = {
            let mut slots = self.0.lock();
            if slots.len() == slots.capacity() {
                slots.retain(|_, slot| slot.strong_count() > 0);
            }
            let slot = slots.get(writer).and_then(Weak::upgrade).unwrap_or_default();
            slots.insert(writer.clone(), Arc::downgrade(&slot));
            slot.arrivals.send_replace(());
            let replaced = slot.arrivals.subscribe();
            (slot, replaced)
        };
        let open = tokio::time::timeout(TIMEOUT, slot.open.clone().lock_owned()).await;
        let busy =
            |_| Error::Unavailable(format!("Volume {} is still busy with earlier writes.", writer.volume));
        Ok(Turn { replaced, _open: open.map_err(busy)?, _slot: slot })
    }
}

impl Turn {
    /// Relays to an export until either side closes, `refused` returns, or a newer tunnel arrives. Unless the host
    /// protects its guest's writes, each is durable before it is acknowledged.
    pub fn relay(
        mut self,
        mut export: ByteStream,
        host_protects_writes: bool,
        refused: BoxFuture<'static, ()>,
    ) -> ByteStream {
        served_by(|near| async move {
            let copy = async {
                match host_protects_writes {
                    true => splice(near, &mut export).await,
                    false => write_through(near, &mut export).await,
                }
            };
            tokio::select! {
                () = copy => {}
                () = refused => {}
                _ = self.replaced.changed() => {}
            }
            // The export closes its side after the requests that it has received. An error means that it has closed.
            let _ = export.shutdown().await;
            let _ = tokio::io::copy(&mut export, &mut tokio::io::sink()).await;
            drop(self);
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_new_tunnel_waits_until_the_export_has_closed_the_old_one() {
        let writers = Writers::default();
        let writer = Writer { host: "a".into(), server: "s".into(), volume: "v".into() };
        let (connection, mut export) = tokio::io::duplex(64);
        let mut old = writers.take_turn(&writer).await.unwrap().relay(
            Box::new(connection),
            true,
            Box::pin(std::future::pending()),
        );
        writers.take_turn(&Writer { host: "b".into(), ..writer.clone() }).await.unwrap();
        old.write_u8(1).await.unwrap();
        assert_eq!(export.read_u8().await.unwrap(), 1);

        let mut new = std::pin::pin!(writers.take_turn(&writer));
        assert!(new.as_mut().now_or_never().is_none());
        assert!(export.read_u8().await.is_err() && old.write_u8(2).await.is_err());
        assert!(new.as_mut().now_or_never().is_none());
        drop(export);
        new.await.unwrap();
    }
}
