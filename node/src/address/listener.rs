//! Listeners that accept on the node's own address and on the shared one.

use std::io;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use axum::Router;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use kodiak_listener::{Listener, PinnedTls, Transport};
use kodiak_service::serve::{self, ServerSettings};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;

use super::drain::{DRAIN, lift_filter};
use crate::config::settings::Settings;
use crate::config::shared_address;

/// All clients of a failed holder connect at once.
const BACKLOG: u32 = 1024;

/// The bound sockets of one client port.
pub struct Sockets {
    own: std::net::TcpListener,
    /// `None` without a shared address, and if `own` is on loopback or accepts on every address.
    shared: Option<std::net::TcpListener>,
}

impl Sockets {
    pub async fn bind(settings: &Settings, section: &str, listen: SocketAddr) -> Result<Sockets> {
        let own = TcpListener::bind(listen).await.and_then(TcpListener::into_std);
        let own = own.with_context(|| format!("cannot listen on {listen} ({section}.listen)"))?;

        let address =
            shared_address::of(settings, own.local_addr()?).filter(|_| !listen.ip().is_unspecified());
        let shared = address.map(|address| {
            bind_absent(address).with_context(|| format!("cannot listen on {address} (cluster.address)"))
        });
        Ok(Sockets { own, shared: shared.transpose()? })
    }

    /// The node's own address, with the real port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.own.local_addr()
    }

    /// The sockets stay bound until they and all their listeners are dropped.
    pub fn open(&self, transport: &Transport, pinned: Option<&PinnedTls>) -> io::Result<ClientListener> {
        let template = |socket: &std::net::TcpListener| -> io::Result<Template> {
            Ok(Template {
                socket: socket.try_clone()?,
                transport: transport.clone(),
                pinned: pinned.cloned(),
            })
        };
        Ok(ClientListener {
            own: template(&self.own)?.open()?,
            shared: self.shared.as_ref().map(template).transpose()?,
        })
    }
}

/// What a listener is made from. The shared address gets a new one after each drain.
struct Template {
    socket: std::net::TcpListener,
    transport: Transport,
    pinned: Option<PinnedTls>,
}

impl Template {
    fn open(&self) -> io::Result<Listener> {
        let listener =
            Listener::new(TcpListener::from_std(self.socket.try_clone()?)?, self.transport.clone());
        Ok(match &self.pinned {
            Some(pinned) => listener.with_pinned(pinned.clone()),
            None => listener,
        })
    }
}

/// Binds an address that this machine need not have. That takes no privilege.
fn bind_absent(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    rustix::net::sockopt::set_ip_freebind(&socket, true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)?.into_std()
}

/// One client port, ready to be served. Each address has its own limit of connections.
pub struct ClientListener {
    own: Listener,
    shared: Option<Template>,
}

impl ClientListener {
    /// The node's own address, with the real port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.own.local_addr()
    }

    /// Runs a server on each address, until all have ended. `server` gets a copy of `stop`.
    pub fn serve_with(
        self,
        stop: watch::Receiver<bool>,
        server: impl Fn(Listener, watch::Receiver<bool>) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        let own = server(self.own, stop.clone());
        let Some(shared) = self.shared else { return own };

        let shared = async move {
            let start = |stop| Ok(server(shared.open()?.with_accept_hook(lift_filter), stop));
            DRAIN.serve(&shared.socket, stop, start).await;
        };
        join(own, shared).map(drop).boxed()
    }

    /// Serves an API until `stop` changes, and then drains the connections.
    pub fn serve(
        self,
        router: Router,
        settings: &ServerSettings,
        stop: watch::Receiver<bool>,
    ) -> BoxFuture<'static, ()> {
        let settings = settings.clone();
        self.serve_with(stop, move |listener, stop| serve::run_on(listener, router.clone(), &settings, stop))
    }
}
