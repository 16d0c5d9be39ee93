//! Joined hosts and further control nodes for a [`Cloud`]. They use libvirt's test driver and the real stream.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::Result;
use kodiak_service::db::Database;
use kodiak_service::testing::{on_each_database, until};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cloud::{ADMIN, Cloud, run_on, sqlite};
use crate::agent::order::PowerStates;
use crate::agent::{Agent, Guests, Link};
use crate::hypervisor::Hypervisor;
use crate::model::host::HostState;
use crate::tunnel::Dial;
use crate::{
    Compute, Dependencies, Driver, HostAgent, HostClient, HostSettings, Hosts, ProcessRole, Settings, store,
};

/// Tasks that can be stopped without the rest of the cloud.
struct Process {
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
    gateway: Option<String>,
}

impl Process {
    fn new() -> Process {
        Process { stop: watch::Sender::new(false), tasks: JoinSet::new(), gateway: None }
    }

    async fn end(self) {
        self.stop.send_replace(true);
        self.tasks.join_all().await;
    }
}

type MakeDependencies = Box<dyn Fn(&str) -> Dependencies + Send + Sync>;

pub struct Fleet {
    folder: PathBuf,
    dependencies: MakeDependencies,
    agents: Mutex<HashMap<String, HostAgent>>,
    clients: Mutex<HashMap<String, HostClient>>,
    /// By the name of the host or node.
    running: Mutex<HashMap<String, Process>>,
}

impl Fleet {
    pub fn new(folder: &Path, dependencies: MakeDependencies) -> Fleet {
        let (agents, clients, running) = Default::default();
        Fleet { folder: folder.join("fleet"), dependencies, agents, clients, running }
    }

    pub async fn end(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        futures_util::future::join_all(running.into_values().map(Process::end)).await;
    }
}

/// The settings of a control node with a gateway on a free port, which gives up on a host after a second.
pub fn with_gateway() -> Settings {
    let mut settings = Settings { host_timeout: 1, ..Settings::default() };
    settings.hosts.listen = Some(([127, 0, 0, 1], 0).into());
    settings
}

/// A control node's process with its gateway, if its settings have one.
async fn serve_hosts(compute: &Compute) -> Process {
    let mut process = Process::new();
    if let Some(address) = compute.settings.hosts.listen {
        let listener = TcpListener::bind(address).await.unwrap();
        process.gateway = Some(listener.local_addr().unwrap().to_string());
        process.tasks.spawn(compute.serve_hosts(listener, process.stop.subscribe()).await.unwrap());
    }
    process
}

impl Cloud {
    /// Serves the gateway of the first node, `n1`, if its settings have one.
    pub(super) async fn open_gateway(&self) {
        let process = serve_hosts(&self.compute).await;
        self.fleet.running.lock().insert("n1".into(), process);
    }

    /// Starts another control node.
    pub async fn add_node(&self, node: &str, mut settings: Settings) -> Result<Compute> {
        (settings.hypervisor.driver, settings.hypervisor.folder) =
            (Driver::Test, self.fleet.folder.join(node));
        let compute = crate::open(settings, (self.fleet.dependencies)(node)).await?;
        let mut process = serve_hosts(&compute).await;
        process.tasks.spawn(compute.clone().background(process.stop.subscribe()));
        self.fleet.running.lock().insert(node.into(), process);
        Ok(compute)
    }

    /// Opens the service for a Xen node whose libvirtd does not run.
    pub async fn open_without_libvirtd(&self, node: &str, mut settings: Settings) -> Result<Compute> {
        let folder = self.fleet.folder.join(node);
        let system =
            kodiak_host::SystemSettings { libvirt_socket: folder.join("none"), ..Default::default() };
        let host =
            kodiak_host::Settings { folder: folder.join("host"), system: Some(system), ..Default::default() };
        (settings.hypervisor.driver, settings.hypervisor.folder) = (Driver::Xen, folder);
        let host = kodiak_host::Host::new(host);
        crate::open(settings, Dependencies { host, ..(self.fleet.dependencies)(node) }).await
    }

    /// Starts a control node with one role, under its own name.
    pub async fn add_role(&self, node: &str, role: ProcessRole, settings: Settings) -> Compute {
        self.add_node(node, Settings { host: node.into(), roles: [role].into(), ..settings }).await.unwrap()
    }

    /// Stops a node that was added, or the gateway of `n1`.
    pub async fn stop_node(&self, node: &str) {
        let process = self.fleet.running.lock().remove(node).unwrap();
        process.end().await;
    }

    /// Enrols a host without starting it.
    pub async fn enrol(&self, name: &str) -> HostClient {
        let token = Hosts::new(self.compute.db.clone()).token(name, Duration::from_secs(600)).await.unwrap();
        let folder = self.fleet.folder.join(name);
        std::fs::create_dir_all(&folder).unwrap();
        crate::join_host(&token, &folder.join("credentials")).await.unwrap();
        let client = HostClient::open(&folder.join("credentials")).unwrap();
        let agent = HostAgent::open(self.host_settings(name), client.clone()).unwrap();
        self.fleet.agents.lock().insert(name.into(), agent);
        self.fleet.clients.lock().insert(name.into(), client.clone());
        client
    }

    pub fn host_settings(&self, name: &str) -> HostSettings {
        let mut settings = HostSettings::default();
        settings.hypervisor.driver = Driver::Test;
        settings.resolve_paths(&self.fleet.folder.join(name));
        settings
    }

    pub async fn add_host(&self, name: &str) {
        self.enrol(name).await;
        self.start_host(name).await;
    }

    /// Runs an enrolled host's agent, and waits until it has a session.
    pub async fn start_host(&self, name: &str) {
        let (agent, mut process) = (self.fleet.agents.lock()[name].clone(), Process::new());
        process.tasks.spawn(agent.run(process.stop.subscribe()));
        self.fleet.running.lock().insert(name.into(), process);
        until(async || self.host(name).await.map(|it| it.host.connected), |it| *it == Some(true)).await;
    }

    /// Ends a host's session. Its guests keep running.
    pub async fn stop_host(&self, name: &str) {
        self.stop_node(name).await;
        until(async || self.host(name).await.map(|it| it.host.connected), |it| *it != Some(true)).await;
    }

    /// Restarts a joined host's machine, which loses its guests.
    pub async fn reboot_host(&self, name: &str) {
        self.stop_host(name).await;
        let client = self.fleet.clients.lock()[name].clone();
        let agent = HostAgent::open(self.host_settings(name), client).unwrap();
        self.fleet.agents.lock().insert(name.into(), agent);
        self.start_host(name).await;
    }

    /// Opens tunnels as a joined host, whether or not its agent runs.
    pub fn dial(&self, name: &str) -> Arc<dyn Dial> {
        Arc::new(self.fleet.clients.lock()[name].clone())
    }

    /// Another control node that has only the API role and a gateway.
    pub async fn api_node(&self) -> Compute {
        self.add_role("api", ProcessRole::Api, with_gateway()).await
    }

    /// The node that holds a host's session.
    pub fn conductor_of(&self, name: &str) -> String {
        let gateway = self.fleet.clients.lock()[name].gateway().borrow().clone().unwrap();
        let running = self.fleet.running.lock();
        running.iter().find(|(_, it)| it.gateway.as_ref() == Some(&gateway)).unwrap().0.clone()
    }

    pub async fn host(&self, name: &str) -> Option<HostState> {
        store::hosts::state(&mut self.compute.db.read().await.unwrap(), name).await.unwrap()
    }

    pub fn local_agent(&self) -> Agent {
        self.compute.agent_for("local", Link::Local(self.compute.machine.clone().unwrap()))
    }

    pub async fn compare_local_guests(&self) {
        self.compute
            .compare_guests(&self.local_agent(), &mut Guests::default(), Duration::ZERO)
            .await
            .unwrap();
    }

    pub fn hypervisor(&self, name: &str) -> Hypervisor {
        let joined = self.fleet.agents.lock().get(name).map(HostAgent::machine);
        let local = self.compute.machine.clone().filter(|_| name == "local");
        joined.or(local).unwrap().hypervisor.clone()
    }

    pub async fn guests_on(&self, name: &str) -> PowerStates {
        self.hypervisor(name).power_states().await.unwrap()
    }

    /// An active server of Alice's on this host. The other hosts are disabled meanwhile.
    pub async fn boot_on(&self, name: &str, fields: Value) -> String {
        let mut others = store::hosts::states(&mut self.compute.db.read().await.unwrap()).await.unwrap();
        others.retain(|it| it.host.name != name && !it.service.disabled);
        for other in &others {
            self.set_service(&other.host.name, json!({ "status": "disabled" })).await;
        }
        let id = self.boot(fields).await;
        for other in &others {
            self.set_service(&other.host.name, json!({ "status": "enabled" })).await;
        }
        id
    }

    /// Updates a host's compute service.
    pub async fn set_service(&self, name: &str, changes: Value) {
        let service = self.host(name).await.unwrap().service.id;
        self.send(ADMIN, &format!("PUT /v2.1/os-services/{service}"), changes).await.ok();
    }
}

async fn run_with_hosts(db: Database, names: &[&str], test: impl AsyncFn(&Cloud)) {
    run_on(db, with_gateway(), async |cloud| {
        futures_util::future::join_all(names.iter().map(|name| cloud.add_host(name))).await;
        test(cloud).await;
    })
    .await;
}

/// Runs a test on a cloud that has these joined hosts besides `local`.
pub async fn on_hosts(names: &[&str], test: impl AsyncFn(&Cloud)) {
    let (_folder, db) = sqlite().await;
    run_with_hosts(db, names, test).await;
}

/// The same over each kind of database.
pub async fn on_each_hosts(names: &[&str], test: impl AsyncFn(&Cloud)) {
    on_each_database(async |db| run_with_hosts(db, names, &test).await).await;
}
