//! Moves volumes between back ends that share their storage. Only rows change: no data is copied.
//!
//! One back end at a time opens a volume, because opening it elsewhere cuts off the client that has it. An exported volume
//! therefore moves only as in [`super::resume`].
//! Every job is enqueued in a write transaction that reads the volume's host, so it cannot miss a move.

use std::time::Duration;

use kodiak_service::db::{Connection, Record, Select, Write, execute};
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result, values};
use serde_json::Value;

use super::{Volumes, get};
use crate::model::{
    AttachStatus, Attachment, Service, Snapshot, Volume, VolumeStatus, topic, wants_private_socket,
};
use crate::store::among;

const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What must stay on one back end: a volume or a whole group, with the snapshots.
pub(super) struct Unit {
    pool: String,
    group: Option<String>,
    volumes: Vec<Volume>,
    snapshots: Vec<Snapshot>,
}

impl Unit {
    /// The unit of a volume that was read in this transaction.
    pub async fn of_volume(db: &mut Connection, volume: &Volume) -> Result<Unit> {
        let pool = volume.host.as_deref().unwrap_or_default();
        match &volume.group_id {
            Some(group) => Unit::of_group(db, group, pool).await,
            None => Unit::new(db, pool, None, vec![volume.clone()]).await,
        }
    }

    pub async fn of_group(db: &mut Connection, group: &str, pool: &str) -> Result<Unit> {
        let members = Select::<Volume>::new().equal("group_id", group).equal("host", pool);
        let members = members.order("id".into()).all(db).await?;
        Unit::new(db, pool, Some(group.to_owned()), members).await
    }

    async fn new(
        db: &mut Connection,
        pool: &str,
        group: Option<String>,
        volumes: Vec<Volume>,
    ) -> Result<Unit> {
        let snapshots = among(db, "volume_id", &ids(&volumes)).await?;
        Ok(Unit { pool: pool.to_owned(), group, volumes, snapshots })
    }

    /// Whether the unit must stay even if its back end is down: a client may still have it open, or a job names its pool.
    pub async fn is_pinned(&self, db: &mut Connection) -> Result<bool> {
        Ok(!self.is_unexported() || self.has_pinned_job(db).await?)
    }

    async fn has_pinned_job(&self, db: &mut Connection) -> Result<bool> {
        let is_rewritten =
            |it: &Volume| matches!(it.status, VolumeStatus::Maintenance | VolumeStatus::Retyping);
        if self.volumes.iter().any(is_rewritten) {
            return Ok(true);
        }
        // The job of a clone opens its source.
        let clones = self.volumes.iter().filter(|volume| volume.status == VolumeStatus::Creating);
        let sources: Vec<&str> = clones.filter_map(|volume| volume.source_volid.as_deref()).collect();
        Ok(among::<Volume>(db, "id", &sources).await?.iter().any(|source| source.exported))
    }

    /// Whether each client is a server that uses a tunnel: the one that asks for `attachment`, one on another host, or one whose
    /// volume is multiattach. Any other client could lose unflushed writes in a move.
    pub async fn can_follow(&self, db: &mut Connection, attachment: &Attachment) -> Result<bool> {
        let mut clients = self.clients(db).await?;
        clients.retain(|it| it.status != AttachStatus::Reserved);
        let follows = |volume: &Volume| {
            let own: Vec<_> = clients.iter().filter(|it| it.volume_id == volume.id).collect();
            let is_safe = match own[..] {
                [] => !volume.exported,
                [only] if !volume.multiattach => {
                    let asks = attachment.status != AttachStatus::Reserved
                        && only.instance_id == attachment.instance_id;
                    volume.exported && (asks || only.is_remote_from(&self.pool)) && !only.is_revoked()
                }
                _ => volume.exported && volume.multiattach,
            };
            is_safe
                && volume.target_password.is_none()
                && !matches!(volume.status, VolumeStatus::Maintenance | VolumeStatus::Retyping)
        };
        Ok(clients.iter().all(|it| it.by_compute && it.has_private_socket())
            && self.volumes.iter().all(follows))
    }

    /// The volumes whose jobs are about to open one of the unit's.
    pub async fn unfinished_clones(&self, db: &mut Connection) -> Result<Vec<Volume>> {
        let mut clones = among::<Volume>(db, "source_volid", &ids(&self.volumes)).await?;
        clones.retain(|clone| clone.status == VolumeStatus::Creating);
        Ok(clones)
    }

    /// Whether the unit can leave a back end that is running.
    pub async fn is_idle(&self, db: &mut Connection, queue: &Queue) -> Result<bool> {
        Ok(self.is_unexported() && self.is_quiet(db, queue).await?)
    }

    /// Whether no job uses the unit, or is about to.
    pub async fn is_quiet(&self, db: &mut Connection, queue: &Queue) -> Result<bool> {
        for job in self.jobs() {
            if queue.is_under_way(db, job).await? {
                return Ok(false);
            }
        }
        Ok(self.unfinished_clones(db).await?.is_empty() && !self.has_pinned_job(db).await?)
    }

    /// The attachments of its volumes, sorted by ID.
    pub async fn clients(&self, db: &mut Connection) -> Result<Vec<Attachment>> {
        let mut clients: Vec<Attachment> = among(db, "volume_id", &ids(&self.volumes)).await?;
        clients.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(clients)
    }

    /// The IDs of its exported volumes.
    pub fn exported(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter(|volume| volume.exported).map(|volume| volume.id.as_str())
    }

    pub fn is_unexported(&self) -> bool {
        self.volumes.iter().all(|volume| !volume.exported)
    }

    fn jobs(&self) -> Vec<&str> {
        let of_volumes = self.volumes.iter().filter_map(|volume| volume.job.as_deref());
        of_volumes.chain(self.snapshots.iter().filter_map(|snapshot| snapshot.job.as_deref())).collect()
    }

    /// Moves the rows and the unfinished jobs.
    pub async fn move_to(&self, db: &mut Write, queue: &Queue, target: &Service) -> Result<()> {
        let pool = target.pool();
        for volume in &self.volumes {
            execute(db, "UPDATE volumes SET host = $1 WHERE id = $2", values![pool, volume.id]).await?;
            let sql = "UPDATE volume_snapshots SET host = $1 WHERE volume_id = $2";
            execute(db, sql, values![pool, volume.id]).await?;
        }
        if let Some(group) = &self.group {
            execute(db, "UPDATE volume_groups SET host = $1 WHERE id = $2", values![pool, group]).await?;
        }
        for job in self.jobs() {
            queue.reassign(db, job, &topic(&self.pool), &topic(&pool)).await?;
        }
        Ok(())
    }
}

fn ids(volumes: &[Volume]) -> Vec<&str> {
    volumes.iter().map(|volume| volume.id.as_str()).collect()
}

/// A volume's back end, and the others that can take the volume over.
pub(super) struct Peers {
    pub current: Service,
    /// Sorted by host. Some may be down.
    pub others: Vec<Service>,
}

impl Peers {
    /// Returns `None` unless another back end shares the storage of the pool.
    pub async fn of(db: &mut Connection, pool: Option<&str>) -> Result<Option<Peers>> {
        let services = Select::<Service>::new().all(db).await?;
        let current = services.iter().find(|service| Some(service.pool().as_str()) == pool);
        Ok(current.and_then(|current| Peers::among(current, &services)))
    }

    pub fn among(current: &Service, services: &[Service]) -> Option<Peers> {
        let is_peer = |other: &&Service| {
            other.id != current.id && other.zone == current.zone && other.shares_storage_with(current)
        };
        let mut others: Vec<Service> = services.iter().filter(is_peer).cloned().collect();
        others.sort_by(|a, b| a.host.cmp(&b.host));
        (!others.is_empty()).then(|| Peers { current: current.clone(), others })
    }

    /// The back ends to which a volume may move now.
    pub fn targets(&self) -> impl Iterator<Item = &Service> {
        self.others.iter().filter(|other| other.accepts_volumes() && !self.current.frozen)
    }
}

impl Volumes {
    /// Prepares an export. An NBD socket is reachable only on its own node, so a volume on shared storage moves to the
    /// client's node. Returns the volume with its new host, and with `exported` as it was before.
    pub(super) async fn move_to_client(
        &self,
        seen: &Volume,
        attachment: Option<&Attachment>,
        connector: &Value,
    ) -> Result<Volume> {
        if Peers::of(&mut *self.db.read().await?, seen.host.as_deref()).await?.is_none() {
            return Ok(seen.clone());
        }
        // The other servers of the volume or its group may be idle, and never ask for the move.
        if let Some(attachment) =
            attachment.filter(|it| it.by_compute && (seen.multiattach || seen.group_id.is_some()))
        {
            self.take_over_attached(attachment).await?;
        }
        let mut db = self.db.write().await?;
        let mut volume: Volume = get(&mut db, "volume", &seen.id).await?;
        let Some(peers) = Peers::of(&mut db, volume.host.as_deref()).await? else { return Ok(volume) };
        let by_compute = attachment.is_some_and(|attachment| attachment.by_compute);
        let is_tunnelled = by_compute && wants_private_socket(connector);
        let named = connector.get("host").and_then(Value::as_str).filter(|_| !by_compute || is_tunnelled);
        let on_host = |host: &str| peers.targets().chain([&peers.current]).find(|it| it.machine() == host);
        let target = match connector.get("initiator") {
            // An iSCSI target is reachable from anywhere.
            Some(Value::String(_)) => None,
            _ => named.and_then(on_host).or_else(|| on_host(&self.settings.host)),
        };
        let unit = Unit::of_volume(&mut db, &volume).await?;
        // Compute tunnels a private socket to its hosts, so an export can stay where it is.
        let is_served = volume.exported || !unit.is_unexported() && peers.current.is_up();
        let is_busy = peers.current.is_up() && !unit.is_idle(&mut db, &self.queue).await?;
        let stays = is_tunnelled && (is_served || is_busy);
        let target = target.filter(|target| target.id != peers.current.id && !stays);
        // Without a name, the client may be on the volume's node and have come through a load balancer.
        if volume.exported && target.is_some_and(|target| by_compute || named == Some(target.machine())) {
            return Err(Error::Conflict(format!(
                "Volume {} is attached on another node. All NBD clients of a volume must be on the same node.",
                volume.id
            )));
        }
        if let Some(target) = target.filter(|_| !volume.exported) {
            if !unit.is_idle(&mut db, &self.queue).await? {
                return Err(Error::Conflict(format!(
                    "Volume {} cannot move to this client's node while it is busy, or while another volume of its \
                     group is attached. Try again later.",
                    volume.id
                )));
            }
            unit.move_to(&mut db, &self.queue, target).await?;
            volume.host = Some(target.pool());
        }
        // Keeps the volume in place until the export's job has recorded its result.
        execute(&mut db, "UPDATE volumes SET exported = 1 WHERE id = $1", values![volume.id]).await?;
        db.commit().await?;
        Ok(volume)
    }

    /// Lets a volume move again after its first export has failed, possibly before there was a job to record that.
    pub(super) async fn unpin(&self, volume: &Volume) -> Result<()> {
        let mut db = self.db.write().await?;
        let sql = "UPDATE volumes SET exported = 0 WHERE id = $1 AND host = $2 AND NOT EXISTS (
            SELECT id FROM volume_attachments WHERE volume_id = $1 AND connection IS NOT NULL)";
        execute(&mut db, sql, values![volume.id, volume.host]).await?;
        Ok(db.commit().await?)
    }

    /// Moves an idle volume to a pool that shares its storage. Does nothing if that is not possible.
    pub(super) async fn move_if_shared(&self, db: &mut Write, volume: &mut Volume, pool: &str) -> Result<()> {
        let Some(peers) = Peers::of(db, volume.host.as_deref()).await? else { return Ok(()) };
        let Some(target) = peers.targets().find(|target| target.pool() == pool) else { return Ok(()) };
        let unit = Unit::of_volume(db, volume).await?;
        if unit.is_idle(db, &self.queue).await? {
            unit.move_to(db, &self.queue, target).await?;
            volume.host = Some(target.pool());
        }
        Ok(())
    }

    /// The topic that detaches a volume: that of its back end or, if that is down, of one that shares its storage.
    pub(super) async fn detach_topic(&self, pool: &str) -> Result<String> {
        let peers = Peers::of(&mut *self.db.read().await?, Some(pool)).await?;
        let peers = peers.filter(|peers| !peers.current.is_up() || self.is_lost(&peers.current));
        let other = peers.as_ref().and_then(|peers| peers.others.iter().find(|other| other.is_up()));
        Ok(topic(other.map_or(pool, |other| &other.host)))
    }

    /// Waits until the back end of `pool` has failed, and returns the topic that then detaches its volumes.
    pub(super) async fn detach_topic_after_failure(&self, pool: &str) -> String {
        loop {
            tokio::time::sleep(FAILURE_CHECK_INTERVAL).await;
            if let Ok(other) = self.detach_topic(pool).await
                && other != topic(pool)
            {
                return other;
            }
        }
    }
}

/// The pool that a record is in now. The caller's copy may be from before a move.
pub(super) async fn current_pool<R: Record>(
    db: &mut Connection,
    seen: &R,
    pool: fn(&R) -> Option<String>,
) -> Result<Option<String>> {
    let now = R::get(db, seen.id()).await?;
    Ok(pool(now.as_ref().unwrap_or(seen)))
}
