//! The sockets of the control plane. They are bound once, and outlive failed attempts to start the services.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result};
use axum::{Json, Router};
use futures_util::future::join_all;
use hyper::StatusCode;
use hyper::header::{CONNECTION, RETRY_AFTER};
use kodiak_compute::ProcessRole;
use kodiak_listener::{PinnedTls, Transport};
use kodiak_service::serve::ServerSettings;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::address::listener::Sockets;
use crate::config::public_name;
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::config::settings::services::Address;
use crate::control_plane::wiring::Bound;
use crate::control_plane::{descriptor, image};

/// The section of the identity service, which has no descriptor.
pub const IDENTITY: &str = "identity";

const NOT_RUNNING: &str =
    "The control plane is not running on this node. Try again later. The node's log has the cause.";

struct Socket {
    socket: Sockets,
    /// The bound address, if `url` has the node's name or the shared address instead.
    renamed: Option<SocketAddr>,
    /// The URL at which this machine reaches it.
    local_url: String,
    /// The URL that clients use.
    url: String,
}

/// The listeners that the roles of this node need, by section.
pub struct Listeners {
    sockets: BTreeMap<&'static str, Socket>,
    transport: Transport,
    pinned: PinnedTls,
}

/// With the api role, the address of each service. A volume worker without that role gets only a loopback listener,
/// on which it serves images to itself.
fn addresses(settings: &Settings) -> Vec<(&'static str, Address)> {
    if settings.roles.has(Role::Api) || settings.has_key_dashboard() {
        let identity =
            settings.identity.iter().map(|own| (IDENTITY, Address::new(own.listen, &own.public_url)));
        let others = descriptor::served(settings).map(|(service, address)| (service.name, address));
        return identity.chain(others).collect();
    }
    let private = (image::SERVICE.name, Address::new((Ipv4Addr::LOCALHOST, 0).into(), &None));
    Vec::from_iter((settings.runs_volume_worker() && settings.image.is_some()).then_some(private))
}

/// The addresses that services bind by themselves when they start, by key.
fn secondary_addresses(settings: &Settings) -> Vec<(&'static str, SocketAddr)> {
    let nbd = settings.image.iter().filter_map(|own| Some(("image.nbd", own.nbd?)));
    let console = settings.compute.iter().map(|own| ("compute.console.listen", own.console.listen));
    let console = console.filter(|_| settings.runs_compute(ProcessRole::Api));
    let gateway = settings.gateway_address().map(|address| ("compute.hosts.listen", address));
    nbd.chain(console).filter(|_| settings.roles.has(Role::Api)).chain(gateway).collect()
}

async fn bind(key: &str, address: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address} ({key})"))
}

impl Listeners {
    /// Binds the services' addresses, and checks that their secondary addresses are free.
    pub async fn bind(settings: &Settings, transport: &Transport, pinned: PinnedTls) -> Result<Listeners> {
        let mut reserved = Vec::new();
        for (key, address) in secondary_addresses(settings) {
            reserved.push(bind(key, address).await?);
        }
        let mut sockets = BTreeMap::new();
        for (section, Address { listen, public_url }) in addresses(settings) {
            let socket = Sockets::bind(settings, section, listen).await?;
            let bound = socket.local_addr()?;
            let local_url = format!("{}://{}", settings.scheme(), public_name::local(bound));
            let is_renamed =
                public_url.is_none() && public_name::for_clients(settings, bound) != bound.to_string();
            let url = public_url.unwrap_or_else(|| settings.url(bound));
            sockets.insert(section, Socket { socket, renamed: is_renamed.then_some(bound), local_url, url });
        }
        Ok(Listeners { sockets, transport: transport.clone(), pinned })
    }

    /// The URL that clients use for a section, if it has a listener.
    pub fn url(&self, section: &str) -> Option<&str> {
        self.sockets.get(section).map(|socket| socket.url.as_str())
    }

    /// The bound addresses of the sections whose URL has the node's name or the shared address instead.
    pub fn renamed(&self) -> BTreeMap<String, SocketAddr> {
        let renamed = |(section, socket): (&&str, &Socket)| Some(((*section).to_owned(), socket.renamed?));
        self.sockets.iter().filter_map(renamed).collect()
    }

    /// The URLs at which this machine reaches the listeners, by section.
    pub fn local_urls(&self) -> BTreeMap<&'static str, String> {
        self.sockets.iter().map(|(section, socket)| (*section, socket.local_url.clone())).collect()
    }

    /// A listener on the section's socket, if it has one. Dropping it leaves the address bound.
    pub fn open(&self, section: &str) -> Result<Option<Bound>> {
        let Some(Socket { socket, url, .. }) = self.sockets.get(section) else { return Ok(None) };
        let listener = socket.open(&self.transport, Some(&self.pinned));
        let listener = listener.with_context(|| format!("cannot use the socket of {section}.listen"))?;
        Ok(Some(Bound { listener, url: url.clone() }))
    }

    /// Responds to every request with 503, until the future is dropped.
    pub async fn refuse_requests(&self) -> Result<Infallible> {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        // A connection that stayed open would never reach the real service.
        let headers = [(RETRY_AFTER, "5"), (CONNECTION, "close")];
        let response = (status, headers, Json(kodiak_service::error::glance(status, NOT_RUNNING)));
        let router = Router::new().fallback(move || std::future::ready(response.clone()));
        let (_running, never) = watch::channel(false);
        let mut servers = Vec::new();
        for section in self.sockets.keys() {
            servers.extend(self.open(section)?.map(|bound| {
                bound.listener.serve(router.clone(), &ServerSettings::default(), never.clone())
            }));
        }
        join_all(servers).await;
        std::future::pending().await
    }
}
