//! Serves the stream of one host. The host learns only what its ports need, and can report only on those ports.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_host::bridge::{Report, State, Update, receive, send};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::{Error, Result, heartbeat};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::hosts::{self, Addresses};
use super::translate::Cloud;
use crate::store::{self, changes, units};
use crate::{Driver, Networks};

/// How often the database is checked for changes.
const POLL: Duration = Duration::from_millis(200);
/// How many times a response waits for a change.
const POLLS_PER_RESPONSE: usize = 5;
/// Enough for 25,000 ports.
const MAX_REPORT_BYTES: u32 = 1 << 20;

/// The copy of the database that all streams of this process share.
#[derive(Default)]
pub struct Feeds(Mutex<Option<Cached>>);

struct Cached {
    checked: Instant,
    view: Arc<View>,
}

struct View {
    generation: i64,
    cloud: Arc<Cloud>,
    addresses: Addresses,
}

impl Feeds {
    /// Returns the same allocation for as long as nothing changes.
    async fn view(&self, db: &Database) -> Result<Arc<View>> {
        let mut cached = self.0.lock().await;
        if let Some(recent) = cached.as_ref().filter(|cached| cached.checked.elapsed() < POLL) {
            return Ok(recent.view.clone());
        }
        let mut db = db.read().await?;
        // The generation is read first, so that a change during the load causes another load.
        let generation = changes::generation(&mut db).await?;
        let addresses = hosts::addresses(&mut db).await?;
        let old = cached.as_ref().map(|cached| cached.view.clone());
        let view = match old.filter(|old| old.generation == generation) {
            Some(old) if old.addresses == addresses => old,
            Some(old) => Arc::new(View { generation, cloud: old.cloud.clone(), addresses }),
            None => {
                let cloud = Arc::new(Cloud::new(units::load(&mut db, None).await?));
                Arc::new(View { generation, cloud, addresses })
            }
        };
        *cached = Some(Cached { checked: Instant::now(), view: view.clone() });
        Ok(view)
    }
}

impl Networks {
    /// Sends a linuxbridge host its desired state and records its reports, until the stream fails or ends. The caller
    /// must have authenticated `host`. [`Networks::background`] may run in another process.
    pub fn serve_host(
        &self,
        host: String,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> BoxFuture<'static, Result<()>> {
        let feed = Feed { service: self.clone(), host, view: None, state: None };
        Box::pin(feed.run(stream))
    }
}

struct Feed {
    service: Networks,
    host: String,
    /// What `state` was computed from.
    view: Option<Arc<View>>,
    /// What the host has been sent.
    state: Option<State>,
}

impl Feed {
    async fn run(mut self, mut stream: impl AsyncRead + AsyncWrite + Send + Unpin) -> Result<()> {
        let primary = self.service.settings.primary();
        if primary != Driver::Linuxbridge {
            let host = &self.host;
            return Err(Error::invalid(format!(
                "Host {host} uses linuxbridge, but the cloud uses {primary}. Change its host.backend."
            )));
        }
        let started_at = Timestamp::now();
        let (mut recorded, mut next_heartbeat) = (None, Instant::now());
        loop {
            let report = match receive::<Report>(&mut stream, MAX_REPORT_BYTES).await {
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
                received => received.map_err(Error::internal)?,
            };
            let report = self.authorize(report).await?;
            if recorded.as_ref() != Some(&report) || Instant::now() >= next_heartbeat {
                let mut db = self.service.db.write().await?;
                hosts::record(&mut db, &self.host, &report).await?;
                store::heartbeat(&mut db, &self.host, started_at).await?;
                db.commit().await?;
                (recorded, next_heartbeat) = (Some(report), Instant::now() + heartbeat::INTERVAL);
            }
            let update = self.next_update().await?;
            send(&mut stream, &update).await.map_err(Error::internal)?;
        }
    }

    /// Removes the ports that are not bound to the host.
    async fn authorize(&self, mut report: Report) -> Result<Report> {
        let is_unusable = |address: &std::net::Ipv4Addr| {
            address.is_unspecified()
                || address.is_loopback()
                || address.is_multicast()
                || address.is_broadcast()
        };
        if let Some(address) = report.tunnel_address.filter(is_unusable) {
            let host = &self.host;
            return Err(Error::invalid(format!(
                "Host {host} has the tunnel address {address}. Set host.tunnel_address to one that other hosts reach."
            )));
        }
        let view = self.service.feeds.view(&self.service.db).await?;
        let bound = view.cloud.port_ids(&self.host);
        report.active_ports.retain(|port| bound.contains(port.as_str()));
        Ok(report)
    }

    async fn next_update(&mut self) -> Result<Update> {
        for _ in 0..POLLS_PER_RESPONSE {
            let view = self.service.feeds.view(&self.service.db).await?;
            if !self.view.as_ref().is_some_and(|old| Arc::ptr_eq(old, &view)) {
                let state = view.cloud.state(&self.host, &view.addresses);
                self.view = Some(view);
                if self.state.as_ref() != Some(&state) {
                    self.state = Some(state.clone());
                    return Ok(Update::State(state));
                }
            }
            sleep(POLL).await;
        }
        Ok(Update::Unchanged)
    }
}
