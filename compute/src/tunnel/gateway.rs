//! The gateway's side of every tunnel: authorizes it, connects its far end, and closes it when the permission ends.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, select};
use kodiak_host::Host;
use kodiak_service::{Error, Result};
use kodiak_tunnel::read_only::{self, ReadOnlyExport};
use kodiak_tunnel::writers::{Writer, Writers};
use kodiak_tunnel::{relay_until, served_by};
use tokio::net::UnixStream;

use super::access::Access;
use super::callback::Callbacks;
use super::{ByteStream, Endpoint, Tunnel, images, metadata, snapshots};
use crate::Compute;
use crate::metadata::Lookup;
use crate::model::devices::VolumeConnection;
use crate::model::guest::{ServerId, VolumeId};
use crate::remote::Tunnels;

/// How often an open volume or relay tunnel is authorized again. Each check reads one row.
const RECHECK: Duration = if cfg!(test) { Duration::from_millis(200) } else { Duration::from_secs(10) };

/// Serves a linuxbridge host, given by its authenticated name, until the stream ends.
pub type NetworkFeed = Arc<dyn Fn(String, ByteStream) -> BoxFuture<'static, Result<()>> + Send + Sync>;

type FindExport = Box<dyn Fn(String) -> BoxFuture<'static, Result<Option<PathBuf>>> + Send + Sync>;
type Isolation = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// What a process needs, beside the database, to serve tunnels.
pub struct GatewayState {
    host: Host,
    network: Option<NetworkFeed>,
    /// The advertised address of this process's gateway, if it has one.
    pub(super) address: OnceLock<String>,
    pub(super) callbacks: Callbacks,
    writers: Writers,
    find_export: OnceLock<(FindExport, Isolation)>,
}

impl GatewayState {
    pub fn new(host: Host, network: Option<NetworkFeed>) -> GatewayState {
        GatewayState {
            host,
            network,
            address: OnceLock::new(),
            callbacks: Callbacks::default(),
            writers: Writers::default(),
            find_export: OnceLock::new(),
        }
    }

    /// Sets the address to which hosts dial back. Only the first call counts.
    pub fn set_address(&self, address: String) {
        self.address.get_or_init(|| address);
    }

    async fn southbound(&self, host: &str) -> Result<ByteStream> {
        if !self.host.serves_southbound() {
            return Err(Error::Unavailable(
                "This node does not serve OVN's southbound database. Set host.tunnel_address on the control node that \
                 runs the built-in OVN."
                    .into(),
            ));
        }
        if !self.host.holds_ovn_lease() {
            return Err(Error::Unavailable("This node is a standby for the built-in OVN.".into()));
        }
        let own = self.host.clone();
        let lease_ends = async move {
            while own.holds_ovn_lease() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        match self.host.connect_southbound(host).await {
            Ok(stream) if self.host.has_ovn_failover() => {
                Ok(relay_until(Box::new(stream), Box::pin(lease_ends)))
            }
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(Error::Unavailable(format!("Cannot reach OVN's southbound database: {error}"))),
        }
    }

    fn network(&self, host: &str) -> Result<ByteStream> {
        let feed = self.network.as_ref().ok_or_else(|| lacks("network"))?;
        Ok(served_by(|stream| {
            let (served, host) = (feed(host.to_owned(), Box::new(stream)), host.to_owned());
            async move {
                if let Err(error) = served.await {
                    tracing::warn!(host, ?error, "a host's network feed ended");
                }
            }
        }))
    }
}

/// Makes the host try the next gateway.
fn lacks(service: &str) -> Error {
    Error::Unavailable(format!("This node does not run the {service} service."))
}

#[async_trait]
impl Tunnels for Compute {
    async fn open(&self, host: &str, tunnel: Tunnel) -> Result<ByteStream> {
        self.open_tunnel(host, tunnel).await
    }
}

impl Compute {
    /// Lets guests follow a volume that moves to this node. `find` returns an attachment's socket, if this node serves it.
    /// Tunnels to such sockets close when `isolation` returns. Only the first call counts.
    pub fn find_exports_with(
        &self,
        find: impl Fn(String) -> BoxFuture<'static, Result<Option<PathBuf>>> + Send + Sync + 'static,
        isolation: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.tunnels.find_export.get_or_init(|| (Box::new(find), Box::new(isolation)));
    }

    /// Opens a tunnel for an authenticated host.
    pub(super) async fn open_tunnel(&self, host: &str, tunnel: Tunnel) -> Result<ByteStream> {
        let access = Access { db: self.db.clone(), host: host.to_owned() };
        match tunnel {
            Tunnel::Images => Ok(images::serve(access, Arc::new(self.base_images.clone()))),
            Tunnel::Volume { server, volume, epoch, protects_writes } => {
                self.open_volume(access, (server, volume), epoch, protects_writes).await
            }
            Tunnel::Metadata { network, address } => {
                self.clients.networks().map_err(|_| lacks("network"))?;
                let lookup = Lookup { db: self.db.clone(), clients: self.clients.clone() };
                let sender = lookup.sender(&network, address).await?;
                access.metadata(&sender.0)?;
                Ok(metadata::serve(crate::metadata::router(lookup, network), sender))
            }
            Tunnel::Snapshot { .. } if self.settings.roles.is_empty() => Err(lacks("image")),
            Tunnel::Snapshot { image } => {
                let limit = access.snapshot(&image).await?;
                Ok(snapshots::serve(Arc::new(self.clients.images.clone()), image, limit))
            }
            Tunnel::Southbound => self.tunnels.southbound(host).await,
            Tunnel::Network => self.tunnels.network(host),
            Tunnel::Host { host: other, endpoint } => self.relay(access, other, endpoint).await,
            Tunnel::Callback { ticket, .. } => self.tunnels.callbacks.redeem(host, &ticket),
        }
    }

    async fn relay(&self, access: Access, other: String, endpoint: Endpoint) -> Result<ByteStream> {
        access.relay(&other, &endpoint).await?;
        let stream = self.connect_to_host(&other, endpoint.clone()).await?;
        let refused = until_refused(move || {
            let (access, other, endpoint) = (access.clone(), other.clone(), endpoint.clone());
            async move { access.relay(&other, &endpoint).await }
        });
        Ok(relay_until(stream, Box::pin(refused)))
    }

    async fn open_volume(
        &self,
        access: Access,
        (server, volume): (ServerId, VolumeId),
        epoch: i64,
        host_protects_writes: bool,
    ) -> Result<ByteStream> {
        let writer =
            Writer { host: access.host.clone(), server: server.to_string(), volume: volume.to_string() };
        let (mut connection, attachment) = access.volume(&server, &volume, epoch).await?;
        let mut isolated: BoxFuture<'static, ()> = Box::pin(std::future::pending());
        if let Some(((find, isolation), attachment)) = self.tunnels.find_export.get().zip(attachment) {
            // Whatever has failed here, the host must go on to the other gateways.
            let failed =
                |error| Error::Unavailable(format!("Cannot export volume {}: {error}", writer.volume));
            if let Some(socket) = find(attachment).await.map_err(failed)? {
                (connection.socket, isolated) = (socket, isolation());
            }
        }
        let refused = until_refused(move || {
            let (access, server, volume) = (access.clone(), server.clone(), volume.clone());
            async move { access.volume(&server, &volume, epoch).await.map(drop) }
        });
        let refused = Box::pin(async { drop(select(Box::pin(refused), isolated).await) });
        if connection.read_only {
            // The export itself accepts writes from every client.
            let name = connection.export.clone();
            let export = ReadOnlyExport::open(name, move || connect(connection.clone())).await?;
            return Ok(relay_until(read_only::serve(export), refused));
        }
        let turn = self.tunnels.writers.take_turn(&writer).await?;
        Ok(turn.relay(connect(connection).await?, host_protects_writes, refused))
    }
}

/// The socket's name is unique, so it exists only on the node that exports the volume.
async fn connect(connection: VolumeConnection) -> Result<ByteStream> {
    let volume = &connection.export;
    match UnixStream::connect(&connection.socket).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::Unavailable(format!(
            "Volume {volume} is not exported on this node. Its node must be up and have compute.hosts.listen set."
        ))),
        Err(error) => {
            Err(Error::Unavailable(format!("Cannot connect to the export of volume {volume}: {error}")))
        }
    }
}

/// Returns once `check` refuses. It outlasts other errors, so guests continue while the database is down.
async fn until_refused<F: Future<Output = Result<()>>>(check: impl Fn() -> F) {
    loop {
        tokio::time::sleep(RECHECK).await;
        let checked = check();
        if let Err(Error::Refused(reason)) = checked.await {
            return tracing::info!(reason, "closed a tunnel");
        }
    }
}
