//! Ends the connections to the shared address before the node gives it up, because they cannot follow it.
//!
//! New connections are held off by dropping their SYN. The client sends it again after a second, to whichever node has
//! the address by then. Meanwhile the servers close their idle connections, and finish their requests.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Time for a client that has just connected to send its first request.
const HANDSHAKES: Duration = Duration::from_secs(1);
/// How long new connections wait for the requests in progress. Linux sends a SYN again after one and three seconds.
const SHORT_REQUESTS: Duration = Duration::from_millis(1300);
/// A stopping node has given the shared address up, so a transfer there would stall for the whole drain time.
const AFTER_STOP: Duration = Duration::from_secs(2);

/// A process has one shared address.
pub(super) static DRAIN: LazyLock<Drain> = LazyLock::new(Drain::default);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    /// No new connection is accepted.
    Filtering,
    /// The servers end their connections too.
    Closing,
}

/// Controls the servers of all ports of the shared address.
#[derive(Default)]
pub(super) struct Drain {
    stage: watch::Sender<Stage>,
    /// Each server that is ending its connections has a receiver.
    closing: watch::Sender<()>,
}

/// New connections are held off until this is dropped.
pub(super) struct Closed<'a>(&'a Drain);

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.stage.send_replace(Stage::Open);
    }
}

/// Makes a listening socket ignore every SYN, by demanding a TTL that ordinary clients do not send.
///
/// A socket filter would say that more directly, but some kernels refuse one on TCP without `CAP_NET_ADMIN`.
struct Filter<'a>(&'a TcpListener);

impl Filter<'_> {
    fn attach(socket: &TcpListener) -> Filter<'_> {
        set_min_ttl(socket, u8::MAX.into());
        Filter(socket)
    }
}

impl Drop for Filter<'_> {
    fn drop(&mut self) {
        set_min_ttl(self.0, 0);
    }
}

/// A connection whose handshake was in flight when the filter began has inherited it, and would never get its request.
pub(super) fn lift_filter(connection: &TcpStream) {
    set_min_ttl(connection, 0);
}

#[expect(unsafe_code, reason = "rustix has no IP_MINTTL")]
fn set_min_ttl(socket: &impl AsRawFd, ttl: libc::c_int) {
    let length = size_of_val(&ttl) as libc::socklen_t;
    // SAFETY: The call only reads `length` bytes of `ttl`, and the socket is open.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const ttl).cast(),
            length,
        )
    };
    if status != 0 {
        tracing::warn!(error = %io::Error::last_os_error(), ttl, "cannot set the shared address's minimum TTL");
    }
}

impl Drain {
    /// Returns once no connection is left, or after about `limit`. Clients are served again while a long request ends.
    pub async fn close(&self, limit: Duration) -> Closed<'_> {
        let deadline = Instant::now() + limit;
        loop {
            let closed = Closed(self);
            self.stage.send_replace(Stage::Filtering);
            sleep(HANDSHAKES).await;
            self.stage.send_replace(Stage::Closing);
            if timeout(SHORT_REQUESTS, self.closing.closed()).await.is_ok() {
                return closed;
            }
            if Instant::now() >= deadline {
                tracing::warn!("giving the shared address up with requests still in progress");
                return closed;
            }

            drop(closed);
            // The clients that were held off must get through before the next attempt.
            let _ = tokio::join!(
                tokio::time::timeout_at(deadline, self.closing.closed()),
                sleep(3 * SHORT_REQUESTS)
            );
        }
    }

    /// Runs a server on `socket` until `stop` changes, and a new one after each drain. `start` gets the server's own stop.
    pub async fn serve(
        &self,
        socket: &TcpListener,
        mut stop: watch::Receiver<bool>,
        start: impl Fn(watch::Receiver<bool>) -> io::Result<BoxFuture<'static, ()>>,
    ) {
        let mut servers = JoinSet::new();
        let mut stage = self.stage.subscribe();
        let serve = async {
            loop {
                while servers.try_join_next().is_some() {}
                let (end, ended) = watch::channel(false);
                // The server holds the drain up for as long as this channel keeps its message.
                let (hold_up, held_up) = oneshot::channel();
                let server = start(ended);
                servers.spawn(async move {
                    let _held_up = held_up;
                    match server {
                        Ok(server) => server.await,
                        Err(error) => tracing::error!(%error, "cannot serve the shared address"),
                    }
                });

                // The sender is in `self`, so the channel cannot close.
                let _ = stage.wait_for(|stage| *stage != Stage::Open).await;
                let _filter = Filter::attach(socket);
                let _ = hold_up.send(self.closing.subscribe());
                let _ = stage.wait_for(|stage| *stage != Stage::Filtering).await;
                end.send_replace(true);
                let _ = stage.wait_for(|stage| *stage == Stage::Open).await;
            }
        };
        // A server takes the end of its sender for a stop too.
        tokio::select! {
            _ = stop.changed() => {}
            () = serve => {}
        }
        let _ = timeout(AFTER_STOP, servers.join_all()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use axum::Router;
    use axum::routing::get;
    use futures_util::FutureExt;
    use kodiak_service::serve::{ServerSettings, run_on};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Semaphore;

    use super::*;

    async fn send(address: std::net::SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await.unwrap();
        stream
    }

    async fn is_ok(stream: &mut TcpStream) -> bool {
        let mut response = [0; 512];
        let length = stream.read(&mut response).await.unwrap();
        response[..length].starts_with(b"HTTP/1.1 200")
    }

    #[tokio::test]
    async fn a_connection_that_has_inherited_the_filter_is_served() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let _filter = Filter::attach(&socket);
        let listener = tokio::net::TcpListener::from_std(socket.try_clone().unwrap()).unwrap();
        let listener = kodiak_listener::Listener::from(listener).with_accept_hook(lift_filter);
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(run_on(
            listener,
            Router::new().route("/", get(async || ())),
            &ServerSettings::default(),
            stopped,
        ));

        // Only the handshake passes the filter.
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        rustix::net::sockopt::set_ip_ttl(&client, 255).unwrap();
        let mut stream = client.connect(socket.local_addr().unwrap()).await.unwrap();
        stream.set_ttl(64).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();

        assert!(timeout(Duration::from_secs(30), is_ok(&mut stream)).await.unwrap());
    }

    #[tokio::test]
    async fn a_drain_finishes_requests_closes_idle_connections_and_holds_new_ones_off() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let address = socket.local_addr().unwrap();
        let release = Arc::new(Semaphore::new(0));
        let held = release.clone();
        let router = Router::new()
            .route("/", get(async || ()))
            .route("/slow", get(async move || drop(held.acquire().await)));
        let drain = Drain::default();
        let (_stop, stopped) = watch::channel(false);
        let start = |stop| {
            let listener = tokio::net::TcpListener::from_std(socket.try_clone()?)?;
            Ok(run_on(listener.into(), router.clone(), &ServerSettings::default(), stop))
        };

        let clients = async {
            let (mut idle, mut slow) = (send(address, "/").await, send(address, "/slow").await);
            assert!(is_ok(&mut idle).await);
            let mut closing = pin!(drain.close(Duration::from_secs(600)));
            tokio::select! {
                _ = &mut closing => panic!("a request is in progress"),
                length = idle.read_u8() => assert!(length.is_err()),
            }
            release.add_permits(1);
            let (closed, has_finished) = tokio::join!(closing, is_ok(&mut slow));
            assert!(has_finished);

            let mut waiting = pin!(send(address, "/"));
            assert!(waiting.as_mut().now_or_never().is_none());
            assert!(timeout(Duration::from_millis(100), &mut waiting).await.is_err());
            drop(closed);
            assert!(is_ok(&mut waiting.await).await);
        };
        tokio::select! {
            () = drain.serve(&socket, stopped, start) => unreachable!(),
            () = clients => {}
        }
    }
}
