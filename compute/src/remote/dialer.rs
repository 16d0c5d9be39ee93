//! Chooses among the gateways.

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::db::Database;
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rand::RngExt;
use rustls::ClientConfig;

use super::authority::{Authority, Kind};
use super::connection::{self, Stream};
use super::protocol::GatewayEntry;
use super::watchdog::Watchdog;
use super::{Route, store, tls};
use crate::tunnel::{ByteStream, Dial, Tunnel};

/// The known gateways, in the order in which they are tried.
#[derive(Default)]
pub struct Dialer(Mutex<Vec<GatewayEntry>>, Watchdog);

impl Dialer {
    pub fn gateways(&self) -> Vec<GatewayEntry> {
        self.0.lock().clone()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.gateways().into_iter().map(|gateway| gateway.address).collect()
    }

    /// Replaces the list, and returns whether it has changed. New gateways get random places, which spreads the hosts.
    pub fn update(&self, current: &[GatewayEntry]) -> bool {
        let mut known = self.0.lock();
        let before = known.len();
        known.retain(|gateway| current.contains(gateway));
        let mut has_changed = known.len() != before;
        for gateway in current {
            if !known.contains(gateway) {
                let place = rand::rng().random_range(0..=known.len());
                known.insert(place, gateway.clone());
                has_changed = true;
            }
        }
        has_changed
    }

    /// Moves a gateway that has failed to the end.
    pub fn demote(&self, address: &str) {
        self.0.lock().sort_by_key(|gateway| gateway.address == address);
    }

    /// Connects to each address in turn, until `request` ends otherwise than with `Error::Unavailable`.
    pub async fn first<T, F>(
        &self,
        addresses: Vec<String>,
        tls: Arc<ClientConfig>,
        request: impl Fn(String, Stream) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut failures = Vec::new();
        for address in addresses {
            let connected = connection::connect(&address, tls.clone()).await;
            let stream = match connected {
                Ok(stream) => stream,
                Err(error) => {
                    self.demote(&address);
                    failures.push(format!("{address}: {error}"));
                    continue;
                }
            };
            match request(address.clone(), stream).await {
                Err(Error::Unavailable(reason)) => failures.push(format!("{address}: {reason}")),
                result => return result,
            }
        }
        Err(Error::Unavailable(match failures.is_empty() {
            true => "No suitable gateway is known. Set compute.hosts.listen on a control node.".into(),
            false => format!("No gateway could serve the request ({}).", failures.join("; ")),
        }))
    }

    pub async fn tunnel(&self, tls: Arc<ClientConfig>, tunnel: &Tunnel) -> Result<ByteStream> {
        let addresses = match tunnel.route() {
            Route::Any => self.addresses(),
            Route::Gateway(address) => vec![address.to_owned()],
        };
        let upgrade =
            |address, stream| async move { Ok((address, connection::upgrade(stream, tunnel).await?)) };
        let (address, stream) = self.first(addresses, tls.clone(), upgrade).await?;
        Ok(self.1.watch(address, tls, stream))
    }
}

/// Opens tunnels for the hypervisor of a control node. It has the authority's key, so it certifies itself.
pub struct NodeDial {
    db: Database,
    vault: Arc<Vault>,
    host: String,
    dialer: Dialer,
}

impl NodeDial {
    pub fn new(db: Database, vault: Arc<Vault>, host: impl Into<String>) -> NodeDial {
        NodeDial { db, vault, host: host.into(), dialer: Dialer::default() }
    }
}

#[async_trait]
impl Dial for NodeDial {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        let gateways = store::gateways(&mut *self.db.read().await?).await?;
        self.dialer.update(&gateways);
        let authority = Authority::open(&self.db, &self.vault).await?;
        let tls = tls::client(&authority.pem, &authority.issue(Kind::Node, &self.host)?)?;
        self.dialer.tunnel(tls, &tunnel).await
    }
}
