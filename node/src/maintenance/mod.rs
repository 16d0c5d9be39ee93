//! Takes this node out of service without an outage, and puts it back.
//!
//! A node runs its own maintenance, and records it in a file, so that it outlasts a reboot. Every step is safe to repeat.
//!
//! - `start` moves guests, volumes, routers, the database's primary and the shared address away, and `end` undoes that.
//! - `reboot` decides whether a machine that is shutting down does the same by itself.
//! - `shutdown` stops the whole cloud in stages.
//! - `peers` has the questions that members ask each other, and `status` the answer that commands show.

mod end;
mod peers;
mod reboot;
mod shutdown;
mod start;
mod status;

use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_compute::Compute;
use kodiak_network::Networks;
use kodiak_volume::Volumes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::address::SharedAddress;
use crate::config::settings::Settings;
use crate::database::Watcher;
use crate::finding::{Code, Finding};
use crate::lifecycle::Lifecycle;
use crate::report::{MaintenanceState, Phase, Report};
pub(crate) use peers::Question;
pub use status::{Duties, NodeStatus};

/// In the cluster folder. It holds [`UNTIL_RESTART`], or any other text for a maintenance that an operator must end.
const FILE: &str = "maintenance";
const UNTIL_RESTART: &str = "until the next start\n";
const UNTIL_ENDED: &str = "until `kodiak maintenance end`\n";
/// The time between two looks at something that is waited for.
const POLL: Duration = Duration::from_millis(500);

/// Receives a line for each step.
pub(crate) type Progress<'a> = &'a mut (dyn FnMut(String) + Send);

/// The services of this process, while its control plane runs.
#[derive(Clone, Default)]
pub(crate) struct Services {
    pub compute: Option<Compute>,
    pub volumes: Option<Volumes>,
    pub networks: Option<Networks>,
    pub host: Option<kodiak_host::Host>,
}

impl Services {
    /// Compute, and the name of this node's host in it. `None` for a node that runs no guests.
    fn hypervisor(&self) -> Option<(&Compute, &str)> {
        let compute = self.compute.as_ref()?;
        Some((compute, compute.own_host()?))
    }
}

/// The parts of the node that maintenance works on.
pub(crate) struct Parts {
    pub settings: Settings,
    pub cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    pub lifecycle: Arc<Lifecycle>,
    pub address: Arc<SharedAddress>,
    pub database: Option<Arc<Watcher>>,
}

type OwnReport = Box<dyn Fn() -> Option<Report> + Send + Sync>;

/// This node's maintenance.
pub(crate) struct Maintenance {
    parts: Parts,
    services: Mutex<Option<Services>>,
    own_report: OnceLock<OwnReport>,
    state: Mutex<MaintenanceState>,
    /// Changes when an operation begins, which cancels the one before.
    operations: watch::Sender<()>,
    shutdown: shutdown::Shutdown,
    stop: Notify,
    /// Differs for each process.
    process: u64,
}

impl Maintenance {
    pub fn new(parts: Parts) -> Arc<Maintenance> {
        let maintenance = Maintenance {
            parts,
            services: Mutex::default(),
            own_report: OnceLock::new(),
            state: Mutex::default(),
            operations: watch::Sender::new(()),
            shutdown: shutdown::Shutdown::default(),
            stop: Notify::new(),
            process: rand::random::<u32>().into(),
        };
        let phase = maintenance.recorded();
        maintenance.state.lock().phase = phase;
        if phase == Some(Phase::Maintenance) {
            maintenance.parts.address.stay_away();
        }
        Arc::new(maintenance)
    }

    /// Only the first call counts.
    pub fn report_with(&self, report: impl Fn() -> Option<Report> + Send + Sync + 'static) {
        self.own_report.get_or_init(|| Box::new(report));
    }

    /// Called when the control plane starts and stops.
    pub fn set_services(&self, services: Option<Services>) {
        *self.services.lock() = services;
    }

    pub fn state(&self) -> MaintenanceState {
        self.state.lock().clone()
    }

    pub fn finding(&self) -> Option<Finding> {
        let name = self.name();
        let MaintenanceState { phase, remaining, .. } = self.state();
        let end = format!("`kodiak maintenance end {name}`");
        let message = match (phase, remaining.first()) {
            (Some(Phase::Maintenance), _) => format!("it is in maintenance. End that with {end}"),
            (Some(phase), _) => format!("it is {phase}"),
            (None, Some(first)) => {
                format!("not every server has returned. {first} Try again with {end}")
            }
            (None, None) => return None,
        };
        Some(Code::MAINTENANCE.finding(message).of_node(name))
    }

    /// Ends a maintenance that a reboot has begun, and takes part in a shutdown of the cloud.
    pub async fn run(self: &Arc<Self>) -> Infallible {
        tokio::select! {
            never = self.keep_ending() => never,
            never = self.hand_routers_over_when_drained() => never,
            never = self.follow_shutdown() => never,
        }
    }

    /// Stops the node in a moment, as SIGTERM does. The delay lets a command's response leave first.
    pub fn stop_soon(self: &Arc<Self>) {
        let maintenance = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(2)).await;
            maintenance.stop.notify_one();
        });
    }

    pub async fn stop_requested(&self) {
        self.stop.notified().await;
    }

    pub fn name(&self) -> &str {
        &self.parts.settings.cluster.node
    }

    fn report(&self) -> Report {
        self.own_report.get().and_then(|report| report()).unwrap_or_default()
    }

    /// A node without a control plane has no services. One whose control plane should run must have them.
    pub fn services(&self) -> Result<Services> {
        match self.services.lock().clone() {
            Some(services) => Ok(services),
            None if !self.parts.settings.runs_services() => Ok(Services::default()),
            None => bail!("the control plane of {} is not running. See `kodiak status`", self.name()),
        }
    }

    /// Runs `work` until it ends or a later operation begins.
    async fn exclusively<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        struct ClearsStep<'a>(&'a Maintenance, watch::Receiver<()>);

        impl Drop for ClearsStep<'_> {
            fn drop(&mut self) {
                if self.1.has_changed().is_ok_and(|has_changed| !has_changed) {
                    self.0.state.lock().step = None;
                }
            }
        }

        if self.is_shutting_down() {
            bail!("the cloud is shutting down");
        }
        self.operations.send_replace(());
        let mut later = self.operations.subscribe();
        let _step = ClearsStep(self, later.clone());
        tokio::select! {
            biased;
            _ = later.changed() => bail!("a later maintenance command on {} has taken over", self.name()),
            result = work => result,
        }
    }

    fn set_phase(&self, phase: Option<Phase>) {
        *self.state.lock() = MaintenanceState { phase, ..MaintenanceState::default() };
    }

    fn step(&self, progress: Progress<'_>, text: impl Into<String>) {
        let text = text.into();
        tracing::info!(step = text, "maintenance");
        self.state.lock().step = Some(text.clone());
        progress(text);
    }

    fn file(&self) -> Option<PathBuf> {
        Some(self.parts.settings.cluster.folder.as_ref()?.join(FILE))
    }

    /// The phase in which a new process starts.
    fn recorded(&self) -> Option<Phase> {
        match std::fs::read(self.file()?) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Ok(text) if text == UNTIL_RESTART.as_bytes() => Some(Phase::Ending),
            _ => Some(Phase::Maintenance),
        }
    }

    fn record(&self, text: Option<&str>) -> Result<()> {
        let file = self.file().context("a standalone node has no other machine to take over its work")?;
        let result = match text {
            Some(text) => kodiak_fs::replace(&file, text.as_bytes(), kodiak_fs::PRIVATE),
            None if file.exists() => std::fs::remove_file(&file),
            None => Ok(()),
        };
        result.with_context(|| format!("cannot change {}", file.display()))
    }
}

/// One sentence for each server that has not moved.
pub(crate) fn describe_remaining(report: &kodiak_compute::DrainReport) -> Vec<String> {
    let describe =
        |it: &kodiak_compute::Remaining| format!("Server {:?} ({}): {}", it.name, it.server, it.reason);
    report.remaining.iter().map(|it| crate::text::printable(&describe(it))).collect()
}
