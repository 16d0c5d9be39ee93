//! Accepts connections, bounds their number and drains them at shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use socket2::SockRef;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use crate::pinned::{self, PinnedTls};
use crate::stream::Kind;
use crate::{Peer, Stream, Tls, TrustedProxies};

/// The pause after a failed accept, which usually means that no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Excess connections that get a 503 at the same time. Further ones are closed without a response.
const MAX_REFUSALS: usize = 64;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
const HTTPS_REQUIRED: &str = "This port requires HTTPS. Use https:// in the URL.\n";
/// The first byte of a TLS handshake record.
pub(crate) const TLS_HANDSHAKE: u8 = 0x16;
/// Without this buffer, rustls makes one system call for every 4 KiB of an upload.
const TLS_READ_BUFFER: usize = 32 << 10;

/// How clients reach the listeners of a process. The default is plain HTTP without trusted proxies.
#[derive(Clone, Default)]
pub struct Transport {
    /// If set, the listeners accept only TLS.
    pub tls: Option<Arc<Tls>>,
    /// The peers whose forwarding headers are used.
    pub proxies: TrustedProxies,
}

/// What happens to a connection beyond [`Limits::max_connections`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits in the kernel's backlog.
    Wait,
    /// It gets a 503 response.
    Refuse,
}

/// The limits of one listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Open connections, including those that are still in the TLS handshake.
    pub max_connections: usize,
    /// How to treat further connections.
    pub when_full: WhenFull,
    /// Closes a connection whose client accepts no data for this long.
    pub send_timeout: Option<Duration>,
    /// How long to wait for open connections at shutdown.
    pub drain: Duration,
}

/// An accepted connection whose TLS handshake, if any, is complete.
pub struct Connection {
    /// The plaintext.
    pub stream: Stream,
    /// The other end.
    pub peer: Peer,
    /// Announces the shutdown, which waits until this is dropped.
    pub shutdown: Watcher,
}

/// A bound socket and its transport.
pub struct Listener {
    socket: TcpListener,
    transport: Transport,
    pinned: Option<PinnedTls>,
    on_accept: fn(&TcpStream),
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Listener {
        Listener::new(socket, Transport::default())
    }
}

impl Listener {
    /// Wraps a bound socket. Nothing is accepted before [`Listener::run`].
    pub fn new(socket: TcpListener, transport: Transport) -> Listener {
        Listener { socket, transport, pinned: None, on_accept: |_| () }
    }

    /// Also serves the clients that ask for the pinned certificate.
    #[must_use]
    pub fn with_pinned(self, pinned: PinnedTls) -> Listener {
        Listener { pinned: Some(pinned), ..self }
    }

    /// Calls `on_accept` before a connection is read, for example to reset an inherited socket option. It must not block.
    #[must_use]
    pub fn with_accept_hook(self, on_accept: fn(&TcpStream)) -> Listener {
        Listener { on_accept, ..self }
    }

    /// The bound address, with the real port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// The bound address as an `http` or `https` URL without a path.
    pub fn url(&self) -> io::Result<String> {
        let scheme = if self.transport.tls.is_some() { "https" } else { "http" };
        Ok(format!("{scheme}://{}", self.local_addr()?))
    }

    /// Runs `handler` in a new task for each connection until `stop` changes, then drains the connections.
    pub async fn run<H, F>(self, limits: Limits, mut stop: watch::Receiver<bool>, handler: H)
    where
        H: Fn(Connection) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let slots = Arc::new(Semaphore::new(limits.max_connections.min(Semaphore::MAX_PERMITS)));
        let refusals = Arc::new(Semaphore::new(MAX_REFUSALS));
        let (handler, graceful) = (Arc::new(handler), GracefulShutdown::new());
        loop {
            let accepted = tokio::select! {
                _ = stop.changed() => break,
                accepted = self.accept(&slots, limits.when_full) => accepted,
            };
            let (socket, address, slot) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept connections");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let tls = self.transport.tls.clone();
            let pinned = self.pinned.clone();
            let Some(slot) = slot else {
                refuse(socket, tls, pinned, &refusals);
                continue;
            };
            let proxies = self.transport.proxies.clone();
            let (handler, shutdown, mut stop) = (handler.clone(), graceful.watcher(), stop.clone());
            tokio::spawn(async move {
                let _slot = slot;
                let established = tokio::select! {
                    biased;
                    established = establish(socket, tls, pinned, limits.send_timeout) => established,
                    _ = stop.changed() => return,
                };
                match established {
                    Ok(stream) => {
                        let peer = Peer::new(address, matches!(stream.0, Kind::Tls(_)), &proxies);
                        handler(Connection { stream, peer, shutdown }).await;
                    }
                    Err(error) => tracing::debug!(peer = %address, %error, "failed to set up a connection"),
                }
            });
        }
        drop(self);
        if timeout(limits.drain, graceful.shutdown()).await.is_err() {
            tracing::warn!("shutdown timed out with requests still in progress");
        }
    }

    async fn accept(
        &self,
        slots: &Arc<Semaphore>,
        when_full: WhenFull,
    ) -> io::Result<(TcpStream, SocketAddr, Option<OwnedSemaphorePermit>)> {
        let reserved = match when_full {
            WhenFull::Wait => slots.clone().acquire_owned().await.ok(),
            WhenFull::Refuse => None,
        };
        let (socket, address) = self.socket.accept().await?;
        (self.on_accept)(&socket);
        Ok((socket, address, reserved.or_else(|| slots.clone().try_acquire_owned().ok())))
    }
}

async fn establish(
    socket: TcpStream,
    tls: Option<Arc<Tls>>,
    pinned: Option<PinnedTls>,
    send_timeout: Option<Duration>,
) -> io::Result<Stream> {
    socket.set_nodelay(true)?;
    if send_timeout.is_some() {
        SockRef::from(&socket).set_tcp_user_timeout(send_timeout)?;
    }
    if tls.is_none() && (pinned.is_none() || !pinned::starts_with_pinned_hello(&socket).await) {
        return Ok(Stream(Kind::Plain(socket)));
    }
    let limit = tls.as_ref().map_or(pinned::HANDSHAKE_TIMEOUT, |tls| tls.handshake_timeout);
    // Boxed, so that the tasks of plain connections do not reserve space for a handshake.
    let established = Box::pin(timeout(limit, handshake(socket, tls, pinned))).await;
    let established = established.unwrap_or_else(|elapsed| Err(elapsed.into()));
    established.inspect_err(|error| {
        // A load balancer's TCP health check connects and closes without sending anything.
        if error.kind() != io::ErrorKind::UnexpectedEof {
            metrics::counter!("kodiak_tls_handshakes_failed_total").increment(1);
        }
    })
}

async fn handshake(
    socket: TcpStream,
    tls: Option<Arc<Tls>>,
    pinned: Option<PinnedTls>,
) -> io::Result<Stream> {
    let mut socket = BufReader::with_capacity(TLS_READ_BUFFER, socket);
    if socket.fill_buf().await?.first().is_some_and(|byte| *byte != TLS_HANDSHAKE) {
        let response = format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\
             connection: close\r\n\r\n{HTTPS_REQUIRED}",
            HTTPS_REQUIRED.len()
        );
        respond_and_close(socket, response.as_bytes()).await?;
        return Err(io::Error::other("the client sent plain HTTP to an HTTPS port"));
    }
    let acceptor = match pinned.filter(|_| pinned::is_pinned_hello(socket.buffer())) {
        Some(pinned) => pinned.acceptor,
        None => tls.ok_or(io::ErrorKind::InvalidData)?.acceptor.clone(),
    };
    Ok(Stream(Kind::Tls(Box::new(acceptor.accept(socket).await?))))
}

fn refuse(socket: TcpStream, tls: Option<Arc<Tls>>, pinned: Option<PinnedTls>, refusals: &Arc<Semaphore>) {
    metrics::counter!("kodiak_connections_refused_total").increment(1);
    let Ok(permit) = refusals.clone().try_acquire_owned() else { return };
    tokio::spawn(timeout(REFUSAL_TIMEOUT, async move {
        let _permit = permit;
        respond_and_close(establish(socket, tls, pinned, None).await?, BUSY).await
    }));
}

async fn respond_and_close(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    response: &[u8],
) -> io::Result<()> {
    stream.write_all(response).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data resets the connection, and the client would lose the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
