//! Moves an attached volume away from a failed node, when its client asks for it elsewhere.
//!
//! The move loses the unflushed writes in the failed node's log. Compute's tunnels repeat them or have none, and other clients
//! would not notice. So a gateway starts the move, which also picks a node that the client can reach. Connecting another
//! server to a multiattach volume or a group starts it too.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;

use super::relocate::{Peers, Unit};
use super::{Volumes, get};
use crate::model::{Attachment, Service, Volume};
use crate::tasks::Backend;

/// A back end has failed after so many checks in a row without a new heartbeat. They are five seconds apart.
pub(super) const SILENT_CHECKS: u32 = 6;

/// Each service's last heartbeat, and how often it was seen again. Neither clock skew nor a database outage adds to that.
#[derive(Default)]
pub(super) struct Silence(Mutex<HashMap<String, (Timestamp, u32)>>);

impl Silence {
    /// Records a check, and forgets all other services.
    pub fn observe(&self, services: &[Service]) {
        let count = |service| self.checks(service).map_or(0, |checks| checks.saturating_add(1));
        let seen = services.iter().map(|it| (it.id.clone(), (it.updated_at, count(it)))).collect();
        *self.0.lock() = seen;
    }

    fn checks(&self, service: &Service) -> Option<u32> {
        self.0
            .lock()
            .get(&service.id)
            .filter(|(time, _)| *time == service.updated_at)
            .map(|(_, checks)| *checks)
    }
}

impl Volumes {
    /// The private socket of an attachment on shared storage, if this process serves its volume or can take it over now.
    ///
    /// The caller's client must repeat every acknowledged write that it has not flushed.
    pub fn resume_attachment(&self, attachment: String) -> BoxFuture<'static, Result<Option<PathBuf>>> {
        let volumes = self.clone();
        // In a task, so that a long replay continues when the client gives up and dials again.
        Box::pin(async move { tokio::spawn(volumes.resume(attachment)).await.map_err(Error::internal)? })
    }

    async fn resume(self, attachment: String) -> Result<Option<PathBuf>> {
        let shared: Vec<_> =
            self.backends.iter().filter(|it| it.driver.shared_location().is_some()).collect();
        if shared.is_empty() || !*self.runs_backends.borrow() {
            return Ok(None);
        }
        let attachment = Attachment::get(&mut *self.db.read().await?, &attachment).await?;
        let Some(attachment) = attachment.filter(|it| it.has_private_socket() && !it.is_revoked()) else {
            return Ok(None);
        };
        if *self.is_isolated.borrow() {
            let volume: Volume = get(&mut *self.db.read().await?, "volume", &attachment.volume_id).await?;
            let is_local =
                |it: &Arc<Backend>| it.driver.shared_location().is_none() && volume.host == Some(it.pool());
            return match self.backends.iter().any(is_local) {
                true => Ok(None),
                false => Err(Error::store_unavailable("this node is cut off from it")),
            };
        }
        // An export from before the volume moved away has old data. The back ends share one folder.
        shared[0].remove_stale_sockets(Some(&attachment.volume_id)).await?;
        let volume = self.take_over_attached(&attachment).await?;
        let Some(backend) = shared.iter().find(|it| volume.exported && volume.host == Some(it.pool())) else {
            return Ok(None);
        };
        // A node that wakes from a pause can open a volume that has moved here meanwhile.
        if backend.exports.is_fenced(&volume.id).await {
            let mut db = self.db.read().await?;
            let is_safe = !volume.multiattach
                || Unit::of_volume(&mut db, &volume).await?.can_follow(&mut db, &attachment).await?;
            drop(db);
            if is_safe {
                backend.exports.stop(&volume.id).await?;
            }
        }
        backend.add_private_socket(&attachment.id, &volume.id).await?;
        backend.export(&volume.id, volume.sealed_key.as_deref()).await?;
        if volume.multiattach {
            // Another server may still be reading through the previous node.
            self.chunks.outlast_replaced_editors().await;
        }
        Ok(Some(backend.exports.private_socket(&attachment.id)))
    }

    /// This node's back end for the volumes of a failed one.
    fn heir(&self, peers: Option<Peers>) -> Option<Service> {
        let has_failed = |it: &Service| self.silence.checks(it) >= Some(SILENT_CHECKS) || self.is_lost(it);
        let peers = peers.filter(|peers| has_failed(&peers.current))?;
        peers.targets().find(|target| target.machine() == self.settings.host).cloned()
    }

    /// Returns the volume with the host that it has afterwards.
    pub(super) async fn take_over_attached(&self, attachment: &Attachment) -> Result<Volume> {
        let mut db = self.db.read().await?;
        let volume: Volume = get(&mut db, "volume", &attachment.volume_id).await?;
        let heir = self.heir(Peers::of(&mut db, volume.host.as_deref()).await?);
        drop(db);
        // An older release would go on serving reads when it returns.
        if heir.is_none() || !self.chunks.supports_journals().await {
            return Ok(volume);
        }
        let mut db = self.db.write().await?;
        let volume: Volume = get(&mut db, "volume", &volume.id).await?;
        let Some(heir) = self.heir(Peers::of(&mut db, volume.host.as_deref()).await?) else {
            return Ok(volume);
        };
        let unit = Unit::of_volume(&mut db, &volume).await?;
        if unit.is_unexported() || !unit.can_follow(&mut db, attachment).await? {
            return Ok(volume);
        }
        unit.move_to(&mut db, &self.queue, &heir).await?;
        for clone in unit.unfinished_clones(&mut db).await? {
            let unit = Unit::of_volume(&mut db, &clone).await?;
            if unit.is_unexported() {
                unit.move_to(&mut db, &self.queue, &heir).await?;
            }
        }
        db.commit().await?;
        tracing::info!(
            volume = volume.id,
            from = volume.host,
            "took over an attached volume of a failed backend"
        );
        Ok(Volume { host: Some(heir.pool()), ..volume })
    }
}
