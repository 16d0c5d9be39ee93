//! Starts, adopts, supervises and stops the daemons.

use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::daemons::{self, Daemon, LIBVIRT_SOCKET, NORTHBOUND_SOCKET};
use crate::error::{Context, Error, Result};
use crate::failover::Failover;
use crate::folder::{Folder, MAX_SOCKET_PATH, MOUNT_POINT, SharedSocket};
use crate::layout::LAYOUT_FILE;
use crate::namespace::Namespace;
use crate::process::{self, Process};
use crate::socket::{self, Network};
use crate::{Backend, CHASSIS, Role, Settings, bridge, firewall, openflow, sandbox, southbound};

const SUPERVISION_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed restart, so that a broken daemon does not flood the log.
const FAILURE_PAUSE: Duration = Duration::from_secs(3);
/// How often the machine's addresses are read again, and logs are rotated.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const INSTANCE_FILE: &str = "live/instance";

/// A handle to the namespace and daemons that belong to one folder.
#[derive(Clone, Debug)]
pub struct Host(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: Folder,
    settings: Settings,
    role: Role,
    failover: Option<Failover>,
    started: watch::Sender<bool>,
    /// The rules in the firewall. `None` until this process has completed the configuration.
    configured: Mutex<Option<String>>,
    firewall_readings: Mutex<firewall::Readings>,
}

impl Host {
    /// The host of a control node, to which ports are bound by the name [`CHASSIS`]. Starts nothing.
    pub fn new(settings: Settings) -> Host {
        Host::with_role(settings, Role::Control(CHASSIS.into()))
    }

    /// Starts nothing.
    pub fn with_role(settings: Settings, role: Role) -> Host {
        Host::build(settings, role, None)
    }

    /// One of several control nodes that can run the built-in OVN, each as its own `chassis`. It begins as a standby.
    pub fn with_ovn_failover(settings: Settings, role: Role, chassis: String) -> Host {
        Host::build(settings, role, Some(Failover { chassis, state: Mutex::default() }))
    }

    fn build(settings: Settings, role: Role, failover: Option<Failover>) -> Host {
        Host(Arc::new(Inner {
            failover,
            folder: Folder::new(&settings.folder),
            settings,
            role,
            started: watch::Sender::new(false),
            configured: Mutex::new(None),
            firewall_readings: Mutex::default(),
        }))
    }

    /// The settings that the host was created with.
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// Starts whatever is not running. It is cheap when everything runs, and continues if its future is dropped.
    pub async fn start(&self) -> Result<()> {
        if self.is_idle() || self.is_complete() {
            return Ok(());
        }
        let host = self.clone();
        let starting = tokio::spawn(async move {
            let _lock = host.0.folder.lock().await?;
            host.converge().await
        });
        starting.await.context("start the host")?
    }

    /// Becomes true once this process has started or adopted the daemons.
    pub fn started(&self) -> watch::Receiver<bool> {
        self.0.started.subscribe()
    }

    /// Identifies the running namespace, or is `None` if there is none. Guests, taps and listeners do not outlive it.
    ///
    /// In system mode it identifies the boot of the machine, and guests continue while it is `None`.
    pub fn instance(&self) -> Option<String> {
        if self.is_system() {
            return self
                .namespace()
                .ok()
                .and_then(|_| fs::read_to_string("/proc/sys/kernel/random/boot_id").ok());
        }
        self.namespace().ok().and_then(|_| fs::read_to_string(self.0.folder.join(INSTANCE_FILE)).ok())
    }

    /// Whether [`Host::stop`] would power off a guest. It never does in system mode.
    pub fn has_guests(&self) -> bool {
        !daemons::guests(&self.0.folder).is_empty()
    }

    /// The socket of OVN's northbound database. The path is valid in this process while a `Host` handle exists.
    pub fn northbound_socket(&self) -> PathBuf {
        self.0.folder.socket(NORTHBOUND_SOCKET)
    }

    /// The socket of the built-in southbound database, with full access. The path is valid as long as the northbound one.
    pub fn southbound_database_socket(&self) -> PathBuf {
        self.0.folder.socket("live/sb.sock")
    }

    /// The socket of libvirtd, which runs in session mode unless it is the system's. The path is valid as long as the
    /// northbound one.
    pub fn libvirt_socket(&self) -> PathBuf {
        match &self.0.settings.system {
            Some(system) => system.libvirt_socket.clone(),
            None => self.0.folder.socket(LIBVIRT_SOCKET),
        }
    }

    /// A place for a socket between Kodiak and QEMU. `name` may have up to 70 bytes.
    pub fn shared_socket(&self, name: &str) -> Result<SharedSocket> {
        self.0.folder.create("shared")?;
        let relative = format!("shared/{name}");
        let root = if self.is_system() { self.0.folder.root() } else { Path::new(MOUNT_POINT) };
        let inside = root.join(&relative);
        if inside.as_os_str().len() > MAX_SOCKET_PATH {
            let path = inside.display();
            return Err(Error::Settings(format!("the socket path {path} is too long; shorten host.folder")));
        }
        Ok(SharedSocket { outside: self.0.folder.socket(&relative), inside })
    }

    /// Where the private libvirt keeps a domain's UEFI variables by default. The file may not exist.
    pub fn domain_nvram(&self, name: &str) -> PathBuf {
        self.0.folder.join(format!("state/libvirt/qemu/nvram/{name}_VARS.fd"))
    }

    /// The logs that libvirt keeps about a domain, even after it is undefined. They may not exist.
    pub fn domain_logs(&self, name: &str) -> [PathBuf; 2] {
        ["log", "log.0"]
            .map(|suffix| self.0.folder.join(format!("state/cache/libvirt/qemu/log/{name}.{suffix}")))
    }

    /// A command that runs in the host's network, where floating IPs are reachable. It sees the caller's files.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        if self.is_system() {
            return self.namespace().map(|_| Command::new(program));
        }
        let mut command = Command::new("nsenter");
        command.args(self.namespace()?.nsenter_arguments()).arg("--").arg(program);
        Ok(command)
    }

    /// Opens a TCP connection from the host's network, for example to a floating IP.
    pub async fn connect(&self, address: SocketAddr) -> Result<TcpStream> {
        if let Some(stream) = self.connect_in_shared_range(address).await? {
            return Ok(stream);
        }
        if self.is_recorded_as_standby()? {
            return Err(Error::Settings(format!(
                "{} is reachable only on the node that runs OVN, and this is a standby; see `kodiak lan enable`",
                address.ip()
            )));
        }
        self.connect_inside(address).await
    }

    pub(crate) async fn connect_inside(&self, address: SocketAddr) -> Result<TcpStream> {
        let socket = socket::create(&self.namespace()?, Network::Host, process::command("true")).await?;
        socket.connect(address).await.context(format!("connect to {address}"))
    }

    /// Adopts a host that was started and not stopped, and restarts daemons that die. When `stop` becomes true it
    /// returns and leaves them running.
    pub async fn supervise(&self, stop: watch::Receiver<bool>) {
        tokio::select! {
            () = self.keep_running(stop) => {}
            never = self.watch_ovn_version() => match never {},
            never = self.follow_trunk() => match never {},
            never = self.share_lan(), if self.has_ovn_failover() => match never {},
            () = openflow::serve(self), if self.0.settings.backend == Backend::Openflow && !self.is_idle() => {}
        }
    }

    async fn keep_running(&self, mut stop: watch::Receiver<bool>) {
        // A standby must replicate before any guest needs its daemons.
        while self.has_ovn_failover()
            && let Err(error) = self.start().await
        {
            tracing::warn!(%error, "failed to start the host's daemons");
            if tokio::time::timeout(FAILURE_PAUSE, stop.wait_for(|stop| *stop)).await.is_ok() {
                return;
            }
        }
        let mut refreshed = Instant::now();
        loop {
            let refresh = refreshed.elapsed() > REFRESH_INTERVAL;
            if refresh {
                refreshed = Instant::now();
            }
            let pause = match self.repair(refresh).await {
                Ok(()) => SUPERVISION_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "failed to restore the host's daemons");
                    FAILURE_PAUSE
                }
            };
            if tokio::time::timeout(pause, stop.wait_for(|stop| *stop)).await.is_ok() {
                return;
            }
        }
    }

    /// Ends the guests, without a shutdown, and then the daemons. Any process can call it.
    ///
    /// In system mode it ends only Kodiak's own daemons. Guests and their traffic continue.
    pub async fn stop(&self) -> Result<()> {
        if !self.0.folder.root().exists() {
            return Ok(());
        }
        let _lock = self.0.folder.lock().await?;
        self.0.started.send_replace(false);
        self.end_processes().await?;
        self.0.folder.remove("pids")
    }

    pub(crate) fn folder(&self) -> &Folder {
        &self.0.folder
    }

    pub(crate) fn failover(&self) -> Option<&Failover> {
        self.0.failover.as_ref()
    }

    pub(crate) fn firewall_readings(&self) -> &Mutex<firewall::Readings> {
        &self.0.firewall_readings
    }

    pub(crate) fn role(&self) -> &Role {
        &self.0.role
    }

    /// Where the guests' devices are, once the host has started.
    pub(crate) fn namespace(&self) -> Result<Namespace> {
        let system_switch = self.0.settings.system.as_ref().map(|system| system.ovs_folder.clone());
        let member = match system_switch {
            Some(_) => Process::find(std::process::id().cast_signed()).filter(|_| self.is_wanted()),
            None => self.private_member(),
        };
        member.map(|member| Namespace { member, system_switch }).ok_or(Error::NotRunning)
    }

    pub(crate) fn private_member(&self) -> Option<Process> {
        let mut members = Daemon::ALL.into_iter().filter(|daemon| daemon.is_member());
        members.find_map(|daemon| daemon.process(&self.0.folder))
    }

    /// Whether the host was started and not stopped.
    pub(crate) fn is_wanted(&self) -> bool {
        self.0.folder.join("pids").exists()
    }

    /// Whether this process has neither guests nor OVN's central daemons to run.
    fn is_idle(&self) -> bool {
        !self.runs_guests() && !self.runs_central_daemons()
    }

    fn missing_daemons(&self) -> impl Iterator<Item = Daemon> {
        Daemon::ALL
            .into_iter()
            .filter(|daemon| self.wants(*daemon) && daemon.process(&self.0.folder).is_none())
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.has_new_stage()
            && self.0.configured.lock().is_some()
            && self.is_wanted()
            && self.missing_daemons().next().is_none()
    }

    async fn repair(&self, refresh: bool) -> Result<()> {
        let folder = &self.0.folder;
        if self.is_idle() || !self.is_wanted() || (!refresh && self.is_complete()) {
            return Ok(());
        }
        let _lock = folder.lock().await?;
        // Another process may have stopped the host while this one waited for the lock.
        if !self.is_wanted() {
            return Ok(());
        }
        self.converge().await?;
        Daemon::ALL.into_iter().try_for_each(|daemon| daemon.rotate_log(folder))?;
        self.record_chassis_addresses().await?;
        let applied = self.0.configured.lock().clone();
        let rules = self.apply_firewall(applied.as_deref()).await?;
        *self.0.configured.lock() = Some(rules);
        self.configure_lan().await?;
        // The system's switch restarts without notice.
        if self.is_system() {
            self.match_fragments().await?;
            self.restore_ra_guards().await?;
        }
        Ok(())
    }

    /// Every step can be repeated, so this also completes the work of a process that was killed. Needs the lock.
    async fn converge(&self) -> Result<()> {
        if self.is_complete() {
            return Ok(());
        }
        let folder = &self.0.folder;
        *self.0.configured.lock() = None;
        self.0.settings.check(&self.0.role).map_err(Error::Settings)?;
        self.check_layout()?;
        if self.namespace().is_err() {
            self.create_namespace().await?;
        }
        self.enter_stage()?;
        // The firewall comes first: no device may exist without it.
        let rules = self.apply_firewall(None).await?;
        self.end_outdated_daemons().await?;
        if self.serves_southbound() {
            southbound::create_authority(folder)?;
        }
        if self.wants(Daemon::Libvirtd) {
            self.install_sandbox().await?;
        }
        if self.wants(Daemon::Tunnel) {
            self.create_tunnel_device().await?;
        }
        for daemon in
            self.missing_daemons().filter(|daemon| *daemon != Daemon::Controller).collect::<Vec<_>>()
        {
            daemon.start(self).await?;
        }
        self.configure_network().await?;
        // ovn-controller can die if it starts before the switch has its system-id.
        if self.wants(Daemon::Controller) && Daemon::Controller.process(folder).is_none() {
            if let Some(files) = self.0.settings.ovn.as_ref().and_then(|ovn| ovn.tls_files().ok()) {
                // ovn-controller would only log a file that it cannot read.
                files.read()?;
            }
            Daemon::Controller.start(self).await?;
        }
        *self.0.configured.lock() = Some(rules);
        self.0.started.send_replace(true);
        Ok(())
    }

    async fn create_namespace(&self) -> Result<()> {
        let folder = &self.0.folder;
        if folder.root().starts_with(MOUNT_POINT) && !self.is_system() {
            let problem =
                format!("{} is under {MOUNT_POINT}, which guests cannot use", folder.root().display());
            return Err(Error::Prerequisite(problem));
        }
        let host = self.clone();
        let checks = tokio::task::spawn_blocking(move || host.prerequisites()).await;
        let failed = checks.context("check prerequisites")?.into_iter().filter(|check| !check.ok);
        let problems: Vec<String> = failed.map(|check| check.problem).collect();
        if !problems.is_empty() {
            return Err(Error::Prerequisite(problems.join("; ")));
        }
        // Survivors of a namespace that can no longer be entered are cut off from the new one.
        self.end_processes().await?;
        ["log", "live", "shared", "pids"].into_iter().try_for_each(|subfolder| folder.create(subfolder))?;
        folder.replace(LAYOUT_FILE, &self.layout())?;
        if self.is_system() {
            return Ok(());
        }
        daemons::configure_libvirt(folder)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        folder.write(INSTANCE_FILE, &now.as_nanos().to_string())?;
        daemons::create_namespace(folder).await?;
        if self.wants(Daemon::Switch) { self.choose_datapath().await } else { Ok(()) }
    }

    async fn end_processes(&self) -> Result<()> {
        let folder = &self.0.folder;
        *self.0.configured.lock() = None;
        // Without libvirtd, no guest can start after the list is made.
        process::terminate(Daemon::Libvirtd.process(folder).as_slice()).await?;
        process::terminate(&daemons::guests(folder)).await?;
        sandbox::remove_cgroups(folder);
        let mut daemons = bridge::processes(folder);
        daemons.extend(Daemon::ALL.into_iter().filter_map(|daemon| daemon.process(folder)));
        process::terminate(&daemons).await?;
        folder.remove("live")
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;
    use crate::{EXTERNAL_GATEWAY, METADATA_ADDRESS};

    fn host(folder: &Path, uplink: bool) -> Host {
        Host::new(Settings { folder: folder.join("host"), uplink, ..Settings::default() })
    }

    fn pids(host: &Host) -> Vec<i32> {
        Daemon::ALL
            .into_iter()
            .filter_map(|daemon| daemon.process(&host.0.folder))
            .map(|found| found.pid)
            .collect()
    }

    #[tokio::test]
    async fn nothing_starts_before_the_first_use() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path(), true);
        host.supervise(watch::channel(true).1).await;
        host.stop().await.unwrap();
        assert!(matches!(host.command("true"), Err(Error::NotRunning)));
        assert!(!*host.started().borrow() && !folder.path().join("host").exists());
    }

    #[tokio::test]
    #[ignore = "needs OVN and libvirt"]
    async fn a_second_process_adopts_the_daemons_and_stops_them() {
        assert!(std::env::var_os("KODIAK_ISOLATED").is_some(), "run this test with `make hypervisor`");
        let folder = tempfile::tempdir().unwrap();
        let machine =
            || Command::new("ip").arg("address").env("PATH", process::search_path()).output().unwrap();
        let before = machine();
        let (first, rival) = (host(folder.path(), true), host(folder.path(), true));
        tokio::try_join!(first.start(), rival.start()).unwrap();
        let started = pids(&first);
        assert_eq!(started.len(), Daemon::ALL.len() - 1, "all but the tunnel");
        assert_eq!(machine(), before);

        let second = host(folder.path(), false);
        second.supervise(watch::channel(true).1).await;
        assert!(*second.started().borrow());
        assert_eq!(pids(&second), started[..started.len() - 1], "only the uplink should have ended");

        // Only the namespace has this address, so only it can refuse the connection.
        let refused = second.connect((EXTERNAL_GATEWAY, 1).into()).await;
        assert!(
            matches!(refused, Err(Error::Io { source, .. }) if source.kind() == ErrorKind::ConnectionRefused)
        );
        let listeners =
            [second.metadata_listener("a").await.unwrap(), second.metadata_listener("b").await.unwrap()];
        assert!(
            listeners.iter().all(|listener| listener.local_addr().unwrap() == (METADATA_ADDRESS, 80).into())
        );

        fs::write(first.memory_folder().await.unwrap().join("kept"), "1").unwrap();
        let kept = second.memory_folder().await.unwrap().join("kept");
        assert_eq!(fs::read(&kept).unwrap(), b"1");
        assert!(!folder.path().join("host/live/memory/files").exists(), "it is on the disk");

        host(folder.path(), true).stop().await.unwrap();
        assert!(!kept.exists());
        assert!(started.into_iter().all(|pid| process::Process::find(pid).is_none()));
        first.supervise(watch::channel(true).1).await;
        assert_eq!(first.instance(), None);
    }
}
