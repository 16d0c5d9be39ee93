//! Unix sockets on a host whose connections become tunnels.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kodiak_host::Host;
use kodiak_service::{Error, Result};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{ByteStream, Dial, Tunnel, splice};

/// Connections of one socket. QEMU opens a few for a migration.
const MAX_CONNECTIONS: usize = 64;
/// How long a connection waits for a gateway or an export that is restarting.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(super) fn file_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let what = format!("cannot {verb} {}", path.display());
    move |error| Error::internal(format!("{what}: {error}"))
}

pub(super) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}

pub(super) fn bind(path: &Path) -> Result<UnixListener> {
    remove(path)?;
    let listener = UnixListener::bind(path).map_err(file_error("listen on", path))?;
    // The system's QEMU is another user. The folder decides who can connect.
    fs::set_permissions(path, Permissions::from_mode(0o666)).map_err(file_error("share", path))?;
    Ok(listener)
}

/// Binds `path`, replacing an old socket. The future tunnels each connection, and closes them all when it is dropped.
pub fn serve_socket(
    path: &Path,
    dial: Arc<dyn Dial>,
    tunnel: Tunnel,
) -> Result<impl Future<Output = Infallible> + Send + use<>> {
    Ok(accept(bind(path)?, dial, tunnel))
}

async fn accept(listener: UnixListener, dial: Arc<dyn Dial>, tunnel: Tunnel) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(relay(stream, dial.clone(), tunnel.clone()));
            }
            Ok(_) => tracing::warn!(?tunnel, "refused a connection: the socket has too many"),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection for a tunnel");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn relay(local: UnixStream, dial: Arc<dyn Dial>, tunnel: Tunnel) {
    if let Some(remote) = open_tunnel(&*dial, &tunnel).await {
        splice(local, remote).await;
    }
}

/// Dials for a local client, whose connection the caller closes after a failure.
pub(super) async fn open_tunnel(dial: &dyn Dial, tunnel: &Tunnel) -> Option<ByteStream> {
    let (deadline, mut pause) = (Instant::now() + DIAL_TIMEOUT, FIRST_PAUSE);
    loop {
        match dial.dial(tunnel.clone()).await {
            Ok(remote) => return Some(remote),
            Err(Error::Unavailable(_)) if Instant::now() < deadline => {}
            Err(error) => {
                tracing::warn!(?tunnel, %error, "failed to open a tunnel");
                // The client reconnects as soon as this closes.
                sleep(RETRY_PAUSE).await;
                return None;
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE);
    }
}

/// Connects the host's switch to the control plane, until the future is dropped: OVN's southbound database, or the
/// linuxbridge feed. It does nothing for a back end that needs neither.
pub async fn serve_network(host: &Host, dial: Arc<dyn Dial>) -> Infallible {
    let feed = host.follow_network(|| dial.dial(Tunnel::Network));
    tokio::join!(feed, serve_southbound(host, dial.clone())).1
}

async fn serve_southbound(host: &Host, dial: Arc<dyn Dial>) -> Infallible {
    loop {
        let bound = match host.southbound_socket() {
            Ok(None) => std::future::pending::<!>().await,
            Ok(Some(path)) => serve_socket(&path, dial.clone(), Tunnel::Southbound),
            Err(error) => Err(Error::internal(error)),
        };
        match bound {
            Ok(serving) => serving.await,
            Err(error) => tracing::error!(?error, "failed to serve the southbound socket"),
        }
        sleep(RETRY_PAUSE).await;
    }
}
