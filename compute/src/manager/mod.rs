//! The running service: what it is made of, and how a server is changed.

pub mod availability;
pub mod backups;
pub mod create;
pub mod drain;
mod guests;
mod maintenance;
pub mod moves;
mod reconcile;
pub mod recovery;
mod restarts;
pub mod restore;
pub mod risks;
mod roles;
mod stale_disks;
pub mod workflow;

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kodiak_host::Host;
use kodiak_service::chunks::Chunks;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Write};
use kodiak_service::peer::Peer;
use kodiak_service::queue::Queue;
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use tokio::time::Instant;

use crate::agent::order::Machine;
use crate::clients::Clients;
use crate::conductor::images::{BaseImages, ImageManifests};
use crate::model::ActionId;
use crate::model::action::{Action, Actor};
use crate::model::guest::ServerId;
use crate::model::plan::Step;
use crate::model::server::Server;
use crate::model::state::Verb;
use crate::tunnel::{GatewayState, NetworkFeed, RecentUsage};
use crate::{Settings, store};
use workflow::NewAction;

/// The control node that runs the service.
#[derive(Clone, Debug)]
pub struct Node {
    /// Its name, `cluster.node`.
    pub name: String,
    /// Whether it is in a cluster, whose other members may run the service too.
    pub is_member: bool,
}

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
    /// This node.
    pub node: Node,
    /// Serves the state of the linuxbridge back end to hosts, if the network service runs in this process.
    pub network_feed: Option<NetworkFeed>,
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
    pub(crate) base_images: BaseImages,
    pub(crate) host: Host,
    /// The hypervisor of this process, with the compute role.
    pub(crate) machine: Option<Arc<Machine>>,
    pub(crate) tunnels: GatewayState,
    pub(crate) recent_usage: RecentUsage,
    node: Node,
    started_at: Timestamp,
    lost_nodes: kodiak_service::heartbeat::LostNodes,
    /// Set once the whole cloud is shutting down.
    is_closing: tokio::sync::watch::Sender<bool>,
}

impl Deref for Compute {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

/// A [`Compute`] for one of its own parts, which must not keep it alive.
pub struct WeakCompute(Weak<Parts>);

impl WeakCompute {
    pub fn upgrade(&self) -> Option<Compute> {
        self.0.upgrade().map(Compute)
    }
}

impl Compute {
    pub(crate) fn downgrade(&self) -> WeakCompute {
        WeakCompute(Arc::downgrade(&self.0))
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
