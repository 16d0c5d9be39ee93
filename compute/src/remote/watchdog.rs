//! Closes the tunnels to a gateway that hangs. Its kernel still acknowledges data, so TCP's timeouts never expire.
//!
//! The probe is a TLS handshake, which needs neither the database nor a disk. A slow volume therefore keeps its tunnel.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::connection::{self, CONNECT_TIMEOUT};
use crate::tunnel::ByteStream;

const INTERVAL: Duration = Duration::from_secs(10);
/// Probes that must time out in a row.
const TIMEOUTS: u32 = 3;

/// Runs one probe for each gateway that has tunnels. Dropping its sender closes them.
#[derive(Clone, Default)]
pub struct Watchdog(Arc<Mutex<HashMap<String, watch::Sender<()>>>>);

impl Watchdog {
    /// The same tunnel, but it fails once its gateway hangs.
    pub fn watch(&self, address: String, tls: Arc<ClientConfig>, tunnel: ByteStream) -> ByteStream {
        let mut gateways = self.0.lock();
        let gateway = gateways.entry(address.clone()).or_insert_with(|| {
            tokio::spawn(self.clone().probe(address, tls));
            watch::Sender::new(())
        });
        let [reading, writing] = [(); 2].map(|()| {
            let mut gateway = gateway.subscribe();
            async move { drop(gateway.changed().await) }.boxed().fuse()
        });
        Box::new(Watched { tunnel, reading, writing, has_failed: false })
    }

    async fn probe(self, address: String, tls: Arc<ClientConfig>) {
        loop {
            sleep(INTERVAL).await;
            let hangs = hangs(&address, &tls).await;
            if hangs {
                tracing::warn!(address, "a gateway does not respond; closing its tunnels");
            }
            let mut gateways = self.0.lock();
            if hangs || gateways.get(&address).is_none_or(watch::Sender::is_closed) {
                gateways.remove(&address);
                return;
            }
        }
    }
}

/// A refusal is a response, so an expired certificate or a full gateway closes nothing.
async fn hangs(address: &str, tls: &Arc<ClientConfig>) -> bool {
    for _ in 0..TIMEOUTS {
        let began = Instant::now();
        match connection::connect(address, tls.clone()).await {
            Err(_) if began.elapsed() >= CONNECT_TIMEOUT => {}
            Err(_) => return false,
            Ok(mut stream) => {
                // Closing before the gateway does would count there as a failed handshake.
                let _closed = stream.shutdown().await;
                let mut sink = tokio::io::sink();
                let _late =
                    tokio::time::timeout(CONNECT_TIMEOUT, tokio::io::copy(&mut stream, &mut sink)).await;
                return false;
            }
        }
    }
    true
}

type Alarm = Fuse<BoxFuture<'static, ()>>;

/// Each direction has an alarm, because two tasks may use them.
struct Watched {
    tunnel: ByteStream,
    reading: Alarm,
    writing: Alarm,
    has_failed: bool,
}

impl Watched {
    fn check<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        is_read: bool,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let alarm = if is_read { &mut self.reading } else { &mut self.writing };
        self.has_failed |= polled.is_pending() && alarm.poll_unpin(context).is_ready();
        if self.has_failed { Poll::Ready(Err(io::ErrorKind::TimedOut.into())) } else { polled }
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_read(context, buffer);
        self.check(polled, true, context)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.tunnel).poll_write(context, bytes);
        self.check(polled, false, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_flush(context);
        self.check(polled, false, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_shutdown(context);
        self.check(polled, false, context)
    }
}
