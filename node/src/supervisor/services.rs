//! One attempt to start the services that the configuration and the roles enable.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_listener::Transport;
use kodiak_proxy::store::Store;
use kodiak_service::context::Verifier;
use kodiak_service::db::Database;
use kodiak_service::keystone::Keystone;
use kodiak_service::log::Log;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::admin;
use crate::checkpoint::scheduler::Checkpoints;
use crate::config::endpoints::Endpoints;
use crate::config::roles::Role;
use crate::config::settings::{Settings, host};
use crate::control_plane::control::{self, Control};
use crate::control_plane::insiders::Insiders;
use crate::control_plane::listeners::{IDENTITY, Listeners};
use crate::control_plane::wiring::Wiring;
use crate::control_plane::{compute, descriptor, identity, image, volume};
use crate::maintenance;
use crate::running_node::RunningNode;

/// What the control plane gets from its process. None of it depends on the database.
pub struct Environment<'a> {
    pub settings: &'a Settings,
    /// The data folder of `kodiak up`, which holds the administrator's password.
    pub folder: Option<&'a Path>,
    pub store: Arc<Store>,
    pub log: Log,
    pub running: Arc<RunningNode>,
    pub transport: Transport,
    /// With TLS, the client that trusts the listeners of this process.
    pub https_client: Option<reqwest::Client>,
    /// The external Keystone of `[proxy.keystone]`.
    pub keystone: Option<Arc<Keystone>>,
}

/// What the services run on.
pub enum Backend {
    /// The database, the job queue and the chunk store, for the api and volume roles.
    Full(Box<Control>),
    /// A proxy without those roles only validates tokens and keys, and runs no jobs.
    DatabaseOnly(Box<Database>),
}

impl Backend {
    pub fn database(&self) -> &Database {
        match self {
            Backend::Full(control) => &control.database,
            Backend::DatabaseOnly(database) => database,
        }
    }

    /// Waits until its tasks have ended.
    pub async fn end(self) {
        if let Backend::Full(control) = self {
            control.end().await;
        }
    }
}

/// The services while they run.
pub struct Services {
    /// Knows the users: identity in this process, or an external Keystone.
    pub verifier: Arc<dyn Verifier>,
    pub maintained: maintenance::Services,
    identity: Option<identity::Serving>,
    tasks: JoinSet<()>,
}

impl Services {
    pub fn identity(&self) -> Option<kodiak_identity::Identity> {
        self.identity.as_ref().map(|serving| serving.identity.clone())
    }

    /// Waits until requests in progress have their responses.
    pub async fn end(self) {
        self.tasks.join_all().await;
        if let Some(identity) = self.identity {
            identity.end().await;
        }
    }
}

impl Environment<'_> {
    /// Opens the database, and what else the roles need.
    pub async fn open(&self, stopped: &watch::Receiver<bool>) -> Result<Backend> {
        let Environment { settings, store, log, .. } = self;
        if !settings.runs_services() {
            return Ok(Backend::DatabaseOnly(control::open_database(settings, store).await?.into()));
        }
        let control = Control::start(settings, (store, log.clone()), stopped).await?;
        Ok(Backend::Full(control.context("the configuration enables no service")?.into()))
    }

    /// Starts the services, and adds what only they know to `endpoints`.
    pub async fn start(
        &self,
        backend: &mut Backend,
        listeners: &Listeners,
        endpoints: &mut Endpoints,
        stopped: &watch::Receiver<bool>,
    ) -> Result<Services> {
        let settings = self.settings;
        let mut local_urls = listeners.local_urls();
        local_urls.extend(endpoints.s3.as_ref().map(|s3| ("proxy", endpoints.local_url("proxy", &s3.url))));
        let mut identity = identity::Serving::open(settings, backend.database().clone()).await?;
        if let (Some(identity), Some(bound)) = (&mut identity, listeners.open(IDENTITY)?) {
            let urls = identity::Urls::listening(settings, &local_urls, &endpoints.listen);
            let process =
                identity::Process { settings, folder: self.folder, lifecycle: &self.running.lifecycle };
            endpoints.identity = identity.serve(&process, bound, urls, stopped).await?;
        }
        let external = self.keystone.clone().map(|keystone| keystone as Arc<dyn Verifier>);
        let verifier = external.or(identity.as_ref().map(identity::Serving::verifier));
        let verifier = verifier.context("the services require [identity] or [proxy.keystone]")?;
        let Backend::Full(control) = backend else {
            let maintained = maintenance::Services::default();
            return Ok(Services { verifier, maintained, identity, tasks: JoinSet::new() });
        };
        let insiders = Insiders::new(verifier.clone());
        let admin_project = identity.as_ref().and_then(|identity| identity.admin_project.clone());
        kodiak_service::audit::set_account_alias(
            admin_project.clone().zip(crate::object_plane::users::admin_account(settings)),
        );
        let reporting = self.running.clone();
        let mut wiring = Wiring {
            settings,
            control,
            https_client: self.https_client.clone(),
            transport: self.transport.clone(),
            lifecycle: self.running.lifecycle.clone(),
            cluster: self.running.cluster(),
            own_report: Arc::new(move || reporting.report()),
            start_admin_api: &|wiring| admin::start(&self.running, wiring),
            stopped,
            token: insiders.token(),
            verifier: Arc::new(insiders),
            keystone: self.keystone.clone(),
            local_urls,
            admin_project,
            host: host::host(settings),
            identity: identity.as_ref().map(|serving| serving.identity.clone()),
            images: None,
            volumes: None,
            networks: None,
            compute: None,
            endpoints,
            tasks: JoinSet::new(),
        };
        let has_api = settings.roles.has(Role::Api);
        if has_api {
            start_apis(listeners, &mut wiring).await?;
        } else {
            start_volume_worker(listeners, &mut wiring).await?;
        }
        let Wiring { compute, volumes, networks, host, mut tasks, .. } = wiring;
        let maintained = maintenance::Services { compute, volumes, networks, host: Some(host) };
        self.connect(&maintained);
        if has_api {
            let reloaded = self.running.reloader.settings();
            if let Some(checkpoints) = Checkpoints::new(settings, &reloaded, self.folder, control)? {
                tasks
                    .spawn(self.running.checkpoints.get_or_init(|| checkpoints).clone().run(stopped.clone()));
            }
            control.keep_copies((settings, self.folder), &self.store, stopped);
        }
        Ok(Services { verifier, maintained, identity, tasks })
    }

    /// Tells the services what the node knows, and the other way round.
    fn connect(&self, maintenance::Services { compute, volumes, networks, host }: &maintenance::Services) {
        let lost = &self.running.lost_nodes;
        compute.iter().for_each(|service| service.find_lost_nodes_with(lost.verdict()));
        volumes.iter().for_each(|service| service.find_lost_nodes_with(lost.verdict()));
        networks.iter().for_each(|service| service.find_lost_nodes_with(lost.verdict()));
        *self.running.host.lock() = host.clone().filter(|_| networks.is_some());
    }
}

async fn start_apis(listeners: &Listeners, wiring: &mut Wiring<'_>) -> Result<()> {
    let settings = wiring.settings;
    for service in descriptor::SERVICES {
        let Some(bound) = listeners.open(service.name)? else { continue };
        let url = bound.url.clone();
        let started = if service.name == volume::SERVICE.name && !settings.roles.has(Role::Volume) {
            volume::start_api(bound, wiring).await
        } else {
            (service.start)(bound, wiring).await
        };
        started.with_context(|| format!("cannot open the {} service", service.name))?;
        tracing::info!(url, "{} service started", service.name);
    }
    if settings.compute.is_some() && wiring.compute.is_none() {
        compute::start_workers(wiring).await.context("cannot open the compute service")?;
    }
    if settings.network.is_some() || settings.compute.is_some() {
        let (host, stop) = (wiring.host.clone(), wiring.stopped.clone());
        wiring.tasks.spawn(async move { host.supervise(stop).await });
        let guests =
            settings.compute.as_ref().filter(|_| settings.runs_compute(kodiak_compute::ProcessRole::Compute));
        let driver = guests.map(|own| own.hypervisor.driver);
        wiring.tasks.spawn(crate::diagnosis::serve(wiring.host.clone(), driver, wiring.stopped.clone()));
    }
    Ok(())
}

async fn start_volume_worker(listeners: &Listeners, wiring: &mut Wiring<'_>) -> Result<()> {
    if let Some(bound) = listeners.open(image::SERVICE.name)? {
        image::start_private(bound, wiring).await.context("cannot open the image service")?;
    }
    volume::start_worker(wiring).await.context("cannot start the volume worker")?;
    tracing::info!("volume worker started");
    if wiring.settings.gateway_address().is_some() {
        compute::start_gateway(wiring).await.context("cannot start the gateway for hosts")?;
    }
    Ok(())
}
