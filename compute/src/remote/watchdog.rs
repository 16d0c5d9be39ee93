//! Closes the tunnels to a gateway that hangs. Its kernel still acknowledges data, so TCP's timeouts never expire.
//!
//! The probe is a TLS handshake, which needs neither the database nor a disk. A slow volume therefore keeps its tunnel.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::io::AsyncWriteExt;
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
        kodiak_tunnel::fail_on(gateway, tunnel)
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
