//! The only module that calls libvirt. Every call blocks, so each runs on a blocking thread.

use std::collections::BTreeMap;
use std::ffi::{CString, c_int, c_void};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use virt::connect::Connect;
use virt::domain::{Domain, MigrateParameters};
use virt::error::{Error as VirtError, ErrorNumber};
use virt::sys;

use super::blocking;
use super::devices::Devices;
use super::error::fault;
use super::migration::MigrationCall;
use super::power::{Action, DomainState};
use super::quiesce::AgentCall;
use super::records::is_server_id;
use super::xen::Machine;
use crate::model::guest::{Diagnostics, DiskCounters, NicCounters, ServerId};

type VirtResult<T> = std::result::Result<T, VirtError>;

/// Well below the interval of heartbeats, which wait for [`Libvirt::probe`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps one connection, and replaces it after libvirtd restarts.
pub struct Libvirt {
    uri: String,
    current: Arc<Mutex<Option<Connection>>>,
    /// A probe never waits for long calls: they are limited for each connection, and libvirtd has priority workers for its call.
    for_probes: Arc<tokio::sync::Mutex<Option<Connection>>>,
    has_responded: Arc<AtomicBool>,
}

/// An open connection.
#[derive(Clone)]
pub struct Connection(Arc<Handle>);

/// Closes the connection, which `Connect` does not.
struct Handle(Connect);

impl Drop for Handle {
    fn drop(&mut self) {
        // Closing a broken connection reports an error, and still frees it.
        let _ = self.0.close();
    }
}

impl Libvirt {
    pub fn new(uri: String) -> Result<Libvirt> {
        // Otherwise libvirt prints every error to standard error, including expected ones.
        virt::error::clear_error_callback();
        Ok(Libvirt {
            uri,
            current: Arc::default(),
            for_probes: Arc::default(),
            has_responded: Arc::default(),
        })
    }

    pub async fn connect(&self) -> Result<Connection> {
        let (uri, current) = (self.uri.clone(), self.current.clone());
        blocking(move || reuse_or_open(&mut current.lock(), &uri)).await
    }

    /// Fails if libvirtd is gone, or has not responded since the previous probe. Its host then misses a heartbeat.
    ///
    /// A late response counts for the next probe, so a slow libvirtd keeps its host up.
    pub(super) async fn probe(&self) -> Result<()> {
        let uri = self.uri.clone();
        let has_responded = self.has_responded.clone();
        let call = async {
            // A call that hangs keeps this lock, so later probes take no thread.
            let mut connection = self.for_probes.clone().lock_owned().await;
            blocking(move || {
                let result = reuse_or_open(&mut connection, &uri).map(drop);
                has_responded.store(result.is_ok(), Ordering::Relaxed);
                result
            })
            .await
        };

        let result = tokio::time::timeout(PROBE_TIMEOUT, call).await;
        let has_responded = self.has_responded.swap(false, Ordering::Relaxed);
        match result {
            Ok(result) => result,
            Err(_) if has_responded => Ok(()),
            Err(_) => Err(Error::Unavailable("libvirtd does not respond.".into())),
        }
    }

    /// A connection for one long call. libvirtd limits the calls in progress on each connection.
    pub async fn connect_separately(&self) -> Result<Connection> {
        let uri = self.uri.clone();
        blocking(move || open(&uri)).await
    }
}

fn reuse_or_open(current: &mut Option<Connection>, uri: &str) -> Result<Connection> {
    // Only a call reveals that the daemon has gone.
    if let Some(connection) = current.as_ref().filter(|open| open.0.0.get_hostname().is_ok()) {
        return Ok(connection.clone());
    }
    Ok(current.insert(open(uri)?).clone())
}

fn open(uri: &str) -> Result<Connection> {
    let opened = Connect::open(Some(uri))
        .map_err(|error| Error::Unavailable(format!("libvirtd is unreachable: {}", error.message())))?;
    Ok(Connection(Arc::new(Handle(opened))))
}

impl Connection {
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connect) -> VirtResult<T> + Send + 'static,
    ) -> Result<T> {
        let handle = self.0.clone();
        blocking(move || {
            work(&handle.0).map_err(|error| {
                let message = format!("libvirt: {}", error.message());
                let transient = error.code() == ErrorNumber::OperationTimeout
                    // QEMU cannot reach an NBD server while that restarts.
                    || message.contains("Failed to connect")
                    || handle.0.get_hostname().is_err();
                if transient { Error::Unavailable(message) } else { fault(message) }
            })
        })
        .await
    }

    async fn on_domain<T: Send + 'static>(
        &self,
        id: &ServerId,
        work: impl FnOnce(&Domain) -> VirtResult<T> + Send + 'static,
    ) -> Result<T> {
        let id = id.clone();
        self.call(move |connect| work(&Domain::lookup_by_uuid_string(connect, &id)?)).await
    }

    pub async fn version(&self) -> Result<i64> {
        self.call(|connect| connect.get_hyp_version().map(i64::from)).await
    }

    pub async fn capabilities(&self) -> Result<String> {
        self.call(Connect::get_capabilities).await
    }

    pub async fn machine(&self) -> Result<Machine> {
        let node = self.call(Connect::get_node_info).await?;
        Ok(Machine { cpus: node.cpus.into(), memory_mib: (node.memory >> 10) as i64 })
    }

    pub async fn state(&self, id: &ServerId) -> Result<DomainState> {
        let id = id.clone();
        self.call(move |connect| {
            or_missing(Domain::lookup_by_uuid_string(connect, &id).and_then(|d| state(&d)))
        })
        .await
    }

    pub async fn states(&self) -> Result<BTreeMap<ServerId, DomainState>> {
        self.list(0).await
    }

    /// The states of the paused domains only.
    pub async fn paused(&self) -> Result<BTreeMap<ServerId, DomainState>> {
        self.list(sys::VIR_CONNECT_LIST_DOMAINS_PAUSED).await
    }

    async fn list(
        &self,
        flags: sys::virConnectListAllDomainsFlags,
    ) -> Result<BTreeMap<ServerId, DomainState>> {
        self.call(move |connect| {
            let mut states = BTreeMap::new();
            for domain in connect.list_all_domains(flags)? {
                let name = domain.get_name()?;
                if is_server_id(&name) {
                    states.insert(name.into(), or_missing(state(&domain))?);
                }
            }
            Ok(states)
        })
        .await
    }

    pub async fn define(&self, xml: String) -> Result<()> {
        self.call(move |connect| Domain::define_xml(connect, &xml).map(drop)).await
    }

    /// Starts a transient domain, paused, and ends it.
    pub async fn try_domain(&self, xml: String) -> Result<()> {
        let flags = sys::VIR_DOMAIN_START_PAUSED | sys::VIR_DOMAIN_START_AUTODESTROY;
        self.call(move |connect| Domain::create_xml(connect, &xml, flags)?.destroy()).await
    }

    /// The live definition if the guest is on, otherwise the stored one.
    pub async fn xml(&self, id: &ServerId) -> Result<String> {
        self.on_domain(id, |domain| domain.get_xml_desc(0)).await
    }

    /// The live definition, with what another host needs to continue the guest.
    pub async fn migratable_xml(&self, id: &ServerId) -> Result<String> {
        self.on_domain(id, |domain| domain.get_xml_desc(sys::VIR_DOMAIN_XML_MIGRATABLE)).await
    }

    /// Returns once the guest is paused on the target and its process here has ended.
    pub async fn migrate(&self, id: &ServerId, call: MigrationCall) -> Result<()> {
        let flags = call.flags() | sys::VIR_MIGRATE_AUTO_CONVERGE | sys::VIR_MIGRATE_ABORT_ON_ERROR;
        let parameters = MigrateParameters {
            uri: Some(call.memory_uri),
            disks_uri: (!call.disks.is_empty()).then_some(call.disks_uri),
            migrate_disks: call.disks,
            ..MigrateParameters::default()
        };
        let target = call.libvirt_uri;
        self.on_domain(id, move |domain| domain.migrate_to_uri3(Some(&target), parameters, flags)).await
    }

    pub async fn allow_downtime(&self, id: &ServerId, milliseconds: u64) -> Result<()> {
        self.on_domain(id, move |domain| domain.migrate_set_max_downtime(milliseconds, 0).map(drop)).await
    }

    /// Whether a migration or a backup is in progress.
    pub async fn has_job(&self, id: &ServerId) -> Result<bool> {
        self.on_domain(id, |domain| match domain.get_job_info() {
            Ok(job) => Ok(job.r#type != sys::VIR_DOMAIN_JOB_NONE as c_int),
            Err(_) if !domain.is_active()? => Ok(false),
            Err(error) => Err(error),
        })
        .await
    }

    /// Whether a disk of a stalled guest has failed for lack of space.
    #[expect(unsafe_code, reason = "the virt crate lacks this call")]
    pub async fn is_out_of_space(&self, id: &ServerId) -> Result<bool> {
        const MAX_ERRORS: u32 = 64;
        unsafe extern "C" {
            fn free(pointer: *mut c_void);
        }

        self.on_domain(id, |domain| {
            let mut errors =
                [sys::virDomainDiskError { disk: ptr::null_mut(), error: 0 }; MAX_ERRORS as usize];
            // SAFETY: the domain outlives the call, and libvirt writes at most `MAX_ERRORS` entries.
            checked(unsafe {
                sys::virDomainGetDiskErrors(domain.as_ptr(), errors.as_mut_ptr(), MAX_ERRORS, 0)
            })?;
            for entry in &errors {
                // SAFETY: the name is null, or libvirt has allocated it for the caller to free.
                unsafe { free(entry.disk.cast()) };
            }
            Ok(errors.iter().any(|entry| entry.error == sys::VIR_DOMAIN_DISK_ERROR_NO_SPACE as c_int))
        })
        .await
    }

    pub async fn act(&self, id: &ServerId, action: Action) -> Result<()> {
        let handle = self.0.clone();
        self.on_domain(id, move |domain| match action {
            Action::Start => domain.create().map(drop),
            Action::Pause => domain.suspend().map(drop),
            Action::Resume => domain.resume().map(drop),
            // By default libvirt would ask the guest agent, and wait for it.
            Action::PressPowerButton if handle.0.get_type()? == "QEMU" => {
                domain.shutdown_flags(sys::VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN).map(drop)
            }
            Action::PressPowerButton => domain.shutdown().map(drop),
            Action::PowerOff => domain.destroy(),
            Action::Save => domain.managed_save(0).map(drop),
            Action::DiscardSaved => domain.managed_save_remove(0).map(drop),
            // The test driver rejects the flag that removes UEFI variables.
            Action::Undefine => {
                domain.undefine().or_else(|_| domain.undefine_flags(sys::VIR_DOMAIN_UNDEFINE_NVRAM))
            }
        })
        .await
    }

    /// Hot-plugs a device without changing the stored definition.
    pub async fn attach(&self, id: &ServerId, xml: String) -> Result<()> {
        self.on_domain(id, move |domain| {
            domain.attach_device_flags(&xml, sys::VIR_DOMAIN_AFFECT_LIVE).map(drop)
        })
        .await
    }

    /// Asks the guest to release a device. It leaves the live definition once the guest has done so.
    #[expect(unsafe_code, reason = "the virt crate lacks this call")]
    pub async fn request_detach(&self, id: &ServerId, alias: &str) -> Result<()> {
        let alias = CString::new(alias).map_err(Error::internal)?;
        self.on_domain(id, move |domain| {
            // SAFETY: the domain and the string outlive the call.
            checked(unsafe {
                sys::virDomainDetachDeviceAlias(domain.as_ptr(), alias.as_ptr(), sys::VIR_DOMAIN_AFFECT_LIVE)
            })
        })
        .await
    }

    /// The scratch files must exist.
    #[expect(unsafe_code, reason = "the virt crate lacks this call")]
    pub async fn begin_backup(&self, id: &ServerId, xml: String) -> Result<()> {
        let xml = CString::new(xml).map_err(Error::internal)?;
        self.on_domain(id, move |domain| {
            let flags = sys::VIR_DOMAIN_BACKUP_BEGIN_REUSE_EXTERNAL;
            // SAFETY: the domain and the string outlive the call, and the checkpoint may be null.
            checked(unsafe { sys::virDomainBackupBegin(domain.as_ptr(), xml.as_ptr(), ptr::null(), flags) })
        })
        .await
    }

    /// Ends the domain's backup or migration, if it has one.
    #[expect(unsafe_code, reason = "the virt crate lacks this call")]
    pub async fn abort_job(&self, id: &ServerId) -> Result<()> {
        self.on_domain(id, |domain| {
            // SAFETY: the domain outlives the call.
            match checked(unsafe { sys::virDomainAbortJob(domain.as_ptr()) }) {
                Err(error) if error.code() == ErrorNumber::OperationInvalid => Ok(()),
                aborted => aborted,
            }
        })
        .await
    }

    #[expect(unsafe_code, reason = "the virt crate lacks these calls")]
    pub async fn call_agent(&self, id: &ServerId, call: AgentCall) -> Result<()> {
        self.on_domain(id, move |domain| {
            // SAFETY: the domain outlives the call.
            checked(unsafe {
                sys::virDomainAgentSetResponseTimeout(domain.as_ptr(), call.timeout_seconds(), 0)
            })?;
            let function = match call {
                AgentCall::Freeze => sys::virDomainFSFreeze,
                AgentCall::Thaw => sys::virDomainFSThaw,
                AgentCall::SetTime => {
                    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                    return domain
                        .set_time(now.as_secs().cast_signed(), now.subsec_nanos().cast_signed(), 0)
                        .map(drop);
                }
            };
            // SAFETY: the domain outlives the call, and a null list of mount points means all of them.
            checked(unsafe { function(domain.as_ptr(), ptr::null_mut(), 0, 0) })
        })
        .await
    }

    /// Tells the guest that a disk has `size` bytes. It never shrinks the disk.
    pub async fn grow_disk(&self, id: &ServerId, target: String, size: u64) -> Result<()> {
        self.on_domain(id, move |domain| {
            let size = size.max(domain.get_block_info(&target, 0)?.capacity);
            domain.block_resize(&target, size, sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES).map(drop)
        })
        .await
    }

    /// Has QEMU read from the disk source with this index. A failed read is no error.
    pub async fn read_first_sector(&self, id: &ServerId, index: u32) -> Result<()> {
        let command = format!("qemu-io libvirt-{index}-storage \"read -q 0 512\"");
        self.on_domain(id, move |domain| {
            domain.qemu_monitor_command(&command, sys::VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP).map(drop)
        })
        .await
    }

    /// Starts a read that counts as the guest's own, but does not pause the guest if it fails.
    pub async fn start_counted_read(&self, id: &ServerId, target: &str, alias: &str) -> Result<()> {
        let backend = if target.starts_with("vd") { "/virtio-backend" } else { "" };
        let command = format!("qemu-io -d {alias}{backend} \"aio_read -q 0 512\"");
        self.on_domain(id, move |domain| {
            domain.qemu_monitor_command(&command, sys::VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP).map(drop)
        })
        .await
    }

    /// The number of a disk's reads that have succeeded.
    pub async fn completed_reads(&self, id: &ServerId, target: &str) -> Result<i64> {
        let target = target.to_owned();
        self.on_domain(id, move |domain| Ok(domain.get_block_stats(&target)?.rd_req)).await
    }

    pub async fn diagnostics(&self, id: &ServerId, devices: Devices) -> Result<Diagnostics> {
        // libvirt reports -1 for a counter that it lacks.
        let count = |value: i64| u64::try_from(value).unwrap_or(0);
        self.on_domain(id, move |domain| {
            let memory = domain.memory_stats(0)?;
            let kib = |tag| memory.iter().find(|stat| stat.tag == tag).map(|stat| stat.val);
            // The balloon's numbers come from the guest.
            let free = kib(sys::VIR_DOMAIN_MEMORY_STAT_USABLE).or(kib(sys::VIR_DOMAIN_MEMORY_STAT_UNUSED));
            let total = kib(sys::VIR_DOMAIN_MEMORY_STAT_ACTUAL_BALLOON);
            let used = total.zip(free).map(|(total, free)| total.saturating_sub(free));
            let mut diagnostics = Diagnostics {
                cpu_time: cpu_times(domain)?,
                memory_used_mib: used.or(kib(sys::VIR_DOMAIN_MEMORY_STAT_RSS)).map(|kib| kib >> 10),
                ..Diagnostics::default()
            };
            for disk in &devices.disks {
                let stats = domain.get_block_stats(&disk.target.dev)?;
                diagnostics.disks.push(DiskCounters {
                    read_bytes: count(stats.rd_bytes),
                    read_requests: count(stats.rd_req),
                    write_bytes: count(stats.wr_bytes),
                    write_requests: count(stats.wr_req),
                });
            }
            for nic in devices.interfaces {
                let stats = domain.interface_stats(&nic.target.dev)?;
                diagnostics.nics.push(NicCounters {
                    mac_address: nic.mac.address,
                    rx_octets: count(stats.rx_bytes),
                    rx_packets: count(stats.rx_packets),
                    tx_octets: count(stats.tx_bytes),
                    tx_packets: count(stats.tx_packets),
                });
            }
            Ok(diagnostics)
        })
        .await
    }
}

fn checked(status: c_int) -> VirtResult<()> {
    if status < 0 { Err(VirtError::last_error()) } else { Ok(()) }
}

fn or_missing(state: VirtResult<DomainState>) -> VirtResult<DomainState> {
    match state {
        Err(error) if error.code() == ErrorNumber::NoDomain => Ok(DomainState::Missing),
        state => state,
    }
}

fn state(domain: &Domain) -> VirtResult<DomainState> {
    let (state, reason) = domain.get_state()?;
    Ok(match (state, reason as u32) {
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_IOERROR) => DomainState::Stalled,
        (sys::VIR_DOMAIN_PAUSED, _) => DomainState::Paused,
        (sys::VIR_DOMAIN_SHUTOFF, _) if domain.has_managed_save(0)? => DomainState::Saved,
        (sys::VIR_DOMAIN_SHUTOFF, sys::VIR_DOMAIN_SHUTOFF_CRASHED) => DomainState::Crashed,
        (sys::VIR_DOMAIN_SHUTOFF, sys::VIR_DOMAIN_SHUTOFF_MIGRATED) => DomainState::Migrated,
        (sys::VIR_DOMAIN_SHUTOFF, _) => DomainState::Off,
        _ => DomainState::Running,
    })
}

#[expect(unsafe_code, reason = "the virt crate lacks this call")]
fn cpu_times(domain: &Domain) -> VirtResult<Vec<u64>> {
    let empty = sys::virVcpuInfo { number: 0, state: 0, cpuTime: 0, cpu: 0 };
    let mut cpus = vec![empty; domain.get_info()?.nr_virt_cpu as usize];
    // SAFETY: libvirt writes at most `cpus.len()` entries, and the CPU map may be null.
    checked(unsafe {
        sys::virDomainGetVcpus(domain.as_ptr(), cpus.as_mut_ptr(), cpus.len() as c_int, ptr::null_mut(), 0)
    })?;
    Ok(cpus.iter().map(|cpu| cpu.cpuTime).collect())
}
