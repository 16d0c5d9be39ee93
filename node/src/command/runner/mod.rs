//! Runs commands inside a node.
//!
//! `job` is one running command, `failures` remembers those that did not complete, `peers` passes commands and questions
//! to other members, and `keys` keeps this node in step with the admin keys.

mod failures;
mod job;
mod keys;
mod peers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_identity::Identity;
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::store::Store;
use kodiak_service::db::Database;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};

use super::{COMMANDS, Context, Effect, Entry, Needs, NodeOption, Outcome, Prepared};
use crate::audit;
use crate::config::data;
use crate::config::endpoints::Endpoints;
use crate::config::settings::Settings;
use crate::finding::Finding;
use crate::local::Greeting;
use crate::maintenance::Maintenance;
use crate::output::redirect::{self, Caller, Event};
use crate::output::{complain, with_causes};
use crate::shared_settings::SharedSettings;
use failures::Failures;
use job::Job;
pub use job::{Events, Running};

/// For each caller on the network, so that one key cannot lock the others out.
const MAX_JOBS_OF_CALLER: usize = 32;
/// The futures of an unoptimised build are large.
const STACK_BYTES: usize = 8 << 20;

/// The parts of a running control plane that commands use.
#[derive(Clone)]
pub struct ControlPlane {
    pub database: Database,
    pub identity: Option<Identity>,
}

/// It holds the store only weakly, so that a command's thread does not keep the devices open after a stop.
pub struct Runner {
    pub(super) node: String,
    pub(super) runtime: Handle,
    config: PathBuf,
    /// Those of the start.
    pub(super) settings: Settings,
    store: Weak<Store>,
    shared_settings: Weak<SharedSettings>,
    cluster: Option<(Weak<Membership>, Arc<TlsPeers>)>,
    front: OnceLock<Weak<S3Front>>,
    maintenance: OnceLock<Weak<Maintenance>>,
    control_plane: Mutex<Option<ControlPlane>>,
    endpoints: Mutex<Option<Endpoints>>,
    state: Mutex<State>,
    failures: Failures,
    exchange: peers::Exchange,
    /// The admin keys or the control plane have changed.
    keys_changed: Notify,
    stopped: watch::Sender<bool>,
}

struct State {
    last_id: u64,
    jobs: BTreeMap<u64, Arc<Job>>,
}

impl Runner {
    /// Call it on the node's runtime.
    pub fn new(
        settings: &Settings,
        store: &Arc<Store>,
        shared_settings: &Arc<SharedSettings>,
        cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    ) -> Result<Arc<Runner>> {
        let failures = Failures::load(settings.state_file(failures::FILE));
        Ok(Arc::new(Runner {
            node: settings.cluster.node.clone(),
            runtime: Handle::current(),
            config: std::path::absolute(settings.layers.file())?,
            settings: settings.clone(),
            store: Arc::downgrade(store),
            shared_settings: Arc::downgrade(shared_settings),
            cluster: cluster.map(|(membership, peers)| (Arc::downgrade(&membership), peers)),
            front: OnceLock::new(),
            maintenance: OnceLock::new(),
            control_plane: Mutex::default(),
            endpoints: Mutex::default(),
            state: Mutex::new(State { last_id: failures.last_id(), jobs: BTreeMap::new() }),
            failures,
            exchange: peers::Exchange::default(),
            keys_changed: Notify::new(),
            stopped: watch::Sender::new(false),
        }))
    }

    /// Gives it the front whose users and keys commands manage, and starts following the admin keys.
    pub fn connect(self: &Arc<Self>, front: &Arc<S3Front>) {
        self.front.get_or_init(|| Arc::downgrade(front));
        self.runtime.spawn(self.clone().follow_keys());
    }

    pub(crate) fn set_maintenance(&self, maintenance: &Arc<Maintenance>) {
        self.maintenance.get_or_init(|| Arc::downgrade(maintenance));
    }

    pub(super) fn maintenance(&self) -> Result<Arc<Maintenance>> {
        self.maintenance.get().and_then(Weak::upgrade).context("the node is starting or stopping. Try again")
    }

    /// Called when the control plane has started.
    pub fn start_control_plane(&self, database: Database, identity: Option<Identity>) {
        *self.control_plane.lock() = Some(ControlPlane { database, identity });
        self.keys_changed.notify_one();
    }

    pub fn stop_control_plane(&self) {
        *self.control_plane.lock() = None;
    }

    pub fn set_endpoints(&self, endpoints: Endpoints) {
        *self.endpoints.lock() = Some(endpoints);
    }

    pub(super) fn endpoints(&self) -> Result<Endpoints> {
        self.endpoints.lock().clone().context("the node is still starting. Try again")
    }

    pub(super) fn front(&self) -> Result<Arc<S3Front>> {
        self.front.get().and_then(Weak::upgrade).context("the node is starting or stopping. Try again")
    }

    pub(super) fn store(&self) -> Result<Arc<Store>> {
        self.store.upgrade().context("the node is stopping")
    }

    pub(super) fn shared_settings(&self) -> Result<Arc<SharedSettings>> {
        self.shared_settings.upgrade().context("the node is stopping")
    }

    pub(super) fn control_plane(&self) -> Result<ControlPlane> {
        self.control_plane.lock().clone().with_context(|| {
            format!(
                "node {} runs no control plane. See `kodiak status`, or choose another with --node",
                self.node
            )
        })
    }

    pub(crate) fn greeting(&self) -> Greeting {
        Greeting {
            config: data::resolve(&self.config),
            has_database: self.control_plane.lock().is_some(),
            commands: COMMANDS.iter().map(|entry| entry.name.to_owned()).collect(),
        }
    }

    /// Starts a command here, or on the member that it names.
    pub(crate) fn start(self: &Arc<Self>, command: Prepared, caller: Caller) -> Events {
        let (listener, events) = Events::channel();
        let is_member = |name: &&str| self.members().iter().any(|member| member.name == *name);
        let node = command.node().or(command.own_machine.as_deref().filter(is_member));
        let started = match node.filter(|node| *node != self.node).map(str::to_owned) {
            Some(node) => self.forward(&node, command.request, caller, listener.clone()),
            None => self.start_here(command, caller, listener.clone()),
        };
        if let Err(error) = started {
            let _ = listener.try_send(Event::Error { message: with_causes(&error) });
        }
        events
    }

    /// Whether the caller means this node, and not just any member.
    fn is_chosen(&self, command: &Prepared, caller: &Caller) -> bool {
        self.cluster.is_none() || caller.address.is_none() || command.node().is_some()
    }

    fn check(&self, command: &Prepared, caller: &Caller) -> Result<()> {
        ensure!(
            command.entry.node != NodeOption::Required || self.is_chosen(command, caller),
            "name the node with --node. `kodiak cluster status` lists the nodes"
        );
        ensure!(
            command.leaving_node.as_ref() != Some(&self.node),
            "node {} has received this command, and cannot remove itself. Send it to another member",
            self.node
        );
        ensure!(
            command.entry.needs != Needs::Folder || self.config.ends_with(data::CONFIG),
            "this command needs a node whose configuration file is named {}, not {}",
            data::CONFIG,
            self.config.display()
        );
        Ok(())
    }

    fn start_here(
        self: &Arc<Self>,
        command: Prepared,
        caller: Caller,
        listener: mpsc::Sender<Event>,
    ) -> Result<()> {
        self.check(&command, &caller)?;
        let mut state = self.state.lock();
        if *self.stopped.borrow() {
            // The caller treats a response without an end as a node that has stopped.
            return Ok(());
        }
        if let Some(first) = state.jobs.values().find(|job| job.is_continued_by(&command)) {
            first.add_listener(listener);
            return Ok(());
        }
        let of_caller = state.jobs.values().filter(|job| job.caller.user == caller.user).count();
        ensure!(
            caller.address.is_none() || of_caller < MAX_JOBS_OF_CALLER,
            "this key is running {MAX_JOBS_OF_CALLER} commands on node {}. Try again when one has ended",
            self.node
        );

        let superseded: Vec<_> =
            state.jobs.values().filter(|job| job.is_superseded_by(&command)).cloned().collect();
        superseded.iter().for_each(|job| job.cancel());
        state.last_id += 1;
        let job = Arc::new(Job::new(state.last_id, &command, caller, listener));

        let (runner, own) = (self.clone(), job.clone());
        let thread = std::thread::Builder::new().name("command".into()).stack_size(STACK_BYTES);
        thread.spawn(move || runner.run(&own, command, &superseded)).context("cannot start a thread")?;
        state.jobs.insert(job.id, job);
        Ok(())
    }

    fn run(self: Arc<Self>, job: &Arc<Job>, command: Prepared, superseded: &[Arc<Job>]) {
        redirect::set_caller(Some(job.caller.clone()));
        if job.effect.changes_cloud() {
            self.failures.begin(&job.record);
        }
        if job.effect.moves() {
            // The node may stop before the command ends.
            self.audit(job, Ok(false));
        }
        let work = || redirect::to(job.sink(), || self.clone().work(job, command, superseded));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work))
            .unwrap_or_else(|_| Err(anyhow::anyhow!("the command has crashed. See the node's log")));

        let problem = match &result {
            _ if !job.effect.changes_cloud() => None,
            Ok(outcome) => (outcome.exit_code == 1).then(|| "it is incomplete".to_owned()),
            Err(error) => Some(with_causes(error)),
        };
        // Read once, and in this order: a stop cancels every job, and can come just after it has made this one fail.
        let was_cancelled = job.was_cancelled();
        let is_stopping = *self.stopped.borrow();
        match &problem {
            _ if !job.effect.changes_cloud() => {}
            None => self.failures.succeed(&job.record),
            // The record stays until the failure replaces it, or the next start reports the interruption.
            Some(_) if is_stopping || !was_cancelled && job.is_abandoned() => {}
            Some(_) => _ = self.failures.forget(job.id),
        }
        self.audit(job, if problem.is_some() { Err(()) } else { Ok(true) });
        if problem.is_some() {
            superseded
                .iter()
                .for_each(|other| self.report_failure(other, "a contrary command has stopped it"));
        }

        self.state.lock().jobs.remove(&job.id);
        job.send_result(result);
        if let Some(problem) = problem.filter(|_| !was_cancelled && !is_stopping && !job.is_result_received())
        {
            self.report_failure(job, &problem);
        }
        job.disconnect();
    }

    fn work(self: Arc<Self>, job: &Job, command: Prepared, superseded: &[Arc<Job>]) -> Result<Outcome> {
        let Entry { needs, node, .. } = *command.entry;
        let is_on_chosen_node = self.is_chosen(&command, &job.caller);
        let shows_one_node =
            node == NodeOption::Optional && needs != Needs::Database && job.effect == Effect::Reads;
        if shows_one_node && !is_on_chosen_node {
            complain(format_args!("This is node {}. Choose another with --node.", self.node));
        }

        // The finding is only in memory, so it would not outlast the restart that it warns of.
        if job.effect.changes_cloud()
            && let Some(problem) = self.failures.save_problem()
        {
            complain(format_args!("Warning: {problem}."));
        }

        for other in superseded {
            complain(format_args!("Stopped `kodiak {}`, which was still running.", other.description));
            // It would otherwise request its own change once more, after this one.
            while self.state.lock().jobs.contains_key(&other.id) {
                redirect::pause(Duration::from_millis(20))?;
            }
        }
        (command.work)(&Context { config: self.config.clone(), needs, is_on_chosen_node, runner: Some(self) })
    }

    fn audit(&self, job: &Job, is_done: Result<bool, ()>) {
        if job.effect.changes_cloud() && job.caller.address.is_some() && !*self.stopped.borrow() {
            self.runtime.block_on(audit::record_remote_command(
                &job.caller,
                job.description.clone(),
                is_done,
            ));
        }
    }

    /// For a failure that no caller has seen.
    fn report_failure(&self, job: &Job, problem: &str) {
        tracing::warn!(command = job.description, problem, "a command has failed after its caller had left");
        self.failures.fail(&job.record, problem);
    }

    /// The commands that are running on this node.
    pub(super) fn running(&self) -> Vec<Running> {
        self.state.lock().jobs.values().map(|job| job.describe(&self.node)).collect()
    }

    /// Stops a job or dismisses its failure, and says which.
    pub(super) fn cancel(&self, id: u64) -> Result<String> {
        if let Some(job) = self.state.lock().jobs.get(&id) {
            job.cancel();
            return Ok(format!("`kodiak {}` stops before its next step.", job.description));
        }
        ensure!(
            self.failures.forget(id),
            "node {} runs no command {id}. See `kodiak admin commands`",
            self.node
        );
        Ok(format!("Dismissed the failure of command {id}."))
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let node = if self.cluster.is_some() { format!(" --node {}", self.node) } else { String::new() };
        self.failures.findings(&node)
    }

    /// Ends every response, so that the listeners can drain.
    pub fn stop(&self) {
        self.stopped.send_replace(true);
        for job in self.state.lock().jobs.values() {
            job.cancel();
            job.disconnect();
        }
    }

    async fn until_stopped(&self) {
        let _ = self.stopped.subscribe().wait_for(|stopped| *stopped).await;
    }
}
