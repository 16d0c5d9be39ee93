//! The state of a running node, and the responses that need several of its parts.

mod address;
mod cleanup;
mod queries;
mod readiness;
mod report;

use std::convert::Infallible;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use anyhow::Result;
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_compute::MachineMonitor;
use kodiak_proxy::observe::Observer;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_node::Node;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;

use crate::address::SharedAddress;
use crate::alerts::Alerter;
use crate::checkpoint::scheduler::Checkpoints;
use crate::clock::Timekeeper;
use crate::command::Runner;
use crate::config::roles::Roles;
use crate::control_plane::chunk_usage::ChunkCounter;
use crate::control_plane::state::State;
use crate::health::may_stop::StopCheck;
use crate::health::{FactSources, Facts, Monitor};
use crate::lifecycle::Lifecycle;
use crate::lifecycle::lost_nodes::LostNodes;
use crate::maintenance::Maintenance;
use crate::object_plane::devices::Inventory;
use crate::object_plane::losses::LossWatch;
use crate::object_plane::readiness::Probe;
use crate::reload::Reloader;
use crate::review::Stock;
use crate::root_key::RootKey;
use crate::root_key::exchange::Exchange;
use crate::shared_settings::SharedSettings;
use crate::traffic::History;
use crate::witness::Witness;

/// The parts of a node that its listeners and background tasks share.
pub struct RunningNode {
    pub recorder: PrometheusHandle,
    pub node: Arc<Node>,
    pub jobs: Arc<Jobs>,
    pub probe: Probe,
    pub roles: Roles,
    pub control_plane: watch::Receiver<State>,
    /// Set from the end of the start until the listeners close.
    pub is_serving: Arc<AtomicBool>,
    pub lifecycle: Arc<Lifecycle>,
    pub address: Arc<SharedAddress>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub lost_nodes: Arc<LostNodes>,
    pub stop_check: StopCheck,
    pub health: Monitor,
    pub(crate) alerts: Alerter,
    pub commands: Arc<Runner>,
    pub observer: Arc<Observer>,
    pub(crate) chunks: ChunkCounter,
    pub traffic: Arc<History>,
    pub(crate) machine: Arc<MachineMonitor>,
    pub reloader: Arc<Reloader>,
    pub shared_settings: Arc<SharedSettings>,
    pub root_key: Arc<RootKey>,
    pub time: Arc<Timekeeper>,
    pub losses: LossWatch,
    /// `None` unless the node uses PostgreSQL.
    pub(crate) database: Option<Arc<crate::database::Watcher>>,
    /// Set while the network service runs.
    pub host: parking_lot::Mutex<Option<kodiak_host::Host>>,
    pub witness: Arc<Witness>,
    pub inventory: parking_lot::Mutex<Inventory>,
    pub membership: Option<Arc<Membership>>,
    /// Reaches the other members of a cluster.
    pub peers: Option<Arc<TlsPeers>>,
    /// Set once the control plane runs, if this node writes checkpoints.
    pub checkpoints: Arc<OnceLock<Arc<Checkpoints>>>,
}

impl RunningNode {
    /// `None` on a standalone node.
    pub fn cluster(&self) -> Option<(Arc<Membership>, Arc<TlsPeers>)> {
        self.membership.clone().zip(self.peers.clone())
    }

    /// Lets maintenance read this node's report, and commands reach maintenance.
    pub fn connect_maintenance(self: &Arc<Self>) {
        let running = Arc::downgrade(self);
        self.maintenance.report_with(move || Some(running.upgrade()?.report()));
        self.commands.set_maintenance(&self.maintenance);
    }

    pub fn root_key_exchange(&self) -> Exchange<'_> {
        Exchange { root_key: &self.root_key, cluster: self.membership.as_deref().zip(self.peers.as_deref()) }
    }

    pub async fn facts(&self) -> Facts {
        let findings = self.commands.findings().into_iter().chain(self.shared_settings.finding());
        let sources = FactSources {
            store: &self.losses.store,
            reloader: &self.reloader,
            root_key: &self.root_key,
            traffic: &self.traffic,
            control_plane: &self.control_plane,
            is_member: self.membership.is_some(),
            findings: findings.chain(self.alerts.findings()).chain(self.maintenance.finding()).collect(),
        };
        self.health.facts(sources).await
    }

    pub async fn send_alerts(&self) -> Infallible {
        tokio::select! {
            never = self.alerts.run(|| self.reloader.settings(), || self.health.findings_in_background()) => never,
            () = self.maintenance.shutdown_begun() => std::future::pending().await,
        }
    }

    /// The future does not keep the node's devices open.
    pub(crate) fn measure_machine(
        &self,
        mut stopped: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + use<> {
        let machine = self.machine.clone();
        async move {
            tokio::select! {
                _ = stopped.wait_for(|stop| *stop) => {}
                never = machine.run() => match never {},
            }
        }
    }

    pub async fn stock(&self) -> Result<Stock> {
        Stock::take(self.node.clone(), self.health.settings().clone()).await
    }
}
