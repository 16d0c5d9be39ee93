//! What the compute role is told about a guest, and what it reports. These types travel in jobs and contain no token.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kodiak_service::{Result, ids, words};
use serde::{Deserialize, Serialize};

use super::hardware::{Disc, Features};

ids! {
    /// Identifies a server. It is also the UUID of its libvirt domain.
    pub struct ServerId;
    /// Identifies an image of the image service.
    pub struct ImageId;
    /// Identifies a volume of the volume service.
    pub struct VolumeId;
    /// Identifies a port of the network service. It is also the name of its OVN logical port.
    pub struct PortId;
    /// Identifies a network of the network service.
    pub struct NetworkId;
}

/// The desired configuration of a guest. Every command carries all of it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Guest {
    pub id: ServerId,
    /// The placement epoch. A host refuses a command with a lower one than it has seen for this server.
    #[serde(default)]
    pub epoch: i64,
    /// The user's name for the server: arbitrary text.
    pub name: String,
    pub vcpus: u32,
    pub memory_mib: u64,
    /// `vda` as an overlay on an image. Without it, a volume is the root disk.
    pub root: Option<RootDisk>,
    pub blank_disks: Vec<BlankDisk>,
    pub volumes: Vec<VolumeDisk>,
    /// In the order in which the guest should number them.
    pub nics: Vec<Nic>,
    /// The files of the config drive: path to Base64 content. Sent only with commands that can start the guest.
    pub config_drive: Option<BTreeMap<String, String>>,
    /// The image properties and extra specs that select hardware.
    pub hardware: BTreeMap<String, String>,
    #[serde(default)]
    pub hardware_version: u32,
    /// The volumes that are CDs.
    #[serde(default)]
    pub discs: BTreeMap<VolumeId, Disc>,
    /// Boot from this image instead, with the root disk as the next disk.
    pub rescue: Option<BaseImage>,
}

impl Guest {
    /// A guest without a configuration, which is enough for `Destroy`.
    pub fn bare(id: ServerId, epoch: i64) -> Guest {
        Guest {
            id,
            epoch,
            name: String::new(),
            vcpus: 0,
            memory_mib: 0,
            root: None,
            blank_disks: Vec::new(),
            volumes: Vec::new(),
            nics: Vec::new(),
            config_drive: None,
            hardware: BTreeMap::new(),
            hardware_version: 0,
            discs: BTreeMap::new(),
            rescue: None,
        }
    }

    /// Whether this is the reconciler's order for a guest whose server has moved, and was not deleted.
    ///
    /// It has no field of its own, so that it also recognises the orders of release 0.4.0.
    pub fn is_stale(&self) -> bool {
        self.vcpus == 0 && self.epoch != i64::MAX
    }

    pub fn features(&self) -> Result<Features> {
        Features::new(self.hardware_version, &self.hardware, self.vcpus)
    }
}

/// An image that the host can read by its id from the `images` exports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BaseImage {
    /// The id with a digest of the image's owner and data, because an id can be used again after a delete.
    pub id: ImageId,
    /// The image's `disk_format`, such as `raw` or `qcow2`.
    pub format: String,
    /// The size of the disk that it holds, in bytes.
    pub virtual_size: u64,
}

impl BaseImage {
    /// The guest sees an ISO image as a CD. A root disk with such an image starts empty.
    pub fn is_iso(&self) -> bool {
        self.format == "iso"
    }
}

/// A local copy-on-write disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RootDisk {
    pub image: BaseImage,
    /// In bytes, at least the image's virtual size.
    pub size: u64,
    /// A new number replaces the local disks with fresh ones, as a rebuild does.
    pub generation: i64,
    /// This generation comes from a rollback, so its system needs the UEFI variables of the one before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_nvram: bool,
    /// This generation comes from a rollback, which replaces only the root disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_ephemeral: bool,
    /// The host has had a root disk of this server. If it has none now, it must not create one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_exist: bool,
}

/// An empty local disk: a flavor's ephemeral or swap disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlankDisk {
    /// Such as `vdb`.
    pub device: String,
    /// In bytes.
    pub size: u64,
    /// Format it as swap. Other blank disks get an ext4 file system labelled `ephemeral0`.
    pub swap: bool,
}

/// A volume, exported over NBD on a Unix socket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeDisk {
    pub id: VolumeId,
    /// Such as `vdb`. The guest boots from `vda`.
    pub device: String,
    pub socket: PathBuf,
    pub export: String,
    pub read_only: bool,
    pub shareable: bool,
    /// The front-end QoS specs of the volume type, by libvirt's `iotune` names.
    pub limits: BTreeMap<String, String>,
}

/// A network interface.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Nic {
    pub port: PortId,
    pub network: NetworkId,
    pub mac: String,
    pub mtu: u32,
    /// The guest gets its IPv4 address from the LAN's DHCP server, and has no route to the metadata service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_leased: bool,
}

/// A change to a guest. Repeating a command, whole or after an interruption, gives the same result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Create the disks that are missing, grow those that are too small, define the domain and leave it off.
    Prepare,
    /// `Prepare` unless the guest is on, then leave it running. This also ends a pause and restores a suspended guest.
    Start,
    /// Ask the guest to shut down, and power it off after this many seconds. Discards suspended memory.
    Stop {
        timeout_seconds: u64,
    },
    Pause,
    /// Save the guest's memory to disk and end its process.
    Suspend,
    /// Attach and detach volumes and NICs until the domain matches, live if it is on.
    SyncDevices,
    /// Keep a copy of the local disks of a stopped guest, before a resize.
    KeepDisks,
    /// Put those copies back, if they exist. The guest is stopped.
    RestoreDisks,
    /// Delete those copies.
    DropKeptDisks,
    /// Fail unless the host has the guest's local disks. It changes nothing.
    CheckDisks {
        /// They must have come from another host, and not have been created here since.
        fetched: bool,
    },
    /// Upload the root disk as the raw data of this image, whether the guest is on or off.
    Snapshot {
        image: ImageId,
    },
    /// Freeze the guest's file systems until `Thaw`, or for a few minutes at most.
    Freeze,
    Thaw,
    /// Show a guest that is on the new size of a volume, in bytes.
    GrowVolume {
        volume: VolumeId,
        size: u64,
    },
    /// Power the guest off and remove its domain, taps and files. A [stale](Guest::is_stale) guest's disks are kept.
    Destroy,
    /// On the target of a cold migration: copy the local disks of the stopped guest from the host `from`.
    FetchDisks {
        from: String,
    },
    /// On the target of a live migration: plug the NICs and wait for the guest.
    PrepareIncoming,
    /// On the source: move the running or paused guest to the host `to`. It succeeds only with `Migrated`.
    Migrate {
        /// Identifies the migration. One that failed or was aborted never starts again.
        id: String,
        to: String,
        timeout_seconds: u64,
    },
    /// On the source: pause the guest so that a `Migrate` in progress converges. It does not wait.
    ForceMigration,
    /// On the source: end the migration. The result is `Migrated` if the guest has left, and otherwise its state.
    AbortMigration {
        id: String,
    },
    /// On the target, only after the source reported `Migrated`: let the guest continue.
    FinishIncoming,
    /// On the target: discard an incoming guest and report `Unknown`, or keep one that has arrived and report `Migrated`.
    CancelIncoming,
}

words! {
    /// What not every hypervisor driver can do.
    pub enum Capability {
        Volumes = "volumes",
        /// Attaching and detaching devices of a guest that is on.
        HotPlug = "hot_plug",
        /// Images of a local root disk, which backups and shelving need too.
        Snapshot = "snapshot",
        Suspend = "suspend",
        Rescue = "rescue",
        ColdMigration = "cold_migration",
        LiveMigration = "live_migration",
        /// The VNC console.
        Console = "console",
        Diagnostics = "diagnostics",
    }
}

impl Command {
    /// The capability without which a host refuses the command.
    pub fn requires(&self) -> Option<Capability> {
        match self {
            Command::Suspend => Some(Capability::Suspend),
            Command::Snapshot { .. } => Some(Capability::Snapshot),
            Command::FetchDisks { .. } => Some(Capability::ColdMigration),
            Command::PrepareIncoming | Command::Migrate { .. } => Some(Capability::LiveMigration),
            _ => None,
        }
    }
}

words! {
    /// What the hypervisor says a guest is doing.
    pub enum PowerState {
        /// No domain, or one that stopped because its host did: it should be started again.
        Unknown = "unknown",
        Running = "running",
        /// Paused by a command, or for lack of space. A guest that is paused by another I/O error counts as running.
        Paused = "paused",
        /// Stopped by a command or by the guest itself.
        Shutdown = "shutdown",
        Crashed = "crashed",
        Suspended = "suspended",
        /// The guest has left this host by live migration. Its old files remain until `Destroy`.
        Migrated = "migrated",
    }
}

/// The resources of a host.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    pub vcpus: i64,
    pub memory_mib: i64,
    pub disk_gib: i64,
    /// Such as `QEMU`.
    pub hypervisor_type: String,
    /// As libvirt encodes it, or 0 before libvirt has been started.
    pub hypervisor_version: i64,
    pub architecture: String,
    /// What the host's driver cannot do.
    #[serde(default)]
    pub unsupported: Vec<Capability>,
    /// The highest hardware version that it provides. With 0 it also lacks CDs, `Freeze` and `GrowVolume`.
    #[serde(default)]
    pub hardware_version: u32,
    /// Whether swtpm is installed.
    #[serde(default)]
    pub has_tpm: bool,
    /// Whether it follows `hw_fixed_disks`, and keeps the other local data when the root disk is rolled back or moved.
    /// Releases up to 0.3.0 do neither.
    #[serde(default)]
    pub has_disk_options: bool,
    /// Whether it knows the request for its own usage. Releases up to 0.4.0 do not.
    #[serde(default)]
    pub reports_usage: bool,
    /// Whether its guests can be directly on the LAN, as far as the host knows.
    #[serde(default)]
    pub has_lan: bool,
}

impl Inventory {
    pub fn supports(&self, capability: Capability) -> bool {
        !self.unsupported.contains(&capability)
    }
}

/// Counters of a running guest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Diagnostics {
    /// CPU time in nanoseconds, one entry per vCPU.
    pub cpu_time: Vec<u64>,
    /// What the guest reports through its balloon, or else the resident size of its process.
    pub memory_used_mib: Option<u64>,
    pub disks: Vec<DiskCounters>,
    pub nics: Vec<NicCounters>,
}

/// Totals since the guest started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskCounters {
    pub read_bytes: u64,
    pub read_requests: u64,
    pub write_bytes: u64,
    pub write_requests: u64,
}

/// Totals since the NIC was attached.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NicCounters {
    pub mac_address: String,
    pub rx_octets: u64,
    pub rx_packets: u64,
    pub tx_octets: u64,
    pub tx_packets: u64,
}
