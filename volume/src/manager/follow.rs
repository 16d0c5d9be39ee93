//! Hands volumes on shared storage over to another running node: to that of their server, or away from one in maintenance.
//!
//! The node that serves a volume stops its export, which stores every write, and then changes the volume's host. The guest
//! reconnects as in [`super::resume`]. Only a tunnel finds the new host, and a guest on another machine always uses one.
//! So a volume never leaves the node of its own server.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::db::{Connection, Record, Select, execute, rows};
use kodiak_service::heartbeat::every;
use kodiak_service::{Error, Result, values};
use tokio::sync::watch;

use super::Volumes;
use super::relocate::{Peers, Unit};
use crate::model::{AttachStatus, Attachment, Service, ServiceKind, Volume};
use crate::store::among;
use crate::tasks::Backend;

const INTERVAL: Duration = Duration::from_secs(3);
/// Set in the capabilities of a process whose gateway lets guests on other machines reach its volumes.
pub(super) const SERVES_TUNNELS: &str = "serves_tunnels";
/// The reason of a backend that maintenance has disabled.
const MAINTENANCE: &str = "Maintenance";

pub(super) type FindServers =
    Box<dyn Fn(Vec<String>) -> BoxFuture<'static, Result<HashMap<String, ServerHost>>> + Send + Sync>;

/// Where a server is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerHost {
    /// Its `compute.host`.
    pub name: String,
    /// Whether the server has neither an action in progress nor a second host.
    pub is_idle: bool,
}

impl ServerHost {
    /// Describes a server's host.
    pub fn new(name: String, is_idle: bool) -> ServerHost {
        ServerHost { name, is_idle }
    }
}

/// A volume that clients on other machines still need this node for.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PinnedVolume {
    /// Its ID.
    pub id: String,
    /// Its name, which may be empty.
    pub name: String,
    /// Why it has not moved, as a sentence.
    pub reason: String,
    /// Whether the reason ends by itself.
    pub is_temporary: bool,
}

/// Why a volume stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    OwnServer,
    Busy,
    OtherClient,
    LocalBackend,
    NoTarget,
}

impl Obstacle {
    fn reason(self) -> &'static str {
        match self {
            Obstacle::OwnServer => "It shares its node with a server that stays.",
            Obstacle::Busy => "It or its server has an operation in progress.",
            Obstacle::OtherClient => "Its client is not a server, and cannot follow it. Detach it.",
            Obstacle::LocalBackend => {
                "Only this node has its backend. Move it with `kodiak volume move-to-store`."
            }
            Obstacle::NoTarget => "No other node has an enabled backend and a gateway for it.",
        }
    }
}

/// Where a volume may go.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination {
    ItsServer,
    Anywhere,
}

impl Volumes {
    /// Lets volumes follow their servers. `find` returns the hosts of servers by ID. Call it only in a process that has
    /// a gateway for tunnels. Only the first call counts.
    pub fn find_servers_with(
        &self,
        find: impl Fn(Vec<String>) -> BoxFuture<'static, Result<HashMap<String, ServerHost>>>
        + Send
        + Sync
        + 'static,
    ) {
        self.find_servers.get_or_init(|| Box::new(find));
    }

    /// Disables this node's backends, or enables them again. It leaves alone those that an operator has disabled.
    pub async fn set_maintenance(&self, is_on: bool) -> Result<()> {
        let mut db = self.db.write().await?;
        for backend in &self.backends {
            let sql = match is_on {
                true => {
                    "UPDATE volume_services SET disabled = 1, disabled_reason = $2 WHERE host = $1 AND disabled = 0"
                }
                false => {
                    "UPDATE volume_services SET disabled = 0, disabled_reason = NULL WHERE host = $1 AND disabled_reason = $2"
                }
            };
            execute(&mut db, sql, values![backend.host, MAINTENANCE]).await?;
        }
        Ok(db.commit().await?)
    }

    /// Hands every volume over that can move. Returns those that stay although other machines use them.
    pub fn hand_over_volumes(&self) -> BoxFuture<'_, Result<Vec<PinnedVolume>>> {
        Box::pin(async {
            let mut reasons = HashMap::new();
            for backend in &self.backends {
                let sql = "SELECT id FROM volumes WHERE host = $1 ORDER BY exported DESC, id";
                let found = rows(&mut *self.db.read().await?, sql, values![backend.pool()]).await?;
                for row in found {
                    let id: String = row.get("id")?;
                    let moved = match backend.driver.shared_location() {
                        Some(_) => self.hand_over(backend, &id, Destination::Anywhere).await?,
                        None => Err(Obstacle::LocalBackend),
                    };
                    reasons.extend(moved.err().map(|obstacle| (id, obstacle)));
                }
            }

            let describe = |volume: Volume| {
                let obstacle = reasons.get(&volume.id).copied().unwrap_or(Obstacle::Busy);
                PinnedVolume {
                    id: volume.id,
                    name: volume.name.unwrap_or_default(),
                    reason: obstacle.reason().into(),
                    is_temporary: obstacle == Obstacle::Busy,
                }
            };
            Ok(self.exported_to_others().await?.into_iter().map(describe).collect())
        })
    }

    /// The number of volumes that this node serves to clients other than its own guests.
    pub fn count_exported_to_others(&self) -> BoxFuture<'_, Result<usize>> {
        Box::pin(async { Ok(self.exported_to_others().await?.len()) })
    }

    async fn exported_to_others(&self) -> Result<Vec<Volume>> {
        let mut found = Vec::new();
        for backend in &self.backends {
            let mut db = self.db.read().await?;
            let select = Select::<Volume>::new().equal("host", backend.pool()).equal("exported", true);
            let volumes = select.all(&mut db).await?;
            let ids: Vec<&str> = volumes.iter().map(|volume| volume.id.as_str()).collect();
            let clients: Vec<Attachment> = among(&mut db, "volume_id", &ids).await?;
            drop(db);

            let hosts = self.hosts_of(&clients).await?;
            let is_own = |client: &&Attachment| match host_of(client, &hosts) {
                Some(host) => host.name == self.settings.host,
                None => client.by_compute && !client.is_remote_from(&backend.pool()),
            };
            let (own, others): (Vec<&Attachment>, Vec<&Attachment>) = clients.iter().partition(is_own);
            let volumes_of =
                |clients: Vec<&Attachment>| clients.iter().map(|it| it.volume_id.clone()).collect();
            let (own, others): (BTreeSet<String>, BTreeSet<String>) = (volumes_of(own), volumes_of(others));
            found.extend(volumes.into_iter().filter(|it| others.contains(&it.id) || !own.contains(&it.id)));
        }
        Ok(found)
    }

    pub(super) async fn keep_following_servers(self, stop: watch::Receiver<bool>) {
        every("move volumes to their servers", INTERVAL, stop, || self.follow_servers()).await;
    }

    /// Hands each attached volume over to the node that runs its server.
    pub(super) async fn follow_servers(&self) -> Result<()> {
        let shared = self.backends.iter().filter(|backend| backend.driver.shared_location().is_some());
        for backend in shared.filter(|_| self.find_servers.get().is_some()) {
            let mut db = self.db.read().await?;
            let served_here = "volume_id IN (SELECT id FROM volumes WHERE exported = 1 AND host = ?)";
            let clients =
                Select::<Attachment>::new().and(served_here, values![backend.pool()]).all(&mut db).await?;
            if clients.is_empty() {
                continue;
            }
            let targets = gateways(&mut db, &backend.pool()).await?;
            drop(db);

            let hosts = self.hosts_of(&clients).await?;
            let has_left = |client: &&Attachment| {
                host_of(client, &hosts).is_some_and(|host| targets.iter().any(|it| it.machine() == host.name))
            };
            for client in clients.iter().filter(has_left) {
                if let Err(error) = self.hand_over(backend, &client.volume_id, Destination::ItsServer).await {
                    tracing::warn!(volume = client.volume_id, %error, "failed to move a volume to its server's node");
                }
            }
        }
        Ok(())
    }

    async fn hosts_of(&self, clients: &[Attachment]) -> Result<HashMap<String, ServerHost>> {
        let servers = clients.iter().filter(|it| it.by_compute).filter_map(|it| it.instance_id.clone());
        match self.find_servers.get() {
            Some(find) => find(servers.collect()).await,
            None => Ok(HashMap::new()),
        }
    }

    /// Moves a volume with its group. A volume that has left already counts as moved.
    async fn hand_over(&self, backend: &Backend, id: &str, to: Destination) -> Result<Result<(), Obstacle>> {
        let _one_at_a_time = self.handing_over.lock().await;
        let mut db = self.db.read().await?;
        let Some(before) = Handover::read(self, &mut db, backend, id).await? else { return Ok(Ok(())) };
        drop(db);
        let target = match self.choose_target(&before, to).await? {
            Ok(target) => target,
            Err(obstacle) => return Ok(Err(obstacle)),
        };

        // Most of the data is stored while the guests still run. If that fails, they are not interrupted.
        for volume in before.unit.exported() {
            backend.exports.settle_one(volume).await?;
        }
        let mut stopped = Vec::new();
        for volume in before.unit.exported() {
            stopped.push(backend.exports.hold_stopped(volume).await?);
        }

        let mut db = self.db.write().await?;
        let Some(now) = Handover::read(self, &mut db, backend, id).await? else { return Ok(Ok(())) };
        if !now.is_like(&before) {
            // The exports start again when their guests reconnect.
            return Ok(Err(Obstacle::Busy));
        }
        now.unit.move_to(&mut db, &self.queue, &target).await?;
        db.commit().await?;
        tracing::info!(volume = id, to = target.host, "handed a volume over");

        let sockets = backend.exports.private_sockets().await;
        now.clients.iter().try_for_each(|client| sockets.remove(&client.id)).map_err(Error::of_disk)?;
        Ok(Ok(()))
    }

    async fn choose_target(&self, handover: &Handover, to: Destination) -> Result<Result<Service, Obstacle>> {
        let hosts = self.hosts_of(&handover.clients).await?;
        let names = match handover.server_hosts(&hosts, &self.settings.host) {
            Ok(names) => names,
            Err(obstacle) => return Ok(Err(obstacle)),
        };
        // An older release would go on serving reads after it has lost a volume.
        if !names.is_empty() && !self.chunks.supports_journals().await {
            return Ok(Err(Obstacle::NoTarget));
        }

        let targets = &handover.targets;
        let with_server = targets.iter().find(|target| names.contains(target.machine()));
        let target = match to {
            Destination::ItsServer => with_server,
            Destination::Anywhere => with_server.or(targets.first()),
        };
        Ok(target.cloned().ok_or(Obstacle::NoTarget))
    }
}

fn host_of<'a>(client: &Attachment, hosts: &'a HashMap<String, ServerHost>) -> Option<&'a ServerHost> {
    hosts.get(client.instance_id.as_ref().filter(|_| client.by_compute)?)
}

/// The peers of a pool that guests on any machine can reach.
async fn gateways(db: &mut Connection, pool: &str) -> Result<Vec<Service>> {
    let Some(peers) = Peers::of(db, Some(pool)).await? else { return Ok(Vec::new()) };
    let processes = Select::<Service>::new().equal("kind", ServiceKind::Backup).all(db).await?;
    let has_gateway = |target: &&Service| {
        processes.iter().any(|it| it.host == target.machine() && it.capabilities.contains_key(SERVES_TUNNELS))
    };
    Ok(peers.targets().filter(has_gateway).cloned().collect())
}

/// What decides whether a unit can move.
struct Handover {
    unit: Unit,
    /// Sorted by ID.
    clients: Vec<Attachment>,
    is_quiet: bool,
    targets: Vec<Service>,
}

impl Handover {
    /// `None` if the volume is not on this backend.
    async fn read(
        volumes: &Volumes,
        db: &mut Connection,
        backend: &Backend,
        id: &str,
    ) -> Result<Option<Handover>> {
        let pool = backend.pool();
        let Some(volume) = Volume::get(db, id).await?.filter(|it| it.host.as_ref() == Some(&pool)) else {
            return Ok(None);
        };
        let unit = Unit::of_volume(db, &volume).await?;
        let clients = unit.clients(db).await?;
        let targets = match unit.is_unexported() {
            true => Peers::of(db, Some(&pool)).await?.iter().flat_map(Peers::targets).cloned().collect(),
            false => gateways(db, &pool).await?,
        };
        let is_quiet = unit.is_quiet(db, &volumes.queue).await?
            && clients.iter().all(|client| client.status == AttachStatus::Attached);
        Ok(Some(Handover { unit, clients, is_quiet, targets }))
    }

    /// A new attachment can belong to a guest on this node, which would never find the volume again.
    fn is_like(&self, earlier: &Handover) -> bool {
        self.is_quiet
            && self.clients.iter().map(|it| &it.id).eq(earlier.clients.iter().map(|it| &it.id))
            && self.unit.exported().eq(earlier.unit.exported())
    }

    /// The hosts of the unit's servers, if all of its clients would follow it.
    fn server_hosts<'a>(
        &self,
        hosts: &'a HashMap<String, ServerHost>,
        own: &str,
    ) -> Result<BTreeSet<&'a str>, Obstacle> {
        if !self.is_quiet {
            return Err(Obstacle::Busy);
        }
        let has_client = |volume: &str| self.clients.iter().any(|client| client.volume_id == volume);
        if !self.unit.exported().all(has_client) {
            return Err(Obstacle::OtherClient);
        }

        let host = |client: &Attachment| match host_of(client, hosts) {
            _ if !client.by_compute || !client.has_private_socket() => Err(Obstacle::OtherClient),
            None => Err(Obstacle::NoTarget),
            Some(host) if host.name == own => Err(Obstacle::OwnServer),
            Some(host) if !host.is_idle => Err(Obstacle::Busy),
            Some(host) => Ok(host.name.as_str()),
        };
        self.clients.iter().map(host).collect()
    }
}
