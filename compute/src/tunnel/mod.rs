//! Tunnels: the byte streams between a hypervisor host and the control plane. See `docs/design/hosts.md`.
//!
//! A host asks a gateway for a [`Tunnel`]. The gateway authorizes it against the database (`access`) and connects the far
//! end (`gateway`). Hosts accept no connections: to reach an [`Endpoint`], the control plane sends a [`Request`] that makes
//! the host dial back (`callback`).

mod access;
mod callback;
mod frames;
mod gateway;
mod images;
mod local;
mod metadata;
mod requests;
mod snapshots;
mod sockets;
mod usage;
mod volume_relay;
mod volume_sockets;

use std::net::IpAddr;

use async_trait::async_trait;
use kodiak_service::Result;
use serde::{Deserialize, Serialize};

use crate::model::guest::{ImageId, NetworkId, ServerId, VolumeId};
use crate::remote::Route;

pub use gateway::{GatewayState, NetworkFeed};
pub use images::RemoteImages;
#[cfg(test)]
#[cfg(feature = "libvirt")]
pub use kodiak_tunnel::read_only::open_client;
pub use kodiak_tunnel::{ByteStream, Duplex, splice};
pub use local::LocalDial;
pub use metadata::metadata_router;
pub use requests::{HostDiagnostics, Request, Response, respond};
pub use snapshots::RemoteSnapshots;
pub use sockets::{serve_network, serve_socket};
pub use usage::{HostUsage, RecentUsage};
pub use volume_sockets::VolumeSockets;

/// What a host asks a gateway for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tunnel {
    /// NBD, read-only. The export names are those of the base images of the host's servers.
    Images,
    /// NBD, to a volume that is attached to a server. `epoch` is the guest's placement epoch.
    Volume {
        server: ServerId,
        volume: VolumeId,
        epoch: i64,
        /// Whether the host keeps acknowledged writes from being lost. If not, the gateway makes each write durable.
        #[serde(default)]
        protects_writes: bool,
    },
    /// One request to the metadata service, from the guest with this fixed address.
    Metadata { network: NetworkId, address: IpAddr },
    /// The data of a snapshot that the host has been ordered to take.
    Snapshot { image: ImageId },
    /// OVSDB, to the southbound database of the built-in OVN.
    Southbound,
    /// The state of a linuxbridge host. The network service defines the protocol.
    Network,
    /// An endpoint of the other host of a migration.
    Host { host: String, endpoint: Endpoint },
    /// The connection that a [`Request::DialBack`] asked for.
    Callback { gateway: String, ticket: String },
}

impl Tunnel {
    /// The gateways to try. One that lacks the volume or the southbound database passes the host on to the next.
    pub fn route(&self) -> Route<'_> {
        match self {
            Tunnel::Callback { gateway, .. } => Route::Gateway(gateway),
            _ => Route::Any,
        }
    }
}

/// What a host serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Endpoint {
    /// The guest's VNC server. Only the console proxy can reach it.
    Console(ServerId),
    /// The source's local disks in a cold migration. In a live one, the target's end of the hosts' own messages.
    Disks(ServerId),
    /// libvirtd, on the target of a live migration.
    Libvirt(ServerId),
    /// QEMU's incoming memory, on the target of a live migration.
    MigrationMemory(ServerId),
    /// QEMU's incoming disks, on the target of a live migration.
    MigrationDisks(ServerId),
}

impl Endpoint {
    pub fn server(&self) -> &ServerId {
        match self {
            Endpoint::Console(id)
            | Endpoint::Disks(id)
            | Endpoint::Libvirt(id)
            | Endpoint::MigrationMemory(id)
            | Endpoint::MigrationDisks(id) => id,
        }
    }
}

/// Opens tunnels on behalf of one host.
#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Fails with `Error::Unavailable` if a retry can help, and with status 403 if the host may not have the tunnel.
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream>;
}
