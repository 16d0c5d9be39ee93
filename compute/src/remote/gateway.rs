//! The gateway's listener: it accepts connections and authenticates them.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioTimer;
use kodiak_service::queue::agents::http2_server;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::authority::{Authority, GATEWAY_NAME, Kind, Subject};
use super::peers::{Limit, Peer, Peers, Slot};
use super::protocol::GatewayEntry;
use super::routes::{self, Caller, Visit};
use super::{GatewayDependencies, GatewaySettings, connection, store, tls, upkeep};
use crate::tunnel::splice;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection stays open without authenticating, or an HTTP/1.1 connection without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Connections that have not authenticated: in total, and from one IP address.
const MAX_STRANGERS: usize = 2048;
const MAX_STRANGERS_PER_ADDRESS: usize = 256;
/// A host needs a connection for each volume and base image of each guest.
const MAX_PER_HOST: usize = 2048;
/// At a shutdown, sessions get this long to release their jobs.
const DRAIN: Duration = Duration::from_secs(5);
/// How long a shutdown then waits for the database.
const RECORD_STOP: Duration = Duration::from_secs(2);
/// The pause after `accept` has failed, which it does without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);

/// The listener for hypervisor hosts.
pub struct Gateway {
    listener: TcpListener,
    shared: Arc<Shared>,
}

/// What the connections of a gateway share.
pub struct Shared {
    pub given: GatewayDependencies,
    pub own: GatewayEntry,
    pub authority: Authority,
    pub tls: Mutex<Arc<ServerConfig>>,
    pub peers: Peers,
    /// The other gateways at the last heartbeat.
    pub others: Mutex<Vec<GatewayEntry>>,
}

impl Gateway {
    /// Creates the authority if the cloud has none, and registers the gateway.
    pub async fn open(
        settings: &GatewaySettings,
        listener: TcpListener,
        given: GatewayDependencies,
    ) -> Result<Gateway> {
        let address = settings.address(listener.local_addr().map_err(Error::internal)?);
        let authority = Authority::open(&given.db, &given.vault).await?;
        let shared = Shared {
            own: GatewayEntry { address, has_conductor: given.sessions.is_some() },
            tls: Mutex::new(server_config(&authority)?),
            peers: Peers::new(Limit::new(settings.max_connections as usize, MAX_PER_HOST)),
            others: Mutex::default(),
            authority,
            given,
        };
        upkeep::register(&shared).await?;
        Ok(Gateway { listener, shared: Arc::new(shared) })
    }

    /// Serves until `stop` is set, and then closes every stream and tunnel.
    pub fn run(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut connections = JoinSet::new();
            tokio::select! {
                () = self.accept(&mut connections, &stop) => {}
                () = upkeep::run(&self.shared, &stop) => {}
            }
            drop(self.listener);
            let _ = timeout(DRAIN, async { while connections.join_next().await.is_some() {} }).await;
            connections.shutdown().await;
            if let Err(error) = connection::within(RECORD_STOP, upkeep::record_stop(&self.shared)).await {
                tracing::warn!(%error, "failed to record that the gateway has stopped");
            }
        })
    }

    async fn accept(&self, connections: &mut JoinSet<()>, stop: &watch::Receiver<bool>) {
        let strangers = Limit::new(MAX_STRANGERS, MAX_STRANGERS_PER_ADDRESS);
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                Some(_) = connections.join_next() => continue,
            };
            let (stream, address) = match accepted {
                Ok((stream, address)) => (stream, address.ip().to_canonical()),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a host's connection");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            match strangers.take(&address.to_string()) {
                Some(slot) => {
                    _ = connections.spawn(serve(self.shared.clone(), stream, address, slot, stop.clone()))
                }
                None => count_refusal("limit"),
            }
        }
    }
}

/// With a new key and certificate.
pub fn server_config(authority: &Authority) -> Result<Arc<ServerConfig>> {
    tls::server(&authority.pem, &authority.issue(Kind::Gateway, GATEWAY_NAME)?)
}

fn count_refusal(reason: &'static str) {
    metrics::counter!("kodiak_compute_gateway_refused_total", "reason" => reason).increment(1);
}

async fn serve(
    shared: Arc<Shared>,
    stream: TcpStream,
    address: IpAddr,
    slot: Slot,
    mut stop: watch::Receiver<bool>,
) {
    // The receiver resolves when the connection and its session have both dropped the visit.
    let (in_use, mut unused) = mpsc::channel(1);
    let serve = async move {
        let Some(stream) = handshake(&shared, stream, address).await else {
            return count_refusal("handshake");
        };
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let caller = match certificate.map(|certificate| Subject::read(certificate)) {
            None => Caller::Anonymous,
            Some(subject) => {
                authenticate(&shared, subject, address).await.map_or_else(Caller::failed, Caller::Known)
            }
        };
        let visit = Arc::new(Visit { shared, caller, tunnel: Mutex::new(None), _in_use: in_use });
        let Caller::Known(peer) = &visit.caller else {
            let _ = timeout(IDLE_TIMEOUT, speak_http(stream, visit.clone())).await;
            return;
        };
        drop(slot);
        tokio::select! {
            biased;
            () = peer.cut.notified() => {}
            () = speak_http(stream, visit.clone()) => {}
        }
    };
    tokio::select! {
        () = serve => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
    unused.recv().await;
}

async fn handshake(shared: &Shared, stream: TcpStream, address: IpAddr) -> Option<TlsStream<TcpStream>> {
    connection::tune(&stream).ok()?;
    let acceptor = TlsAcceptor::from(shared.tls.lock().clone());
    let accepted = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.ok()?;
    accepted.inspect_err(|error| tracing::debug!(%error, %address, "a host's TLS handshake failed")).ok()
}

async fn authenticate(shared: &Shared, subject: Result<Subject>, address: IpAddr) -> Result<Arc<Peer>> {
    // Added before the query, so that either the query or the confirming sweep sees a removal.
    let peer = shared.peers.add(subject?, address).ok_or_else(|| {
        count_refusal("limit");
        Error::Unavailable("The gateway has too many connections. See compute.hosts.max_connections.".into())
    })?;
    let subject = &peer.subject;
    if subject.kind == Kind::Host {
        let identity = store::identity(&mut *shared.given.db.read().await?, &subject.name).await?;
        if !identity.is_some_and(|identity| identity.has_key(&subject.key_digest)) {
            count_refusal("revoked");
            return Err(routes::revoked(&subject.name));
        }
    }
    Ok(peer)
}

/// Serves the connection's requests, and then the tunnel that it has become.
async fn speak_http(stream: TlsStream<TcpStream>, visit: Arc<Visit>) {
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(tls::H2);
    let (io, for_requests) = (kodiak_tunnel::from_tls(stream.into()), visit.clone());
    let service = service_fn(move |request: http::Request<Incoming>| {
        let response = routes::respond(for_requests.clone(), request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let connection: BoxFuture<'static, hyper::Result<()>> = if is_http2 {
        Box::pin(http2_server().serve_connection(io, service))
    } else {
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(16 << 10);
        Box::pin(builder.serve_connection(io, service).with_upgrades())
    };
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a host's connection failed");
    }
    let Some(tunnel) = visit.tunnel.lock().take() else { return };
    if let Ok(upgraded) = tunnel.upgrade.await {
        splice(kodiak_tunnel::from_upgraded(upgraded), tunnel.far_end).await;
    }
}
