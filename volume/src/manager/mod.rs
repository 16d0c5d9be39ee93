//! What happens: checks, changes of state, and the tasks that they begin.

mod attachments;
mod backups;
mod failover;
mod folders;
mod follow;
mod found;
mod groups;
mod host_claim;
mod images;
mod inherit;
mod isolation;
mod keys;
mod logs;
mod marks;
mod moves;
mod place;
mod presence;
mod protection;
mod quotas;
mod records;
mod relocate;
mod resume;
pub(crate) mod revert;
mod risks;
pub(crate) mod schedule_quota;
mod schedules;
#[cfg(test)]
mod shared_tests;
mod snapshots;
mod store_space;
mod transfers;
mod types;
mod upkeep;
mod volumes;

use std::ops::Deref;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use kodiak_service::chunks::Chunks;
use kodiak_service::db::{Connection, Database, Record, without_timeouts};
use kodiak_service::log::Log;
use kodiak_service::objects::Containers;
use kodiak_service::peer::Peer;
use kodiak_service::queue::Queue;
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use tokio::sync::watch;

pub use attachments::NewAttachment;
pub use backups::{BackupRecord, NewBackup};
pub use follow::{PinnedVolume, ServerHost};
pub use found::{Adopted, known_as};
pub use groups::{Members, group_type};
pub use images::NewImage;
pub use place::{Demand, Hints, choose};
pub use quotas::QUOTAS;
pub use records::FORMAT;
pub use risks::{Risks, risks};
pub use types::VISIBLE;
pub use volumes::{Delete, Source, Wanted};

use crate::clients::Glance;
use crate::deployment::{Deployment, Role};
use crate::drivers::{
    CinderlibDriver, Clearing, Driver, Exports, Late, LvmDriver, ObjectDriver, RbdDriver, nfs,
};
use crate::model::{GIB, Owned, StoreRank, Survives};
use crate::settings::{BackendSettings, Settings};
use crate::store::{MIGRATIONS, install_totals};
use crate::tasks::Backend;
use host_claim::Claim;

/// What the service is given by the program that it runs in.
pub struct Dependencies {
    /// The database of the control plane.
    pub db: Database,
    /// Its queue.
    pub queue: Queue,
    /// Where backups are kept.
    pub chunks: Chunks,
    /// Where projects find what is said of their backups.
    pub containers: Arc<dyn Containers>,
    /// Where images are, if there is such a service.
    pub images: Option<Glance>,
    /// Seals the keys of encrypted volumes; without it there are none.
    pub vault: Option<Vault>,
    /// What this process logs.
    pub log: Log,
}

/// Cinder's state. Clones are the same one.
#[derive(Clone)]
pub struct Volumes(Arc<Parts>);

/// What the managers share.
pub struct Parts {
    pub(crate) settings: Settings,
    pub(crate) db: Database,
    pub(crate) queue: Queue,
    backends: Vec<Arc<Backend>>,
    /// `None` in a process without back ends.
    exports: Option<Arc<Exports>>,
    images: Option<Arc<Glance>>,
    vault: Option<Arc<Vault>>,
    pub(crate) chunks: Chunks,
    containers: Arc<dyn Containers>,
    log: Log,
    compute: Arc<OnceLock<Peer>>,
    role: Role,
    /// Set if this process has to claim its host name.
    claim: Option<Claim>,
    /// False while another process holds the host name.
    runs_backends: watch::Sender<bool>,
    /// Whether this process takes the jobs that send events to the compute service.
    takes_events: watch::Sender<bool>,
    silence: resume::Silence,
    lost_nodes: kodiak_service::heartbeat::LostNodes,
    find_servers: OnceLock<follow::FindServers>,
    /// Held while a volume moves to another running node.
    handing_over: tokio::sync::Mutex<()>,
    /// Whether this node is cut off from the object store.
    is_isolated: watch::Sender<bool>,
    /// Whether this process has tried once to export each attached volume.
    has_exported: watch::Sender<bool>,
    /// See [`Volumes::set_store_free_space`]. It is `u64::MAX` until the first measurement.
    store_free_bytes: AtomicU64,
    /// See [`Volumes::set_policy_free_space`].
    policy_free_bytes: parking_lot::Mutex<std::collections::HashMap<u16, u64>>,
    /// See [`Volumes::set_store_protection`].
    store_protection: parking_lot::Mutex<(Survives, StoreRank)>,
}

impl Deref for Volumes {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

/// Who asks for something.
#[derive(Clone, Debug)]
pub struct Who {
    /// The project that they act in.
    pub project: String,
    /// Themselves.
    pub user: String,
    /// Their request's id.
    pub request: String,
    /// Whether the policy lets the caller schedule backups in that project.
    pub(crate) may_schedule: bool,
}

impl Who {
    /// The project that owns what the caller creates from a resource of `other`: the caller's, if the token has one.
    fn project_or<'a>(&'a self, other: &'a str) -> &'a str {
        if self.project.is_empty() { other } else { &self.project }
    }
}

impl Volumes {
    /// Opens it over the database of the control plane. [`Volumes::background`] has to run as well.
    pub async fn open(settings: Settings, given: Dependencies) -> Result<Volumes> {
        Volumes::open_as(Deployment::default(), settings, given).await
    }

    pub(crate) async fn open_as(
        deployment: Deployment,
        settings: Settings,
        given: Dependencies,
    ) -> Result<Volumes> {
        let Dependencies { db, queue, chunks, containers, images, vault, log } = given;
        let (images, vault) = (images.map(Arc::new), vault.map(Arc::new));
        db.migrate("volume", MIGRATIONS).await?;
        without_timeouts(install_totals(&db)).await?;
        let open = || Exports::open(&settings.exports, settings.iscsi.clone()).map(Arc::new);
        let exports = (deployment.role != Role::Api).then(open).transpose().map_err(Error::internal)?;
        let mut backends = Vec::new();
        if let Some(exports) = &exports {
            for (name, backend) in &settings.backends {
                let driver = driver((name, backend), &settings, exports, (&db, &chunks)).await?;
                let host = format!("{}@{name}", settings.host);
                let (exports, chunks, images) = (exports.clone(), chunks.clone(), images.clone());
                let (queue, vault, log) = (queue.clone(), vault.clone(), log.clone());
                let db = db.clone();
                let backend = Backend { host, driver, exports, db, chunks, images, queue, vault, log };
                backends.push(Arc::new(backend));
            }
        }
        let contested = exports.as_ref().filter(|_| deployment.shares_database);
        let volumes = Volumes(Arc::new(Parts {
            claim: contested.map(|exports| Claim::open(exports.folder())),
            role: deployment.role,
            runs_backends: watch::Sender::new(false),
            takes_events: watch::Sender::new(false),
            compute: Arc::default(),
            silence: resume::Silence::default(),
            lost_nodes: Default::default(),
            find_servers: OnceLock::new(),
            handing_over: Default::default(),
            is_isolated: watch::Sender::new(false),
            has_exported: watch::Sender::new(false),
            store_free_bytes: u64::MAX.into(),
            policy_free_bytes: Default::default(),
            store_protection: Default::default(),
            settings,
            db,
            queue,
            backends,
            exports,
            images,
            vault,
            chunks,
            containers,
            log,
        }));
        volumes.make_default_type().await?;
        volumes.greet().await?;
        Ok(volumes)
    }

    /// Sets the compute service that is told when a volume of one of its servers is extended. Only the first call counts.
    pub fn send_events_to(&self, compute: Peer) {
        self.compute.get_or_init(|| compute);
        self.takes_events.send_replace(true);
    }

    /// Changes a thing that somebody has seen, as it is by now.
    pub async fn change<T: Owned>(&self, seen: &T, change: impl FnOnce(&mut T) -> Result<()>) -> Result<T> {
        let mut db = self.db.write().await?;
        let mut thing = again(&mut db, seen).await?;
        change(&mut thing)?;
        thing.update(&mut db).await?;
        db.commit().await?;
        Ok(thing)
    }
}

/// What keeps the bytes of a back end of this name.
async fn driver(
    (name, backend): (&str, &BackendSettings),
    settings: &Settings,
    exports: &Arc<Exports>,
    (db, chunks): (&Database, &Chunks),
) -> Result<Box<dyn Driver>> {
    let logs = &settings.exports;
    Ok(match backend {
        BackendSettings::File { folder } => {
            folders::open(db, format!("{}@{name}#{name}", settings.host), folder).await?
        }
        BackendSettings::Object { capacity } => {
            let capacity = capacity.saturating_mul(GIB);
            Box::new(ObjectDriver::new(name, capacity, logs, (db.clone(), chunks.clone())))
        }
        BackendSettings::Lvm { .. }
        | BackendSettings::Nfs { .. }
        | BackendSettings::Rbd { .. }
        | BackendSettings::Cinderlib { .. } => {
            let (backend, host, exports) = (backend.clone(), settings.host.clone(), exports.clone());
            Box::new(Late::new(Box::new(move || {
                Box::pin(late(backend.clone(), host.clone(), exports.clone()))
            })))
        }
    })
}

/// What keeps the bytes of a back end that may be away when this process starts.
async fn late(backend: BackendSettings, host: String, exports: Arc<Exports>) -> Result<Box<dyn Driver>> {
    Ok(match &backend {
        BackendSettings::Lvm { group, pool } => Box::new(LvmDriver::open(group, pool.as_deref()).await?),
        BackendSettings::Nfs { share, folder, options } => {
            Box::new(nfs::open((share, options.as_deref()), folder, &host).await?)
        }
        BackendSettings::Rbd { pool, conf, user } => {
            Box::new(RbdDriver::open((pool, conf, user), exports.sockets()?).await?)
        }
        BackendSettings::Cinderlib { python, state, options } => {
            let driver = CinderlibDriver::open((python, options, state), exports.sockets()?).await?;
            Box::new(Clearing::new(driver, state))
        }
        _ => return Err(Error::internal("this backend type does not support deferred initialization")),
    })
}

/// A thing as it is by now. Another project's it is not: who could see it then may not do so now.
async fn again<T: Owned>(db: &mut Connection, seen: &T) -> Result<T> {
    let now = T::get(db, seen.id()).await?.filter(|now| now.project() == seen.project());
    now.ok_or_else(|| Error::not_found(T::KIND, seen.id()))
}

/// The thing with this id, or a complaint.
pub async fn get<R: Record>(db: &mut Connection, kind: &'static str, id: &str) -> Result<R> {
    R::get(db, id).await?.ok_or_else(|| Error::not_found(kind, id))
}
