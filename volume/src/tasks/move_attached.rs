//! Migrates the volume of a stopped server between two backends of one node. Its attachments and sockets stay valid.

use std::time::Duration;

use kodiak_service::db::{Connection, Record, Write, execute};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::moves::{MoveStep, MoveVolume};
use super::{Backend, LONGEST};
use crate::model::{Volume, VolumeStatus};
use crate::store;

/// Runs on the destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveAttached(pub MoveVolume);

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    StopExport,
    Carry,
    /// The volume changes its backend when this step is recorded. That is never undone.
    Fill,
    Export,
}

impl MoveAttached {
    /// The error for a volume that has a client.
    pub fn refusal(volume: &str) -> Error {
        Error::Conflict(format!("Volume {volume} is in use. Stop its server, or detach it."))
    }

    /// The volume, once it is on the destination.
    async fn arrived(&self, db: &mut Connection) -> Result<Option<Volume>> {
        let (_, destination) = &self.0.pools;
        Ok(Volume::get(db, &self.0.volume).await?.filter(|volume| volume.host.as_ref() == Some(destination)))
    }

    async fn change_status(&self, db: &mut Connection, from: VolumeStatus, to: VolumeStatus) -> Result<()> {
        let sql = "UPDATE volumes SET status = $1 WHERE id = $2 AND status = $3";
        execute(db, sql, values![to, self.0.volume, from]).await?;
        Ok(())
    }
}

impl Task for MoveAttached {
    const NAME: &'static str = "volume.move_attached";
    const STEPS: &'static [Step] = &[Step::StopExport, Step::Carry, Step::Fill, Step::Export];
    const DEADLINE: Duration = LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, step: Step, backend: &Backend) -> Result<()> {
        let id = self.0.volume.clone();
        match step {
            // The client can be this node's own check of the size, so the step is retried.
            Step::StopExport if backend.exports.is_used(&id) => {
                Err(Error::Unavailable(MoveAttached::refusal(&id).to_string()))
            }
            Step::StopExport => backend.exports.withdraw(&id).await,
            Step::Carry => self.0.act(MoveStep::Carry, backend).await,
            Step::Fill => self.0.act(MoveStep::Fill, backend).await,
            Step::Export => {
                backend.exports.allow(&id);
                let volume = self.arrived(&mut *backend.db.read().await?).await?;
                match volume.filter(|volume| volume.exported) {
                    Some(volume) => backend.export(&id, volume.sealed_key.as_deref()).await.map(drop),
                    None => Ok(()),
                }
            }
        }
    }

    async fn undo(&mut self, step: Step, backend: &Backend) -> Result<()> {
        backend.exports.allow(&self.0.volume);
        let arrived = self.arrived(&mut *backend.db.read().await?).await?;
        if step == Step::Fill && arrived.is_none() {
            self.0.undo(MoveStep::Fill, backend).await?;
        }
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let has_arrived = self.arrived(db).await?.is_some();
        // After a reset of its status, the source can be exported and written again.
        let is_locked = Volume::get(db, &self.0.volume).await?.is_some_and(|it| it.status == self.0.status);
        match event {
            Event::Acted(Step::Fill) if is_locked => {
                self.0.record(Event::Done, db).await?;
                return self.change_status(db, VolumeStatus::Available, self.0.status).await;
            }
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done if !has_arrived => {
                store::leave(db, (&self.0.pools.1, &self.0.volume), None).await?;
                self.0.record(Event::Failed("The volume's status was reset."), db).await?;
            }
            Event::Failed(reason) if !has_arrived => self.0.record(Event::Failed(reason), db).await?,
            Event::Done | Event::Failed(_) => {
                self.change_status(db, self.0.status, VolumeStatus::Available).await?
            }
        }
        store::follow_attachments(db, &self.0.volume).await
    }
}

impl Backend {
    /// Refuses to export a disk that a migration is copying or has left behind, because writes to it would be lost.
    pub(super) async fn ensure_not_migrating(&self, id: &str) -> Result<()> {
        let volume = Volume::get(&mut *self.db.read().await?, id).await?;
        let is_migrating = volume.is_some_and(|volume| match volume.migration_status.as_deref() {
            Some("migrating") => volume.status == VolumeStatus::Retyping,
            Some(_) => volume.host != Some(self.pool()),
            None => false,
        });
        if is_migrating {
            return Err(Error::Conflict(format!(
                "Volume {id} is moving to another backend. Try again later."
            )));
        }
        Ok(())
    }
}
