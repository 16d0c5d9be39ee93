//! Fencing: ends an attachment so that its client can never write to the volume again.
//!
//! The attachment's row decides whether its private socket may exist. A fence marks the row, removes the socket, stops the
//! export to close every connection, and only then deletes the row.

use kodiak_service::db::{Record, Select, Write, execute};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::{Backend, Disconnect, Step};
use crate::model::{AttachStatus, Attachment, Volume};
use crate::store;

impl Backend {
    /// Creates the private socket of an attachment, unless the attachment is being deleted.
    pub async fn add_private_socket(&self, attachment: &str, volume: &str) -> Result<()> {
        let sockets = self.exports.private_sockets().await;
        let row = Attachment::get(&mut *self.db.read().await?, attachment).await?;
        if row.is_none_or(|row| row.is_revoked()) {
            return Err(Error::Conflict(format!(
                "Attachment {attachment} is being deleted. Create a new one."
            )));
        }
        sockets.add(attachment, volume).map_err(Error::of_disk)
    }

    /// Those of the volumes that belong to another node.
    pub(super) async fn moved_away(&self, volumes: &[&str]) -> Result<Vec<String>> {
        let mut rows: Vec<Volume> = store::among(&mut *self.db.read().await?, "id", volumes).await?;
        rows.retain(|row| {
            row.host.as_ref().is_some_and(|host| host.split('@').next() != self.host.split('@').next())
        });
        Ok(rows.into_iter().map(|row| row.id).collect())
    }

    /// Fences the attachments that ended or moved without this node: by an operator's reset, or while the node was down.
    pub async fn remove_stale_sockets(&self, volume: Option<&str>) -> Result<()> {
        let sockets = self.exports.private_sockets().await;
        let mut links = sockets.list().map_err(Error::internal)?;
        drop(sockets);
        links.retain(|_, linked| volume.is_none_or(|volume| volume == linked));
        if links.is_empty() {
            return Ok(());
        }
        let ids: Vec<&str> = links.keys().map(String::as_str).collect();
        let rows: Vec<Attachment> = store::among(&mut *self.db.read().await?, "id", &ids).await?;
        let moved = self.moved_away(&links.values().map(String::as_str).collect::<Vec<_>>()).await?;
        for row in rows.iter().filter(|row| !moved.contains(&row.volume_id)) {
            links.remove(&row.id);
        }
        for (attachment, volume) in links {
            // The link is the only record that a client may be connected, so it goes last.
            let stopped = self.exports.hold_stopped(&volume).await?;
            self.exports.private_sockets().await.remove(&attachment).map_err(Error::of_disk)?;
            drop(stopped);
            tracing::info!(attachment, volume, "fenced a deleted or moved attachment");
        }
        Ok(())
    }

    /// Recreates the private sockets of this back end's volumes, for example after a reboot has emptied the folder.
    pub async fn restore_private_sockets(&self) -> Result<()> {
        let sockets = self.exports.private_sockets().await;
        let present = sockets.list().map_err(Error::internal)?;
        let served_here = "volume_id IN (SELECT id FROM volumes WHERE exported = 1 AND host = ?)";
        let select = Select::<Attachment>::new().and(served_here, values![self.pool()]);
        let rows = select.all(&mut *self.db.read().await?).await?;
        for row in rows.iter().filter(|row| row.has_private_socket() && !row.is_revoked()) {
            if !present.contains_key(&row.id) {
                sockets.add(&row.id, &row.volume_id).map_err(Error::of_disk)?;
            }
        }
        Ok(())
    }
}

/// Deletes an attachment that has a private socket. Its status is already `detaching`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fence {
    pub volume: String,
    /// The volume's pool when the job was enqueued.
    pub pool: String,
    pub attachment: String,
    /// Whether to close connections even if other attachments use the export. Their clients reconnect.
    pub interrupts_others: bool,
    /// Set by the step: no other attachment uses the export.
    pub last: bool,
}

impl Task for Fence {
    const NAME: &'static str = "volume.fence";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        let Fence { volume, attachment, .. } = &*self;
        let sockets = backend.exports.private_sockets().await;
        sockets.remove(attachment).map_err(Error::of_disk)?;
        let linked = sockets.list().map_err(Error::internal)?;
        drop(sockets);
        let mut db = backend.db.read().await?;
        let all = Select::<Attachment>::new().equal("volume_id", volume.as_str()).all(&mut db).await?;
        let row = Volume::get(&mut db, volume).await?;
        drop(db);
        // An attachment that is being connected has its socket before its row says so.
        let is_connected =
            |it: &Attachment| it.status != AttachStatus::Reserved || linked.contains_key(&it.id);
        let last = !all.iter().any(|other| !other.is_revoked() && is_connected(other));
        if last {
            backend.exports.withdraw(volume).await?;
        } else if self.interrupts_others {
            backend.exports.stop(volume).await?;
            if let Some(row) = row.filter(|row| row.host == Some(backend.pool())) {
                backend.export(volume, row.sealed_key.as_deref()).await?;
            }
        }
        self.last = last;
        Ok(())
    }

    /// A fence is never lifted.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    /// After a failure the row stays, so that the volume cannot be attached elsewhere and the caller can try again.
    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        if event != Event::Done {
            return Ok(());
        }
        execute(db, "DELETE FROM volume_attachments WHERE id = $1", values![self.attachment]).await?;
        let others = Select::<Attachment>::new().equal("volume_id", self.volume.as_str()).all(db).await?;
        let last =
            self.last && others.iter().all(|it| it.status == AttachStatus::Reserved || it.is_revoked());
        let (volume, pool) = (self.volume.clone(), Some(self.pool.clone()));
        Disconnect { volume, pool, attachment: None, last }.record(event, db).await
    }
}
