//! A host's side: its control stream, its tunnels and the renewal of its certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::client::conn::http2::SendRequest;
use kodiak_service::clock::Timestamp;
use kodiak_service::queue::agents::{Agent, Reporter, Uplink, http2_client};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rustls::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::body::Body;

use super::authority::signing_request;
use super::connection::{self, REQUEST_TIMEOUT, Stream, json_request, unavailable, within};
use super::credentials::{Credentials, Folder};
use super::dialer::Dialer;
use super::protocol::{self, GatewayEntry, Renew, Renewed};
use super::tls;
use crate::tunnel::{ByteStream, Dial, Tunnel};

/// How often the list of gateways is fetched. It is also fetched when a session begins or ends.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// A host's connection to the control plane. Clones share it.
#[derive(Clone)]
pub struct Client(Arc<Parts>);

struct Parts {
    name: String,
    folder: Folder,
    credentials: Mutex<Credentials>,
    dialer: Dialer,
    /// The connection of the newest session.
    control: Mutex<Option<Control>>,
    gateway: watch::Sender<Option<String>>,
}

#[derive(Clone)]
struct Control {
    address: String,
    sender: SendRequest<Body>,
}

impl Client {
    /// Reads the credentials that the join has stored in `folder`. It does not connect.
    pub fn open(folder: &Path) -> Result<Client> {
        let folder = Folder(folder.to_owned());
        let (credentials, dialer) = (folder.credentials()?, Dialer::default());
        dialer.update(&folder.gateways()?);
        Ok(Client(Arc::new(Parts {
            name: credentials.subject.name.clone(),
            credentials: Mutex::new(credentials),
            control: Mutex::new(None),
            gateway: watch::Sender::new(None),
            folder,
            dialer,
        })))
    }

    /// The host's name, from its certificate.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// When the certificate expires unless it is renewed.
    pub fn certificate_expires(&self) -> Timestamp {
        self.0.credentials.lock().subject.expires_at
    }

    /// The gateway with which the host has a session and has resynchronized.
    pub fn gateway(&self) -> watch::Receiver<Option<String>> {
        self.0.gateway.subscribe()
    }

    /// Keeps a session with one of the conductors until `stop` is set. Tunnels do not depend on it.
    pub async fn run<S: Send + Sync + 'static>(
        &self,
        agent: Agent<S>,
        reporter: Arc<dyn Reporter>,
        stop: watch::Receiver<bool>,
    ) {
        let (reporter, client) =
            (Arc::new(Announcing { client: self.clone(), inner: reporter }), self.clone());
        let connect = move || client.clone().connect();
        tokio::select! {
            () = agent.run_sessions(reporter, connect, stop) => {}
            () = self.maintain() => {}
        }
        self.0.control.lock().take();
    }

    pub(super) fn tls(&self) -> Arc<ClientConfig> {
        self.0.credentials.lock().tls.clone()
    }

    /// Tries the gateway of the last session last: it may accept connections and still be unable to work.
    pub(super) async fn connect(self) -> Result<SendRequest<Body>> {
        let previous = self.0.control.lock().take();
        if let Some(previous) = previous {
            self.0.dialer.demote(&previous.address);
        }
        let expires = self.certificate_expires();
        if expires < Timestamp::now() {
            let advice = "Check the clock, or remove the host and join again.";
            return Err(Error::Refused(format!("This host's certificate expired at {expires}. {advice}")));
        }
        let conductors = self.0.dialer.gateways().into_iter().filter(|gateway| gateway.has_conductor);
        let addresses: Vec<String> = conductors.map(|gateway| gateway.address).collect();
        let mut config = ClientConfig::clone(&self.tls());
        config.alpn_protocols = vec![tls::H2.to_vec()];
        let control = self.0.dialer.first(addresses, Arc::new(config), start_control).await?;
        *self.0.control.lock() = Some(control.clone());
        Ok(control.sender)
    }

    async fn maintain(&self) {
        let mut changes = self.gateway();
        loop {
            if let Err(error) = self.refresh_gateways().await {
                tracing::debug!(%error, "failed to fetch the list of gateways");
            }
            let is_due = self.0.credentials.lock().subject.needs_renewal();
            if is_due && let Err(error) = self.renew().await {
                let expires = self.certificate_expires();
                tracing::warn!(%error, %expires, "failed to renew the host's certificate; retrying");
            }
            let _ = timeout(REFRESH_INTERVAL, changes.changed()).await;
        }
    }

    async fn refresh_gateways(&self) -> Result<()> {
        let gateways: Vec<GatewayEntry> = self.call(protocol::GATEWAYS, &()).await?;
        if !gateways.is_empty() && self.0.dialer.update(&gateways) {
            tracing::info!(gateways = ?self.0.dialer.addresses(), "the gateways have changed");
            self.0.folder.save_gateways(&gateways).unwrap_or_else(|error| tracing::warn!("{error}"));
        }
        Ok(())
    }

    async fn renew(&self) -> Result<()> {
        let key = self.0.folder.key()?;
        let request = Renew { signing_request: signing_request(&key)? };
        let renewed: Renewed = self.call(protocol::RENEW, &request).await?;
        let credentials = self.0.folder.save_identity(&renewed.certificate, &key)?;
        *self.0.credentials.lock() = credentials;
        Ok(())
    }

    /// Uses the session's connection if there is one, which saves a TLS handshake.
    pub(super) async fn call<B, T>(&self, path: &'static str, body: &B) -> Result<T>
    where
        B: Serialize + Sync,
        T: DeserializeOwned + Send,
    {
        let has_session = self.0.gateway.borrow().is_some();
        let control = self.0.control.lock().clone().filter(|_| has_session);
        if let Some(mut control) = control {
            let response = control.sender.send_request(json_request(path, body)?);
            let read = async {
                let response = response.await.map_err(|error| unavailable(&error))?;
                connection::json_response(response).await
            };
            return within(REQUEST_TIMEOUT, read).await;
        }
        let request = move |_: String, stream: Stream| async move {
            connection::call::<T>(stream, json_request(path, body)?).await
        };
        self.0.dialer.first(self.0.dialer.addresses(), self.tls(), request).await
    }
}

async fn start_control(address: String, stream: Stream) -> Result<Control> {
    Ok(Control { address, sender: http2_client(stream).await.map_err(|error| unavailable(&error))? })
}

#[async_trait]
impl Dial for Client {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        self.0.dialer.tunnel(self.tls(), &tunnel).await
    }
}

/// Sets [`Client::gateway`] while the inner reporter runs.
struct Announcing {
    client: Client,
    inner: Arc<dyn Reporter>,
}

#[async_trait]
impl Reporter for Announcing {
    async fn resync(&self, uplink: &Uplink) -> Result<()> {
        self.inner.resync(uplink).await
    }

    async fn run(&self, uplink: &Uplink) -> Result<()> {
        let parts = &self.client.0;
        let address = parts.control.lock().as_ref().map(|control| control.address.clone());
        parts.gateway.send_replace(address);
        let _announced = Announced(&parts.gateway);
        self.inner.run(uplink).await
    }
}

struct Announced<'a>(&'a watch::Sender<Option<String>>);

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}
