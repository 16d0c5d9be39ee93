//! Runs guests on libvirt. It knows no SQL: every command carries the guest's whole configuration.
#![cfg_attr(not(feature = "libvirt"), allow(dead_code))]

mod access;
mod clocks;
mod commands;
mod config_drive;
mod console;
mod devices;
mod disks;
mod domain;
mod drives;
mod epochs;
mod error;
mod hardware;
mod image_server;
mod layout;
#[cfg_attr(not(feature = "libvirt"), path = "without_libvirt.rs")]
mod libvirt;
mod maintenance;
mod migration;
mod networking;
mod nics;
mod power;
mod probe;
mod quiesce;
mod records;
mod sampler;
mod sandbox;
mod snapshot;
mod stale;
mod stalls;
#[cfg(test)]
#[cfg(feature = "libvirt")]
mod tests;
mod xen;
mod xml;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use kodiak_host::Host;
use kodiak_service::nbd::Exports;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::access::Access;
use self::clocks::LateClocks;
use self::commands::Operation;
use self::epochs::Epochs;
use self::error::{from_host, from_io};
use self::libvirt::{Connection, Libvirt};
use self::migration::Transfers;
use self::networking::Networking;
pub use self::probe::probe_guest;
use self::records::Records;
use self::stalls::Stalls;
use crate::MachineMonitor;
use crate::model::guest::{
    Capability, Command, Diagnostics, Guest, ImageId, Inventory, NetworkId, PowerState, ServerId, VolumeDisk,
};
use crate::model::hardware::CURRENT;
use crate::model::metrics::Usage;
use crate::tunnel::{Dial, VolumeSockets};

/// How guests are run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// QEMU with software emulation (TCG). It works everywhere, and is slow.
    #[default]
    Qemu,
    /// QEMU with hardware virtualization.
    Kvm,
    /// libvirt's test driver. Guests have power states, but no process, disks or network.
    Test,
    /// Xen HVM guests, through the libxl driver of the system's libvirtd.
    Xen,
}

impl Driver {
    fn unsupported(self) -> &'static [Capability] {
        if self == Driver::Xen { xen::UNSUPPORTED } else { &[] }
    }

    fn require(self, capability: Capability) -> Result<()> {
        if !self.unsupported().contains(&capability) {
            return Ok(());
        }
        Err(Error::NotImplemented(format!(
            "The {self:?} hypervisor driver lacks the capability {:?}. Use a host with the kvm or qemu driver.",
            capability.word()
        )))
    }
}

/// The `[compute.hypervisor]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HypervisorSettings {
    /// Default `qemu`.
    pub driver: Driver,
    /// Holds each server's local disks and console log. Default `servers`.
    pub folder: PathBuf,
    /// The guests' CPU: `host-model`, or a name from `virsh cpu-models x86_64`. Without it, KVM guests get the
    /// host's own CPU, and live-migrate only to an identical one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_model: Option<String>,
}

impl Default for HypervisorSettings {
    fn default() -> HypervisorSettings {
        HypervisorSettings { driver: Driver::default(), folder: "servers".into(), cpu_model: None }
    }
}

/// Stores snapshots of root disks.
#[async_trait]
pub trait SnapshotUpload: Send + Sync {
    /// Stores `data` as the raw content of an image. An error in `data` must fail the upload.
    async fn upload(&self, image: &ImageId, data: BoxStream<'static, Result<Bytes>>) -> Result<()>;
}

/// Builds the metadata service of one network.
pub type MetadataRouter = Arc<dyn Fn(NetworkId) -> axum::Router + Send + Sync>;

/// What the hypervisor needs from the rest of Kodiak.
pub struct HypervisorDependencies {
    /// The namespace and daemons.
    pub host: Host,
    /// Image data, exported under the image's id.
    pub images: Arc<dyn Exports>,
    /// Receives snapshots.
    pub snapshots: Arc<dyn SnapshotUpload>,
    /// Requests carry the guest's fixed IP in the `Peer` extension.
    pub metadata: MetadataRouter,
    /// Reaches the other host of a migration.
    pub dial: Arc<dyn Dial>,
    /// Gives QEMU a local socket for each volume.
    pub volumes: VolumeSockets,
}

/// The guests of one host.
#[derive(Clone)]
pub struct Hypervisor(Arc<Inner>);

struct Inner {
    driver: Driver,
    cpu_model: Option<String>,
    /// Whether `O_DIRECT` is safe on the file system of the guests' folders.
    direct_io: bool,
    host: Host,
    images: Arc<dyn Exports>,
    snapshots: Arc<dyn SnapshotUpload>,
    dial: Arc<dyn Dial>,
    volumes: VolumeSockets,
    access: Access,
    epochs: Epochs,
    transfers: Transfers,
    stalls: Stalls,
    late_clocks: LateClocks,
    libvirt: Libvirt,
    records: Records,
    networking: Networking,
    usage: parking_lot::Mutex<BTreeMap<ServerId, Usage>>,
    machine_usage: MachineMonitor,
    /// Stands for the host instance under the test driver, whose domains end with this value.
    test_instance: String,
    version: AtomicI64,
    /// Set by `shut_down_guests`, after which no guest starts.
    closing: AtomicBool,
}

impl Hypervisor {
    /// Reads the guests' records. It starts nothing.
    pub fn open(settings: HypervisorSettings, dependencies: HypervisorDependencies) -> Result<Hypervisor> {
        let HypervisorDependencies { host, images, snapshots, metadata, dial, volumes } = dependencies;
        check_settings(&settings, &host)?;
        let records = Records::load(&settings.folder, settings.driver != Driver::Test)?;
        let uri = match settings.driver {
            Driver::Test => {
                // Unlike test:///default, a node file gives this connection domains of its own.
                let node = records.root().join("test-node.xml");
                std::fs::write(&node, "<node/>").map_err(from_io("write", &node))?;
                format!("test://{}", uri_path(&node))
            }
            Driver::Xen => format!("xen+unix:///system?socket={}", uri_path(&host.libvirt_socket())),
            Driver::Qemu | Driver::Kvm => {
                format!("qemu+unix:///{}?socket={}", libvirt_mode(&host), uri_path(&host.libvirt_socket()))
            }
        };
        Ok(Hypervisor(Arc::new(Inner {
            driver: settings.driver,
            libvirt: Libvirt::new(uri)?,
            networking: Networking::new(host.clone(), metadata, settings.driver),
            cpu_model: settings.cpu_model,
            direct_io: disks::allows_direct_io(records.root()),
            access: Access::default(),
            usage: parking_lot::Mutex::default(),
            machine_usage: MachineMonitor::default(),
            epochs: Epochs::new(records.root(), settings.driver != Driver::Test),
            transfers: Transfers::default(),
            stalls: Stalls::default(),
            late_clocks: LateClocks::default(),
            test_instance: uuid::Uuid::new_v4().to_string(),
            version: AtomicI64::new(0),
            closing: AtomicBool::new(false),
            host,
            images,
            snapshots,
            dial,
            volumes,
            records,
        })))
    }

    /// Applies a command, starting the host if necessary, and returns the resulting power state.
    ///
    /// Commands for one guest run one at a time. If the future is dropped, a command that is waiting for the guest
    /// or uploading a snapshot is abandoned, as is a migration. Any other runs to its end.
    pub async fn execute(&self, guest: &Guest, command: &Command) -> Result<PowerState> {
        records::check_id(&guest.id)?;
        command.requires().map_or(Ok(()), |capability| self.0.driver.require(capability))?;
        if *command == Command::ForceMigration {
            return self.0.force_migration(guest).await;
        }
        let lock = self.0.lock_for(guest, command).await?;
        let (_waiting, caller) = watch::channel(());
        let (inner, guest, command) = (self.0.clone(), guest.clone(), command.clone());
        let task = tokio::spawn(async move {
            let _lock = lock;
            inner.epochs.admit(&guest, &command).await?;
            // A server that failed for lack of a prerequisite must remain deletable.
            if !inner.records.has_domain(&guest.id) && inner.instance().is_none() {
                match command {
                    Command::Destroy => {
                        inner.release_volumes(&guest.id, &[]).await?;
                        return inner.remove_files(&guest).await.map(|()| PowerState::Unknown);
                    }
                    Command::Stop { .. }
                    | Command::SyncDevices
                    | Command::DropKeptDisks
                    | Command::GrowVolume { .. } => {
                        return Ok(PowerState::Unknown);
                    }
                    _ => {}
                }
            }
            let libvirt = inner.start_and_connect().await?;
            let guest = match command {
                _ if !inner.is_real() => guest,
                Command::Prepare | Command::Start | Command::SyncDevices => {
                    inner.volumes.localize(&guest).await?
                }
                Command::PrepareIncoming => inner.volumes.localize_incoming(&guest).await?,
                _ => guest,
            };
            Operation { hypervisor: &inner, libvirt, guest: &guest, caller }.execute(&command).await
        });
        task.await.map_err(Error::internal)?
    }

    /// How this host runs its guests.
    pub fn driver(&self) -> Driver {
        self.0.driver
    }

    /// The machine's resources. It does not start the host, and fails if the libvirtd of a running host is gone or hangs.
    pub async fn inventory(&self) -> Result<Inventory> {
        self.0.read_version().await?;
        if !self.0.is_real() {
            // The test driver runs in this process and cannot hang, so it gets no probe.
            self.0.connect_if_running().await?;
        }
        self.describe_machine().await
    }

    /// Like [`Hypervisor::inventory`], but the version is 0 if libvirtd is down. Its supervisor starts after the service.
    pub(crate) async fn initial_inventory(&self) -> Result<Inventory> {
        match self.0.read_version().await {
            Ok(()) | Err(Error::Unavailable(_)) => self.describe_machine().await,
            Err(error) => Err(error),
        }
    }

    async fn describe_machine(&self) -> Result<Inventory> {
        let inner = &self.0;
        let resources = match inner.driver {
            Driver::Qemu | Driver::Kvm => machine_resources(inner.records.root())?,
            Driver::Xen => {
                xen::resources(&inner.libvirt.connect().await?, machine_resources(inner.records.root())?)
                    .await?
            }
            Driver::Test => test_resources(),
        };
        Ok(Inventory {
            hypervisor_version: inner.version.load(Ordering::Relaxed),
            architecture: "x86_64".into(),
            unsupported: inner.driver.unsupported().to_vec(),
            hardware_version: if inner.driver == Driver::Xen { 0 } else { CURRENT },
            has_tpm: !inner.is_real() || ["swtpm", "swtpm_setup"].into_iter().all(is_installed),
            has_disk_options: true,
            reports_usage: true,
            has_lan: inner.host.may_reach_lan(),
            ..resources
        })
    }

    /// The state of every guest that has a domain or a folder. It does not start the host.
    pub async fn power_states(&self) -> Result<BTreeMap<ServerId, PowerState>> {
        self.0.power_states().await
    }

    /// The counters of a guest that is on.
    pub async fn diagnostics(&self, id: &ServerId) -> Result<Diagnostics> {
        self.0.driver.require(Capability::Diagnostics)?;
        let off = || Error::Conflict(format!("Server {id} is not running."));
        let libvirt = self.0.connect_if_running().await?.ok_or_else(off)?;
        if !libvirt.state(id).await?.is_on() {
            return Err(off());
        }
        libvirt.diagnostics(id, devices::parse(&libvirt.xml(id).await?)?).await
    }
}

impl Inner {
    /// Whether guests have processes, disks and taps.
    fn is_real(&self) -> bool {
        self.driver != Driver::Test
    }

    /// Identifies the running host. No guest outlives it.
    fn instance(&self) -> Option<String> {
        if self.is_real() { self.host.instance() } else { Some(self.test_instance.clone()) }
    }

    /// Whether a domain is Kodiak's. The system's libvirtd has other people's too.
    fn owns(&self, id: &ServerId) -> bool {
        !self.host.is_system() || self.records.has_domain(id)
    }

    async fn start_and_connect(&self) -> Result<Connection> {
        if self.is_real() {
            self.host.start().await.map_err(from_host)?;
        }
        self.libvirt.connect().await
    }

    /// The probe comes first, because any other call would wait for as long as libvirtd hangs.
    async fn read_version(&self) -> Result<()> {
        if self.is_real() && self.instance().is_some() {
            self.libvirt.probe().await?;
        }
        if self.version.load(Ordering::Relaxed) == 0
            && let Some(libvirt) = self.connect_if_running().await?
        {
            self.version.store(libvirt.version().await?, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn release_volumes(&self, id: &ServerId, keep: &[VolumeDisk]) -> Result<()> {
        if self.is_real() { self.volumes.release(id, keep).await } else { Ok(()) }
    }

    async fn connect_if_running(&self) -> Result<Option<Connection>> {
        match self.instance() {
            Some(_) => self.libvirt.connect().await.map(Some),
            None => Ok(None),
        }
    }
}

fn check_settings(settings: &HypervisorSettings, host: &Host) -> Result<()> {
    if settings.driver == Driver::Xen && !host.is_system() {
        return Err(Error::invalid(
            "The hypervisor driver \"xen\" needs the system's libvirtd. Add [host.system] to the configuration.",
        ));
    }
    if settings.cpu_model.is_some() && !matches!(settings.driver, Driver::Qemu | Driver::Kvm) {
        return Err(Error::invalid(
            "The hypervisor's cpu_model needs the driver \"kvm\" or \"qemu\". Remove it.",
        ));
    }
    Ok(())
}

/// The path in the URI of the host's QEMU driver.
fn libvirt_mode(host: &Host) -> &'static str {
    if host.is_system() { "system" } else { "session" }
}

/// Refuses `hw_*` image properties that no guest can have.
pub fn check_hardware(properties: &BTreeMap<String, String>) -> Result<()> {
    hardware::Hardware::new(properties).map(drop)
}

/// Runs file or libvirt calls off the async threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(Error::internal)?
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

fn uri_path(path: &std::path::Path) -> String {
    const RESERVED: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC.remove(b'/');
    percent_encoding::percent_encode(path.as_os_str().as_encoded_bytes(), RESERVED).to_string()
}

fn machine_resources(folder: &std::path::Path) -> Result<Inventory> {
    let disk = rustix::fs::statvfs(folder).map_err(|error| from_io("measure", folder)(error.into()))?;
    let memory = std::fs::read_to_string("/proc/meminfo").map_err(Error::internal)?;
    let memory_kib = memory.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let memory_kib: i64 = memory_kib.unwrap_or_default().parse().map_err(Error::internal)?;
    Ok(Inventory {
        vcpus: std::thread::available_parallelism().map_err(Error::internal)?.get() as i64,
        memory_mib: memory_kib >> 10,
        disk_gib: (disk.f_blocks.saturating_mul(disk.f_frsize) >> 30) as i64,
        hypervisor_type: "QEMU".into(),
        ..Inventory::default()
    })
}

/// Test guests use nothing, so there is capacity for any benchmark.
fn test_resources() -> Inventory {
    Inventory {
        vcpus: 100_000,
        memory_mib: 100_000_000,
        disk_gib: 10_000_000,
        hypervisor_type: "TEST".into(),
        ..Inventory::default()
    }
}
