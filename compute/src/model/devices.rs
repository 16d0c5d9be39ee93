//! A server's volumes and NICs, from the request until they are released.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::guest::{ImageId, NetworkId, Nic, PortId, VolumeDisk, VolumeId};
use super::hardware::Disc;
use super::{AttachmentId, DeviceId, Metadata};

/// The device that the guest boots from.
pub const ROOT_DEVICE: &str = "vda";
/// The most NICs of one server. With 26 disks, they would exceed a PCI bus.
pub const MAX_NICS: usize = 8;

/// A volume that compute creates for a server.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewVolume {
    pub size: i64,
    #[serde(rename = "imageRef")]
    pub image: Option<ImageId>,
    pub snapshot_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_id: Option<String>,
    pub volume_type: Option<String>,
}

/// How the host reaches a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeConnection {
    pub socket: PathBuf,
    pub export: String,
    pub read_only: bool,
    pub shareable: bool,
    pub limits: Metadata,
}

/// A volume of a server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeMapping {
    pub id: DeviceId,
    pub device: String,
    /// Set if compute creates the volume.
    pub new: Option<NewVolume>,
    pub volume: Option<VolumeId>,
    pub attachment: Option<AttachmentId>,
    pub connection: Option<VolumeConnection>,
    /// Set from the start of a detach, so that the guest's configuration omits the disk.
    pub unplugged: bool,
    /// The volume has grown. Its export may still have the old size, so it is connected again at the next start.
    /// It is also set while a rollback or a move into the store has not connected the volume yet.
    pub extended: bool,
    pub delete_on_termination: bool,
    /// A root volume from a snapshot. The image properties of a snapshot are known only once a volume is created of it.
    #[serde(default)]
    pub has_snapshot_properties: bool,
    /// Set if the guest sees it as a CD.
    #[serde(default)]
    pub disc: Option<Disc>,
    pub tag: Option<String>,
}

impl VolumeMapping {
    /// A mapping that has neither a device name nor a volume yet.
    pub fn empty() -> VolumeMapping {
        VolumeMapping {
            id: DeviceId::random(),
            device: String::new(),
            new: None,
            volume: None,
            attachment: None,
            connection: None,
            unplugged: false,
            extended: false,
            delete_on_termination: false,
            has_snapshot_properties: false,
            disc: None,
            tag: None,
        }
    }

    /// A root disk that compute creates, and deletes with the server.
    pub fn new_root(new: NewVolume) -> VolumeMapping {
        VolumeMapping {
            device: ROOT_DEVICE.into(),
            new: Some(new),
            delete_on_termination: true,
            ..VolumeMapping::empty()
        }
    }

    /// Whether an unfinished rollback or move has left it reserved, but not connected.
    pub fn is_held(&self) -> bool {
        self.extended && self.attachment.is_some() && self.connection.is_none()
    }

    /// Whether it is connected to the volume's own socket, which outlives the attachment. A private socket is named
    /// after its attachment.
    pub fn has_shared_socket(&self) -> bool {
        let Some(connection) = &self.connection else { return false };
        connection.socket.file_stem().and_then(|stem| stem.to_str()) != self.attachment.as_deref()
    }

    /// The disk that the guest should have now.
    pub fn disk(&self) -> Option<VolumeDisk> {
        let VolumeConnection { socket, export, read_only, shareable, limits } =
            self.connection.clone().filter(|_| !self.unplugged)?;
        let (id, device) = (self.volume.clone()?, self.device.clone());
        Some(VolumeDisk { id, device, socket, export, read_only, shareable, limits })
    }
}

/// Where a NIC's port comes from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortSource {
    /// The user's port, which outlives the NIC.
    Existing(PortId),
    /// A port that compute creates and deletes.
    New(NewPort),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewPort {
    pub network: NetworkId,
    pub address: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Ids. Empty means the project's default group.
    pub security_groups: Vec<String>,
    /// An administrator asked for it, so the project need not have access to the network.
    pub privileged: bool,
}

/// A port as it was when the guest last started, or when it was attached.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BoundPort {
    pub nic: Nic,
    pub network_name: String,
    pub addresses: Vec<Address>,
}

/// A fixed address with the settings of its subnet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Address {
    pub ip: IpAddr,
    pub prefix_length: u8,
    pub gateway: Option<IpAddr>,
    pub dns: Vec<String>,
    #[serde(default)]
    pub routes: Vec<HostRoute>,
    /// How the guest gets it, in the terms of `network_data.json`: `ipv4_dhcp`, `ipv6_slaac`, or `ipv4` for a static one.
    pub method: String,
}

/// A host route of a subnet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostRoute {
    pub destination: String,
    pub nexthop: IpAddr,
}

/// The address and the length of a prefix in CIDR notation.
pub fn parse_prefix(cidr: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = cidr.split_once('/')?;
    Some((address.parse().ok()?, length.parse().ok()?))
}

/// A NIC of a server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NicMapping {
    pub id: DeviceId,
    pub source: PortSource,
    pub port: Option<BoundPort>,
    /// Set from the start of a detach, so that the guest's configuration omits the NIC.
    pub unplugged: bool,
    pub tag: Option<String>,
    /// Only a host that is attached to the LAN can bind its port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_lan: bool,
}

impl NicMapping {
    pub fn new(source: PortSource, tag: Option<String>) -> NicMapping {
        NicMapping { id: DeviceId::random(), source, port: None, unplugged: false, tag, is_on_lan: false }
    }

    /// The port, if the guest should have it now.
    pub fn plugged(&self) -> Option<&BoundPort> {
        self.port.as_ref().filter(|_| !self.unplugged)
    }

    pub fn port_id(&self) -> Option<&PortId> {
        match (&self.port, &self.source) {
            (Some(port), _) => Some(&port.nic.port),
            (None, PortSource::Existing(id)) => Some(id),
            (None, PortSource::New(_)) => None,
        }
    }
}
