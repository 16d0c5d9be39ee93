//! The order in which the server starts and stops.
//!
//! 1. Everything that can fail locally: certificates, devices, keys and every listener.
//! 2. The other cluster members hear of this start.
//! 3. The control plane gets one attempt to start. If its database is down, it continues in the background.
//! 4. The requested buckets get one attempt too. The node is not ready until they exist.
//! 5. The proxy accepts connections. A restarted member reports ready once it has caught up.
//!
//! A member registers with the cluster in step 2, but on its first start only after step 3. Registering gives a new
//! member a vote and a share of the data, so nothing that can fail may follow it.
//!
//! After a signal the node gives the shared address up and reports unready. It serves on for the shutdown delay, and
//! then drains its listeners.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::OptionFuture;
use kodiak_cluster::Refusal;
use kodiak_listener::{Listener, Transport};
use kodiak_proxy::s3::{Remote, S3Front};
use kodiak_proxy::server::ServerSettings;
use kodiak_proxy::store::{Store, Webhook};
use kodiak_service::keystone::Keystone;
use kodiak_service::log::Log;
use kodiak_storage_api::remote::Gate;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use crate::address::SharedAddress;
use crate::alerts::Alerter;
use crate::audit::Auditing;
use crate::bootstrap::{Applier, Bootstrap, formation};
use crate::clock::Timekeeper;
use crate::command::Runner;
use crate::config::data::{require_distinct_devices, take_guest_shutdown_request};
use crate::config::endpoints::Endpoints;
use crate::config::settings::Settings;
use crate::control_plane::listeners::Listeners;
use crate::control_plane::state::State;
use crate::health::Monitor;
use crate::health::may_stop::StopCheck;
use crate::lifecycle::Lifecycle;
use crate::listeners::ClientListeners;
use crate::maintenance::{self, Maintenance};
use crate::metrics;
use crate::mirror::Mirror;
use crate::object_plane::devices::{Current, Devices, Inventory};
use crate::object_plane::losses::LossWatch;
use crate::object_plane::member::{Enlisted, Serving};
use crate::object_plane::open::{ObjectPlane, with_object_plane};
use crate::object_plane::readiness::Probe;
use crate::object_plane::{bucket_names, jobs, remote_stores, webhooks};
use crate::proxy::{Proxy, transfer_front};
use crate::rejoin;
use crate::reload::{self, Reloader};
use crate::root_key::{RootKey, exchange};
use crate::running_node::RunningNode;
use crate::shared_settings::{self, SharedSettings};
use crate::supervisor::Supervisor;
use crate::supervisor::services::Environment;
use crate::{database, https, local_server, memory, observe, process, recorder};

/// How long a stopping node keeps the shared address for the transfers that are in progress there.
const ADDRESS_DRAIN: Duration = Duration::from_secs(15);

/// Not a generic parameter, which would compile the whole server again in the calling crate.
type Publish<'a> = &'a mut dyn FnMut(&Endpoints) -> Result<()>;

/// Serves until SIGTERM or SIGINT. `publish` is called once the node serves, and again whenever the state of the
/// control plane changes. In a `folder` of `kodiak up` identity gets its administrator.
pub fn serve(
    settings: Settings,
    folder: Option<&Path>,
    bootstrap: &Bootstrap,
    publish: Publish<'_>,
) -> Result<()> {
    require_distinct_devices(&settings.storage.devices)?;
    let log = process::log();
    let mut settings = shared_settings::start::catch_up(settings)?;
    if !settings.log.is_default() {
        process::set_log_filter(&log, &settings.log);
    }
    process::raise_file_limit();
    process::prepare_for_restarts();
    memory::fit(settings.storage.devices.len());
    memory::scale_default(
        &mut settings.proxy.server.max_connections,
        ServerSettings::default().max_connections,
    );
    let (recorder, transport) = (recorder::install()?, https::start(&settings)?);
    let process = Process { settings: &settings, folder, log, recorder, transport };
    with_object_plane(&settings, async |plane| Box::pin(process.run(plane, bootstrap, publish)).await)
}

/// What exists before the devices are open.
struct Process<'a> {
    settings: &'a Settings,
    folder: Option<&'a Path>,
    log: Log,
    recorder: PrometheusHandle,
    transport: Transport,
}

impl Process<'_> {
    async fn run(self, plane: ObjectPlane, bootstrap: &Bootstrap, publish: Publish<'_>) -> Result<()> {
        let Process { settings, folder, .. } = self;
        keep_time(&plane.time, plane.member.as_ref());
        configure(&plane.store, settings);
        crate::recovery::cloud_kit::keep_on_devices(settings, &plane.mirror);
        let listeners = ClientListeners::bind(settings, &self.transport).await?;
        let mut endpoints = listeners.endpoints(settings, folder)?;
        endpoints.cluster = plane.member.as_ref().map(|member| member.address);
        let state = watch::Sender::new(if settings.uses_database() { State::Starting } else { State::Off });
        let running = self.running_node(&plane, state.subscribe())?;
        let Process { log, transport, .. } = self;
        let ObjectPlane { store, member, mirror, gate, .. } = plane;
        running.serve_queries();
        running.connect_maintenance();
        let auditing =
            Auditing::start(settings, &store, running.is_serving.clone(), running.membership.as_deref())?;
        let environment = Environment {
            settings,
            folder,
            store: store.clone(),
            log,
            running: running.clone(),
            https_client: https::service_client(settings, &transport)?,
            keystone: settings.proxy.keystone.clone().map(Keystone::new).transpose()?.map(Arc::new),
            transport,
        };
        let supervisor = Supervisor::new(environment, state, endpoints);
        let new_proxy = |bound| Proxy::new(settings, bound, &store, supervisor.verifier(), running.clone());
        let proxy = listeners.proxy.map(new_proxy).transpose()?;
        let proxy = supervisor.add_dashboard(proxy, &listeners.control_plane)?;
        let outbound = Outbound::new(settings, transfer_front(proxy.as_ref(), settings, &store)?)?;
        let applier = bootstrap.applier(settings, proxy.is_some().then(|| outbound.front.clone()))?;

        let (stop, stopped) = watch::channel(false);
        tokio::spawn(running.traffic.clone().record(running.recorder.clone(), stopped.clone()));
        tokio::spawn(running.measure_machine(stopped.clone()));
        let serving = member.map(|member| member.serve(store.clone(), &running.witness, stopped));
        let member = OptionFuture::from(serving).await.transpose()?;
        let server = Server {
            settings,
            folder,
            store,
            running,
            supervisor,
            member,
            stop,
            mirror,
            gate,
            formed: Arc::default(),
            auditing,
            applier,
        };
        let is_first_start = server.start(outbound, listeners.metrics).await?;
        server.run(proxy, listeners.control_plane, is_first_start, bootstrap, publish).await
    }

    fn running_node(
        &self,
        plane: &ObjectPlane,
        control_plane: watch::Receiver<State>,
    ) -> Result<Arc<RunningNode>> {
        let Process { settings, folder, ref log, ref recorder, ref transport } = *self;
        let ObjectPlane { store, node, jobs, member, time, witness, mirror, .. } = plane;
        let membership = member.as_ref().map(Enlisted::membership);
        let cluster = member.as_ref().map(|member| (member.membership(), member.peers.clone()));
        let checkpoints = Arc::new(OnceLock::new());
        let targets = reload::Targets {
            store: store.clone(),
            membership: membership.clone(),
            checkpoints: checkpoints.clone(),
        };
        let reloader = Arc::new(Reloader::new(settings, log.clone(), targets)?);
        let shared_settings = SharedSettings::new(reloader.clone(), mirror.clone(), cluster.clone());
        let parts = maintenance::Parts {
            settings: settings.clone(),
            cluster: cluster.clone(),
            lifecycle: Arc::new(Lifecycle::new(store.clone())),
            address: Arc::new(SharedAddress::new(settings, cluster.clone())),
            database: database::Watcher::start(settings, membership.as_ref().map(|it| it.watch()))
                .map(Arc::new),
        };
        let alerts = Alerter::new(settings, cluster.clone());
        let commands = Runner::new(settings, store, &shared_settings, cluster)?;
        Ok(Arc::new(RunningNode {
            observer: observe::observer(settings, store, node, member.as_ref(), recorder),
            recorder: recorder.clone(),
            probe: Probe::new(settings, store.clone(), node.clone()),
            losses: LossWatch::new(settings, store.clone(), node.clone()),
            inventory: Inventory::of(settings, node).into(),
            peers: member.as_ref().map(|member| member.peers.clone()),
            membership,
            witness: witness.clone(),
            time: time.clone(),
            node: node.clone(),
            jobs: jobs.clone(),
            roles: settings.roles.clone(),
            control_plane,
            is_serving: Arc::default(),
            lifecycle: parts.lifecycle.clone(),
            address: parts.address.clone(),
            lost_nodes: Arc::default(),
            stop_check: StopCheck::new(settings, folder),
            health: Monitor::new(settings, folder, transport.tls.clone()),
            alerts,
            commands,
            database: parts.database.clone(),
            maintenance: Maintenance::new(parts),
            host: Default::default(),
            checkpoints,
            chunks: Default::default(),
            traffic: Arc::default(),
            machine: Default::default(),
            reloader,
            shared_settings,
            root_key: RootKey::open(settings)?,
        }))
    }
}

/// The clients of webhooks and remotes. They are built before the node registers, because that can fail.
struct Outbound {
    front: Arc<S3Front>,
    webhooks: Vec<Webhook>,
    remotes: BTreeMap<String, Remote>,
}

impl Outbound {
    fn new(settings: &Settings, front: Arc<S3Front>) -> Result<Outbound> {
        let webhooks = webhooks::build(&settings.proxy.webhooks)?;
        Ok(Outbound { front, webhooks, remotes: remote_stores::build(settings)? })
    }
}

/// Shares the clock with the control plane, and keeps it on the right time.
fn keep_time(time: &Arc<Timekeeper>, member: Option<&Enlisted>) {
    let clock = time.clock.clone();
    kodiak_service::clock::set_source(move || clock.wall_micros());
    tokio::spawn(time.clone().run(member.map(|member| (member.membership(), member.peers.clone()))));
}

/// Every role coordinates reads and writes, so these settings apply to all of them.
fn configure(store: &Arc<Store>, settings: &Settings) {
    store.set_write_affinity(settings.proxy.write_affinity.clone());
    store.set_reaper(settings.proxy.reaper.clone());
    if settings.proxy.listing_rows > 0 {
        store.set_split_rows(settings.proxy.listing_rows);
    }
    store.set_lifecycle(settings.proxy.lifecycle);
}

async fn serve_once_formed(proxy: Proxy, formed: Arc<Notify>, mut stopped: watch::Receiver<bool>) {
    tokio::select! {
        () = formed.notified() => proxy.serve(stopped).await,
        _ = stopped.changed() => {}
    }
}

/// SIGTERM and SIGINT.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen() -> Result<StopSignals> {
        crate::process::cancel_restart_on_signals()?;
        Ok(StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// A node whose local resources are all in place.
struct Server<'a> {
    settings: &'a Settings,
    folder: Option<&'a Path>,
    store: Arc<Store>,
    running: Arc<RunningNode>,
    supervisor: Supervisor<'a>,
    member: Option<Serving>,
    stop: watch::Sender<bool>,
    mirror: Arc<Mirror>,
    gate: Arc<Gate>,
    /// Notified once the node is not, or no longer, part of a cluster that is forming.
    formed: Arc<Notify>,
    auditing: Auditing,
    applier: Applier,
}

impl Server<'_> {
    /// Starts the background work, and returns whether this is a member's first start.
    async fn start(&self, outbound: Outbound, metrics: Option<Listener>) -> Result<bool> {
        let is_first_start = self.member.as_ref().is_some_and(Serving::is_first_start);
        if !is_first_start {
            self.register().await;
        }

        let s3 = &self.settings.proxy.s3;
        let stopped = self.stop.subscribe();
        bucket_names::start(&self.store, s3.bucket_names, self.member.is_some()).await?;
        self.store.run_notifications(outbound.webhooks, &s3.region, &stopped);
        outbound.front.run_transfers(outbound.remotes, &stopped);
        self.running.reloader.front.get_or_init(|| Arc::downgrade(&outbound.front));
        self.running.commands.connect(&outbound.front);
        self.running.start_address_election(stopped);
        if let Some((membership, peers)) = self.running.cluster() {
            tokio::spawn(self.running.lost_nodes.clone().run(membership, peers, self.stop.subscribe()));
        }
        if let Some(listener) = metrics {
            tokio::spawn(metrics::serve(listener, self.running.clone()));
        }
        Ok(is_first_start)
    }

    /// Runs the object plane and the control plane until both have stopped.
    async fn run(
        self,
        proxy: Option<Proxy>,
        listeners: Listeners,
        is_first_start: bool,
        bootstrap: &Bootstrap,
        publish: Publish<'_>,
    ) -> Result<()> {
        let stopped = self.stop.subscribe();
        let object_plane = async {
            let served = self.serve(proxy, is_first_start, bootstrap, publish).await;
            self.stop.send_replace(true);
            served
        };
        let control_plane =
            self.running.maintenance.run_services(stopped, |stop| self.supervisor.run(listeners, stop));
        let (served, ()) = tokio::join!(object_plane, control_plane);
        self.auditing.stop().await;
        let refusal = served.as_ref().err().and_then(|error| error.downcast_ref());
        if let (Some(Refusal::WasRemoved { .. }), Some(database)) = (refusal, &self.running.database) {
            database.leave().await;
        }
        self.store.stop_deferred_folds().await;
        if let Some(member) = self.member {
            member.end().await;
        }
        served
    }

    /// Takes this node's place in the cluster, and starts the jobs of its devices.
    async fn register(&self) {
        if let Some(member) = &self.member {
            member.register().await;
        }
        let RunningNode { node, jobs, .. } = &*self.running;
        let name = self.settings.cluster.node.clone();
        crate::cleanup::blocks::connect(&self.store, name, node.clone(), self.running.cluster());
        jobs::start(self.settings, &self.store, node, jobs, &self.stop.subscribe());
    }

    fn devices(&self) -> Result<Devices<'_>> {
        Ok(Devices {
            node: &self.running.node,
            inventory: &self.running.inventory,
            roles: &self.running.roles,
            witness: &self.running.witness,
            membership: self.running.membership.as_ref(),
            store: &self.store,
            member: self.member.as_ref(),
            gate: &self.gate,
            mirror: &self.mirror,
            current: Current::new(self.settings)?.into(),
        })
    }

    /// Completes the start, serves until a signal arrives or the cluster refuses this process, and drains the proxy.
    async fn serve(
        &self,
        proxy: Option<Proxy>,
        is_first_start: bool,
        bootstrap: &Bootstrap,
        publish: Publish<'_>,
    ) -> Result<()> {
        let signals = StopSignals::listen()?;
        let hangups = signal(SignalKind::hangup())?;
        if !is_first_start {
            rejoin::start(&self.running, &self.settings.cluster);
        }
        let (mut serving, registered) = (None, Notify::new());
        let running = &*self.running;
        let devices = self.devices()?;
        let work = async {
            self.supervisor.first_attempt().await?;
            if is_first_start {
                self.register().await;
                registered.notify_one();
            }
            // A setting may have changed while the devices were being opened.
            tokio::join!(
                Box::pin(exchange::start(running.root_key_exchange())),
                Box::pin(running.shared_settings.catch_up())
            );
            let obstacle = Box::pin(self.obstacle(bootstrap)).await?;
            crate::first_start::confirm(self.settings)?;
            self.settings.layers.save_environment();
            if self.settings.cluster.folder.is_none() {
                self.store.start_deferred_folds().await;
            }
            serving = proxy.map(|proxy| {
                tokio::spawn(serve_once_formed(proxy, self.formed.clone(), self.stop.subscribe()))
            });
            self.running.is_serving.store(obstacle.is_none(), Ordering::Relaxed);
            let commands = local_server::bind(self.settings);
            tokio::select! {
                failed = self.keep_publishing(publish) => failed,
                Err(error) = Box::pin(self.become_ready(bootstrap, obstacle)) => Err(error),
                never = Box::pin(local_server::serve(commands, &self.running, &devices)) => Ok(never),
                never = Box::pin(exchange::run(running.root_key_exchange())) => Ok(never),
                never = Box::pin(reload::run(&running.reloader, hangups, || devices.settings())) => Ok(never),
                never = Box::pin(running.shared_settings.run()) => Ok(never),
                never = Box::pin(devices.supervise()) => Ok(never),
                never = Box::pin(running.losses.run()) => Ok(never),
                never = Box::pin(running.send_alerts()) => Ok(never),
                never = Box::pin(running.maintenance.run()) => Ok(never),
            }
        };
        let keep_up = async {
            let Some(member) = &self.member else { return std::future::pending().await };
            if is_first_start {
                // Keeping up would register the node.
                registered.notified().await;
            }
            member.keep_up().await
        };
        let ended = tokio::select! {
            () = self.until_time_to_stop(signals) => Ok(()),
            Err(error) = work => Err(error),
            refusal = keep_up => Err(refusal.into()),
        };
        tokio::select! {
            stopped = Box::pin(self.shut_down(serving)) => stopped?,
            never = Box::pin(self.follow_maps()) => match never {},
        }
        ended
    }

    /// Waits for a signal, and then for load balancers to notice that the node is unready. A second signal ends that.
    async fn until_time_to_stop(&self, mut signals: StopSignals) {
        let RunningNode { maintenance, address, lifecycle, .. } = &*self.running;
        tokio::select! {
            () = signals.next() => {}
            () = maintenance.stop_requested() => {}
        }
        if maintenance.is_shutting_down() {
            return;
        }
        tokio::select! {
            () = address.leave(lifecycle, ADDRESS_DRAIN) => lifecycle.begin_shutdown(),
            () = signals.next() => return,
        }

        let delay = self.running.lifecycle.shutdown_delay(&self.settings.cluster);
        if !delay.is_zero() && self.running.is_serving.load(Ordering::Relaxed) {
            tracing::info!(?delay, "reporting unready before the shutdown");
            let _ = tokio::time::timeout(delay, signals.next()).await;
        }
    }

    /// Shuts the guests down if that was requested, and drains the proxy.
    async fn shut_down(&self, serving: Option<JoinHandle<()>>) -> Result<()> {
        self.running.lifecycle.begin_shutdown();
        self.running.address.hand_over().await;
        // Both requests must be cleared.
        let in_data_folder = self.folder.is_some_and(take_guest_shutdown_request);
        if take_guest_shutdown_request(&self.settings.host.folder) || in_data_folder {
            self.supervisor.shut_down_guests().await;
        }
        tracing::info!("stopping");
        self.running.commands.stop();
        self.running.is_serving.store(false, Ordering::Relaxed);
        self.stop.send_replace(true);
        if let Some(serving) = serving {
            serving.await.context("the proxy server task failed")?;
        }
        Ok(())
    }

    /// Peers would refuse the last requests of a stopping node if it no longer applied new maps.
    async fn follow_maps(&self) -> Infallible {
        if let Some(member) = &self.member {
            member.follow().await;
        }
        std::future::pending().await
    }

    /// Tries the last steps of the start, and returns why the node is not ready yet.
    async fn obstacle(&self, bootstrap: &Bootstrap) -> Result<Option<String>> {
        if let Some((folder, membership)) = self.folder.zip(self.running.membership.as_ref())
            && !formation::finish(folder, &membership.map(), &self.store, &self.running.probe).await?
        {
            return Ok(Some("the cluster is still forming".into()));
        }
        let obstacle = match self.applier.obstacle().await? {
            None => bootstrap.create_buckets(self.settings, &self.store).await?,
            obstacle => obstacle,
        };
        self.formed.notify_one();
        Ok(obstacle)
    }

    async fn become_ready(&self, bootstrap: &Bootstrap, mut obstacle: Option<String>) -> Result<()> {
        let mut logged = String::new();
        while let Some(why) = obstacle {
            if why != logged {
                tracing::warn!("not ready yet: {why}");
                logged = why;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
            obstacle = self.obstacle(bootstrap).await?;
        }
        self.running.is_serving.store(true, Ordering::Relaxed);
        self.applier.finish().await;
        Ok(())
    }

    /// Only the first failure to publish is an error: a full disk must not stop a node that serves.
    async fn keep_publishing(&self, publish: Publish<'_>) -> Result<Infallible> {
        let mut changes = self.supervisor.changes();
        let mut key_changes = self.running.root_key.changes();
        let current = || {
            self.running.commands.set_endpoints(self.supervisor.endpoints());
            self.running.root_key.publish(self.supervisor.endpoints())
        };
        let endpoints = current();
        publish(&endpoints)?;
        crate::systemd::notify_ready();
        let s3 = endpoints.s3.as_ref().map(|s3| s3.url.as_str());
        let swift = endpoints.swift.as_ref().map(|swift| swift.auth_url.as_str());
        tracing::info!(s3, swift, roles = %self.settings.roles, "serving");
        loop {
            tokio::select! {
                changed = changes.changed() => changed?,
                changed = key_changes.changed() => changed?,
            }
            if let Err(error) = publish(&current()) {
                tracing::warn!("failed to publish the control plane's state: {error:#}");
            }
        }
    }
}
