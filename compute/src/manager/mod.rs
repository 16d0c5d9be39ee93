//! The running service: what it is made of, and how a server is changed.

pub mod create;
mod reconcile;
pub mod workflow;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_host::Host;
use kodiak_service::chunks::Chunks;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Write};
use kodiak_service::peer::Peer;
use kodiak_service::queue::{Queue, Worker};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::agent::{self, Agent, RunCommand};
use crate::clients::Clients;
use crate::conductor::images::{BaseImages, ImageManifests};
use crate::conductor::{self, Conduct, Conductor};
use crate::hypervisor::{Hypervisor, HypervisorDependencies};
use crate::model::ActionId;
use crate::model::action::{Action, Actor};
use crate::model::guest::ServerId;
use crate::model::plan::Step;
use crate::model::server::Server;
use crate::model::state::Verb;
use crate::scheduler::{self, Schedule};
use crate::{Settings, cert, consoleauth, metadata, store};
use workflow::NewAction;

/// Jobs of the conductor, and of the host, that run at once. Most of them wait for a guest or another service.
const JOBS_AT_ONCE: usize = 256;

/// What the service gets from the process that runs it.
pub struct Dependencies {
    /// The control plane's database.
    pub db: Database,
    /// The control plane's job queue.
    pub queue: Queue,
    /// Where image data is.
    pub chunks: Chunks,
    /// Encrypts the keys of certificate authorities and passwords on their way to a guest.
    pub vault: Vault,
    /// The namespace that guests run in.
    pub host: Host,
    /// The image service.
    pub image: Peer,
    /// The volume service, if the cloud has one.
    pub volume: Option<Peer>,
    /// The network service, if the cloud has one.
    pub network: Option<Peer>,
    /// Set if the image service uses the same chunks. Otherwise an image is downloaded before its first use.
    pub manifests: Option<Arc<dyn ImageManifests>>,
    /// The URL of the listener that is given to [`Compute::serve_console`].
    pub console_url: String,
}

/// The compute service. Clones share it.
#[derive(Clone)]
pub struct Compute(Arc<Parts>);

/// The parts of a [`Compute`].
pub struct Parts {
    pub(crate) settings: Settings,
    /// With the service's own write lock.
    pub(crate) db: Database,
    pub(crate) queue: Queue,
    pub(crate) clients: Clients,
    pub(crate) vault: Arc<Vault>,
    pub(crate) console_url: String,
    base_images: BaseImages,
    hypervisor: Hypervisor,
    started_at: Timestamp,
    /// Held while guests are compared with their servers. True once they are being shut down with the host.
    draining: Mutex<bool>,
}

impl Deref for Compute {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

impl Compute {
    pub(crate) async fn open(settings: Settings, given: Dependencies) -> Result<Compute> {
        settings.check().map_err(Error::Invalid)?;
        given.db.migrate("compute", store::MIGRATIONS).await?;
        let db = given.db.with_own_lock("compute");
        let clients = Clients::new(given.image, given.volume, given.network);
        let base_images = BaseImages {
            db: given.db,
            chunks: given.chunks,
            manifests: given.manifests,
            source: clients.images.clone(),
        };
        let lookup = metadata::Lookup { db: db.clone(), clients: clients.clone() };
        let dependencies = HypervisorDependencies {
            host: given.host,
            images: Arc::new(base_images.clone()),
            snapshots: Arc::new(clients.images.clone()),
            metadata: Arc::new(move |network| metadata::router(lookup.clone(), network)),
        };
        let compute = Compute(Arc::new(Parts {
            hypervisor: Hypervisor::open(settings.hypervisor.clone(), dependencies)?,
            queue: given.queue.writing_to(db.clone()),
            vault: Arc::new(given.vault),
            console_url: given.console_url,
            started_at: Timestamp::now(),
            draining: Mutex::new(false),
            settings,
            db,
            clients,
            base_images,
        }));
        compute.send_heartbeat().await?;
        Ok(compute)
    }

    /// Runs the roles until `stop` is set. Guests keep running after that.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        let (queue, mut tasks) = (&self.queue, JoinSet::new());
        let conductor = Worker::new(queue, conductor::TOPIC, Arc::new(self.conductor()), stop.clone());
        let agent =
            Worker::new(queue, &agent::topic(&self.settings.host), Arc::new(self.agent()), stop.clone());
        let scheduler = Worker::new(queue, scheduler::TOPIC, Arc::new(()), stop.clone());
        tasks.spawn(scheduler.does::<Schedule>().run());
        tasks.spawn(conductor.does::<Conduct>().at_once(JOBS_AT_ONCE).run());
        tasks.spawn(agent.does::<RunCommand>().at_once(JOBS_AT_ONCE).run());
        tasks.spawn(consoleauth::worker(&self, stop.clone()).run());
        tasks.spawn(cert::worker(&self, stop.clone()).run());
        tasks.spawn(self.hypervisor.clone().run(stop.clone()));
        tasks.spawn(self.reconcile(stop));
        Box::pin(async move { drop(tasks.join_all().await) })
    }

    pub(crate) fn conductor(&self) -> Conductor {
        Conductor {
            db: self.db.clone(),
            clients: self.clients.clone(),
            base_images: self.base_images.clone(),
        }
    }

    pub(crate) fn agent(&self) -> Agent {
        Agent { hypervisor: self.hypervisor.clone(), vault: self.vault.clone() }
    }

    /// Shuts every guest down before the host stops. Servers that are active start again with the service.
    pub async fn shut_down_guests(&self) -> Result<()> {
        *self.draining.lock().await = true;
        self.hypervisor.shut_down_guests().await
    }

    /// The hypervisor that has the server's guest.
    pub(crate) fn hypervisor_of(&self, server: &Server) -> Result<&Hypervisor> {
        match &server.host {
            Some(host) if *host == self.settings.host => Ok(&self.hypervisor),
            Some(host) => {
                Err(Error::Unavailable(format!("Server {} is on another host, {host}.", server.id)))
            }
            None => Err(Error::Conflict(format!("Instance {} is not ready: it has no host.", server.id))),
        }
    }

    /// Opens a transaction on a server that has not been deleted.
    pub(crate) async fn edit(&self, id: &ServerId) -> Result<Edit> {
        let mut db = self.db.write().await?;
        let server = store::servers::get(&mut db, id).await?;
        Ok(Edit { db, server, queue: self.queue.clone() })
    }

    /// Waits until an action has ended or has got as far as `reached` says, and returns its failure if it has one.
    pub(crate) async fn wait_for(&self, action: &ActionId, reached: fn(&Action) -> bool) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(self.settings.server.request_timeout) * 9 / 10;
        let mut pause = Duration::from_millis(2);
        loop {
            let action: Action = store::get(&mut *self.db.read().await?, "action", action).await?;
            match &action.failure {
                Some(failure) if !action.pending || Instant::now() > deadline => {
                    return Err(failure.0.clone().into());
                }
                None if !action.pending || reached(&action) => return Ok(()),
                _ if Instant::now() > deadline => {
                    let message = "is still in progress. The server's action history will show its result.";
                    return Err(Error::Unavailable(format!("The action {} {message}", action.name)));
                }
                _ => tokio::time::sleep(pause).await,
            }
            pause = (pause * 3 / 2).min(Duration::from_millis(200));
        }
    }
}

/// A server in a write transaction. Dropping it discards the changes.
pub struct Edit {
    pub db: Write,
    pub server: Server,
    queue: Queue,
}

impl Edit {
    /// Commits the changes to the server.
    pub async fn save(mut self) -> Result<Server> {
        store::servers::save(&mut self.db, &mut self.server).await?;
        self.db.commit().await?;
        Ok(self.server)
    }

    /// Commits the changes to the server together with a new action, if its state allows the verb.
    pub async fn begin(mut self, actor: &Actor, verb: Verb, steps: Vec<Step>) -> Result<Begun> {
        let new = NewAction { actor, verb, steps };
        let action = workflow::begin(&mut self.db, &self.queue, &mut self.server, new).await?;
        self.db.commit().await?;
        Ok(Begun { server: self.server, action })
    }
}

/// An action that has been accepted.
pub struct Begun {
    pub server: Server,
    pub action: ActionId,
}
