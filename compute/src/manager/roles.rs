//! Opens the service and runs the roles that `compute.roles` lists.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kodiak_service::clock::Timestamp;
use kodiak_service::queue::Worker;
use kodiak_service::{Error, Result};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{Compute, Dependencies, Parts};
use crate::agent::order::Machine;
use crate::agent::{self, Agent, Link};
use crate::clients::Clients;
use crate::conductor::images::BaseImages;
use crate::conductor::{self, Conduct, Conductor};
use crate::hypervisor::{Driver, Hypervisor, HypervisorDependencies};
use crate::remote::{Gateway, GatewayDependencies, HostSessions, NodeDial};
use crate::scheduler::{self, Schedule};
use crate::tunnel::{GatewayState, LocalDial, VolumeSockets, serve_network};
use crate::{ProcessRole, Settings, cert, consoleauth, metadata, store};

/// Jobs of the conductor that run at once. Most of them wait for another service.
const JOBS_AT_ONCE: usize = 256;

impl Parts {
    /// The hypervisor of this process. `dial` is bound to the service later.
    fn open_machine(&self, dial: Arc<LocalDial>, volume_host: &str) -> Result<Machine> {
        let Settings { hypervisor: settings, hosts, .. } = &self.settings;
        let lookup = metadata::Lookup { db: self.db.clone(), clients: self.clients.clone() };
        let (host, has_peers) = (self.host.clone(), self.node.is_member || hosts.listen.is_some());
        // A group's failover assumes that every server whose host has another name uses tunnels.
        let volumes = match self.node.is_member && volume_host != self.settings.host {
            true => VolumeSockets::on_host(host.clone(), dial.clone(), &settings.folder),
            false => VolumeSockets::on_control_node(host.clone(), dial.clone(), &settings.folder, has_peers),
        };
        let dependencies = HypervisorDependencies {
            volumes,
            images: Arc::new(self.base_images.clone()),
            snapshots: Arc::new(self.clients.images.clone()),
            metadata: Arc::new(move |network| metadata::router(lookup.clone(), network)),
            dial: dial.clone(),
            host,
        };
        let hypervisor = Hypervisor::open(settings.clone(), dependencies)?;
        hypervisor.claim_name(&self.settings.host)?;
        Ok(Machine::new(hypervisor, dial))
    }
}

impl Compute {
    pub(crate) async fn open(
        settings: Settings,
        given: Dependencies,
        volume_host: String,
    ) -> Result<Compute> {
        settings.check().map_err(Error::Invalid)?;
        given.db.migrate("compute", store::MIGRATIONS).await?;
        let db = given.db.with_own_lock("compute");
        store::key_check::verify(&db, &given.vault).await?;
        let clients = Clients::new(given.image, given.volume, given.network);
        let base_images = BaseImages {
            db: given.db,
            chunks: given.chunks,
            manifests: given.manifests,
            source: clients.images.clone(),
        };
        let mut parts = Parts {
            queue: given.queue.writing_to(db.clone()),
            vault: Arc::new(given.vault),
            console_url: given.console_url,
            tunnels: GatewayState::new(given.host.clone(), given.network_feed),
            host: given.host,
            machine: None,
            recent_usage: Default::default(),
            node: given.node,
            started_at: Timestamp::now(),
            lost_nodes: Default::default(),
            is_closing: watch::Sender::new(false),
            settings,
            db,
            clients,
            base_images,
        };
        let peers = NodeDial::new(parts.db.clone(), parts.vault.clone(), &parts.settings.host);
        let dial = Arc::new(LocalDial::new(Some(Arc::new(peers))));
        if parts.settings.runs(ProcessRole::Compute) {
            parts.machine = Some(Arc::new(parts.open_machine(dial.clone(), &volume_host)?));
        }
        let compute = Compute(Arc::new(parts));
        dial.bind(&compute);
        compute.register().await?;
        Ok(compute)
    }

    /// Registers the gateway for joined hosts on `listener`. The returned future serves it until `stop` is set.
    pub async fn serve_hosts(
        &self,
        listener: TcpListener,
        stop: watch::Receiver<bool>,
    ) -> Result<BoxFuture<'static, ()>> {
        let settings = &self.settings.hosts;
        self.tunnels.set_address(settings.address(listener.local_addr().map_err(Error::internal)?));
        let is_conductor = self.settings.runs(ProcessRole::Conductor);
        let dependencies = GatewayDependencies {
            db: self.db.clone(),
            vault: self.vault.clone(),
            host: self.host.clone(),
            tunnels: Arc::new(self.clone()),
            sessions: is_conductor.then(|| Arc::new(self.clone()) as Arc<dyn HostSessions>),
        };
        Ok(Gateway::open(settings, listener, dependencies).await?.run(stop))
    }

    /// Runs the roles other than the API until `stop` is set. Guests keep running after that.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        let (queue, mut tasks) = (&self.queue, JoinSet::new());
        if self.settings.runs(ProcessRole::Scheduler) {
            let worker = Worker::new(queue, scheduler::TOPIC, Arc::new(()), stop.clone());
            tasks.spawn(worker.does::<Schedule>().run());
        }
        if self.settings.runs(ProcessRole::Conductor) {
            let worker = Worker::new(queue, conductor::TOPIC, Arc::new(self.conductor()), stop.clone());
            tasks.spawn(worker.does::<Conduct>().at_once(JOBS_AT_ONCE).run());
            tasks.spawn(self.clone().reconcile(stop.clone()));
            tasks.spawn(self.clone().recover_until_closing(stop.clone()));
            tasks.spawn(self.clone().resume_restored_servers(stop.clone()));
            tasks.spawn(self.clone().end_jobs_of_lost_hosts(stop.clone()));
        }
        if self.settings.runs(ProcessRole::Consoleauth) {
            tasks.spawn(consoleauth::worker(&self, stop.clone()).run());
        }
        if self.settings.runs(ProcessRole::Cert) {
            tasks.spawn(cert::worker(&self, stop.clone()).run());
        }
        if let Some(machine) = &self.machine {
            self.spawn_hypervisor(machine.clone(), &mut tasks, &stop);
        } else if self.host.has_ovn_failover() {
            let dial = Arc::new(NodeDial::new(self.db.clone(), self.vault.clone(), &self.settings.host));
            let (host, mut stop) = (self.host.clone(), stop.clone());
            tasks.spawn(async move {
                tokio::select! {
                    _ = stop.wait_for(|stop| *stop) => {}
                    never = serve_network(&host, dial) => match never {},
                }
            });
        }
        tasks.spawn(self.send_heartbeats(stop));
        Box::pin(async move { drop(tasks.join_all().await) })
    }

    async fn recover_until_closing(self, stop: watch::Receiver<bool>) {
        let mut is_closing = self.is_closing.subscribe();
        tokio::select! {
            () = self.keep_servers_available(stop) => {}
            _ = is_closing.wait_for(|is_closing| *is_closing) => {}
        }
    }

    fn spawn_hypervisor(&self, machine: Arc<Machine>, tasks: &mut JoinSet<()>, stop: &watch::Receiver<bool>) {
        let name = &self.settings.host;
        let agent = || self.agent_for(name, Link::Local(machine.clone()));
        let worker = Worker::new(&self.queue, &agent::topic(name), Arc::new(agent()), stop.clone());
        tasks.spawn(agent::with_tasks(worker).run());
        tasks.spawn(self.clone().watch_local_guests(agent(), stop.clone()));
        tasks.spawn(machine.hypervisor.clone().run(stop.clone()));
        if self.settings.hypervisor.driver != Driver::Test {
            let (host, stop) = (self.host.clone(), stop.clone());
            tasks.spawn(async move { machine.serve_network(&host, stop).await });
        }
    }

    pub(crate) fn conductor(&self) -> Conductor {
        Conductor {
            db: self.db.clone(),
            clients: self.clients.clone(),
            base_images: self.base_images.clone(),
        }
    }

    /// The hypervisor of this process, if it has the compute role.
    pub(crate) fn local_hypervisor(&self) -> Option<&Hypervisor> {
        self.machine.as_ref().map(|machine| &machine.hypervisor)
    }

    pub(crate) fn agent_for(&self, host: &str, link: Link) -> Agent {
        Agent { host: host.into(), link, db: self.db.clone(), vault: self.vault.clone() }
    }

    /// Shuts the guests of this process down before its host stops. Active servers start again with the service.
    pub async fn shut_down_guests(&self) -> Result<()> {
        match &self.machine {
            Some(machine) => machine.shut_down_guests().await,
            None => Ok(()),
        }
    }
}
