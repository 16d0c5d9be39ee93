//! What a service is given when it starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use kodiak_auth::Secret;
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_listener::Transport;
use kodiak_service::context::Verifier;
use kodiak_service::keystone::Keystone;
use kodiak_service::peer::Peer;
use kodiak_service::vault::Vault;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::address::listener::{ClientListener, Sockets};
use crate::config::endpoints::Endpoints;
use crate::config::settings::Settings;
use crate::config::settings::services::Address;
use crate::control_plane::control::Control;
use crate::control_plane::descriptor::Descriptor;
use crate::lifecycle::Lifecycle;
use crate::report::Report;

/// A listener that is bound before any service starts, because the catalog and the peers need its address.
pub struct Bound {
    /// The listener.
    pub listener: ClientListener,
    /// The URL that clients use.
    pub url: String,
}

impl Bound {
    /// Listens on the address of a section.
    pub async fn new(
        section: &str,
        Address { listen, public_url }: Address,
        wiring: &Wiring<'_>,
    ) -> Result<Bound> {
        let listener =
            Sockets::bind(wiring.settings, section, listen).await?.open(&wiring.transport, None)?;
        let url = public_url.unwrap_or(wiring.settings.url(listener.local_addr()?));
        Ok(Bound { listener, url })
    }
}

/// Builds this node's report, and returns at once.
pub type OwnReport = Arc<dyn Fn() -> Report + Send + Sync>;

/// The parts that services share while they start.
pub struct Wiring<'a> {
    /// The configuration.
    pub settings: &'a Settings,
    /// The database, the job queue and the chunk store.
    pub control: &'a Control,
    /// The TLS certificate and the trusted proxies of every listener.
    pub transport: Transport,
    /// With TLS, the client that trusts the listeners of this process.
    pub https_client: Option<reqwest::Client>,
    /// Tells the listeners when the node is stopping.
    pub lifecycle: Arc<Lifecycle>,
    /// `None` on a standalone node.
    pub cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    /// Builds this node's report.
    pub own_report: OwnReport,
    /// Starts the admin API, and returns its router.
    pub start_admin_api: &'a dyn Fn(&mut Wiring<'_>) -> Result<Router>,
    /// Becomes true when the server stops.
    pub stopped: &'a watch::Receiver<bool>,
    /// Accepts users' tokens and `token`.
    pub verifier: Arc<dyn Verifier>,
    /// The token with which the services of this process call each other.
    pub token: Secret,
    /// The external Keystone of `[proxy.keystone]`.
    pub keystone: Option<Arc<Keystone>>,
    /// The listeners of this process by section, including `identity` and `proxy`, as URLs without a version.
    pub local_urls: BTreeMap<&'static str, String>,
    /// The id of the administrators' project, if identity runs in this process.
    pub admin_project: Option<String>,
    /// The identity service, if it runs in this process.
    pub identity: Option<kodiak_identity::Identity>,
    /// The private libvirt and OVN.
    pub host: kodiak_host::Host,
    /// The image service, once it has started.
    pub images: Option<kodiak_image::Images>,
    /// The volume service, once it has started.
    pub volumes: Option<kodiak_volume::Volumes>,
    /// The network service, once it has started.
    pub networks: Option<kodiak_network::Networks>,
    /// The compute service, once it has started.
    pub compute: Option<kodiak_compute::Compute>,
    /// The content of `endpoints.json`. A service adds its further listeners.
    pub endpoints: &'a mut Endpoints,
    /// The server waits for these tasks when it stops.
    pub tasks: JoinSet<()>,
}

impl Wiring<'_> {
    /// A client for a service in this process or, failing that, in the external Keystone's catalog.
    pub fn peer(&self, service: &Descriptor) -> Result<Option<Peer>> {
        let kind = service.catalog.first().map_or(service.name, |entry| entry.kind);
        Ok(match (self.local_urls.get(service.name), self.https_client.clone()) {
            (Some(url), Some(client)) => Some(Peer::with_client(kind, url, self.token.clone(), client)),
            (Some(url), None) => Some(Peer::at(kind, url, self.token.clone())?),
            (None, _) => self.keystone.clone().map(|keystone| Peer::in_catalog(kind, keystone)),
        })
    }

    /// Encrypts with identity's master key, if identity runs in this process.
    pub fn vault(&self) -> Result<Option<Vault>> {
        let vault = self.settings.identity.as_ref().map(|identity| Vault::open(&identity.master_key, false));
        vault.transpose().context("cannot read identity.master_key")
    }
}
