//! Serves images to QEMU over NBD. Only Kodiak and QEMU reach the socket, and a QEMU's sandbox names its images.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_host::Host;
use kodiak_service::nbd::{self, Device, Exports};
use kodiak_service::{Error, Result};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::error::{from_host, from_io, remove};

pub const SOCKET: &str = "images.sock";
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The images that are lines of `label`.
struct Listed {
    images: Arc<dyn Exports>,
    label: String,
}

#[async_trait]
impl Exports for Listed {
    async fn open(&self, name: &str) -> Result<Arc<dyn Device>> {
        if !self.label.lines().any(|line| line == name) {
            return Err(Error::not_found("image", name));
        }
        self.images.open(name).await
    }
}

/// Serves until the future is dropped, which also closes the connections.
pub async fn serve(host: &Host, images: &Arc<dyn Exports>) -> Infallible {
    let listener = loop {
        match bind(host) {
            Ok(listener) => break listener,
            Err(error) => tracing::error!(%error, "failed to serve images to guests"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    let mut sessions = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while sessions.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                let peer = stream.peer_cred().map(|peer| peer.pid().unwrap_or_default());
                let images = match peer.and_then(|pid| host.sandbox_label(pid)) {
                    Ok(None) => images.clone(),
                    Ok(Some(label)) => Arc::new(Listed { images: images.clone(), label }),
                    Err(error) => {
                        tracing::warn!(%error, "refused an image connection from an unknown process");
                        continue;
                    }
                };
                sessions.spawn(async move {
                    if let Err(error) = nbd::serve(stream.into_split(), &*images).await {
                        tracing::debug!(%error, "a guest's image connection ended");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a guest's image connection");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

fn bind(host: &Host) -> Result<UnixListener> {
    let path = host.shared_socket(SOCKET).map_err(from_host)?.outside;
    remove(&path)?;
    let listener = UnixListener::bind(&path).map_err(from_io("listen on", &path))?;
    // The system's QEMU is another user. The folder decides who connects.
    fs::set_permissions(&path, Permissions::from_mode(0o666)).map_err(from_io("share", &path))?;
    Ok(listener)
}
