//! Restarts the export of an extended volume, so that running guests can see its new size.

use kodiak_service::Result;
use kodiak_service::db::{Record, Select, Write};
use kodiak_service::queue::{Event, Queue, Task};
use serde::{Deserialize, Serialize};

use super::{AnnounceExtension, Backend, Step};
use crate::model::{AttachStatus, Attachment, Volume, topic};

/// NBD sends the size only when a client connects. The guests of Kodiak's compute service reconnect and repeat their
/// requests. Other clients may not, so an export that has one is left alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RenewExport {
    volume: String,
}

impl RenewExport {
    /// The compute service is told of the extension afterwards.
    pub async fn enqueue(db: &mut Write, queue: &Queue, volume: &str) -> Result<()> {
        match Volume::get(db, volume).await?.filter(|row| row.exported).and_then(|row| row.host) {
            Some(pool) => queue.cast(db, &topic(&pool), &RenewExport { volume: volume.to_owned() }).map(drop),
            None => AnnounceExtension::enqueue(db, queue, volume).await,
        }
    }
}

impl Task for RenewExport {
    const NAME: &'static str = "volume.renew_export";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        let mut db = backend.db.read().await?;
        let row = Volume::get(&mut db, &self.volume).await?;
        let mut clients =
            Select::<Attachment>::new().equal("volume_id", self.volume.as_str()).all(&mut db).await?;
        drop(db);
        clients.retain(|attachment| attachment.status != AttachStatus::Reserved);
        let all_reconnect =
            !clients.is_empty() && clients.iter().all(|it| it.by_compute && it.has_private_socket());
        let is_served = |row: &Volume| row.exported && row.host == Some(backend.pool());
        match row.filter(|row| all_reconnect && is_served(row) && row.target_password.is_none()) {
            Some(row) => {
                let key = row.sealed_key.as_deref();
                // An interrupted attempt may have left it stopped.
                backend.export(&row.id, key).await?;
                backend.restart_if_shorter(&row.id, (row.size, key)).await
            }
            None => Ok(()),
        }
    }

    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Result<()> {
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, Step>, db: &mut Write, queue: &Queue) -> Result<()> {
        match event {
            Event::Done | Event::Failed(_) => AnnounceExtension::enqueue(db, queue, &self.volume).await,
            Event::Acted(_) | Event::Undone(_) => Ok(()),
        }
    }
}
