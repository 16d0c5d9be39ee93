//! Volumes that are encrypted from now on, or no longer.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Write, execute};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Result, values};
use serde::{Deserialize, Serialize};

use super::backups::pieces;
use super::write_out::write_out;
use super::{Backend, bytes, tell};
use crate::drivers::Disk;
use crate::model::{Reason, Volume, VolumeStatus};
use crate::store;

/// What the names of copies begin with that are kept until a volume is written anew.
const BEFORE: &str = "before-";

/// Writes a volume anew, with another key or with none. Nobody uses it meanwhile.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RekeyVolume {
    /// Which.
    pub volume: String,
    /// In GiB.
    pub size: i64,
    /// The keys that it has and gets, sealed.
    pub keys: (Option<String>, Option<String>),
    /// The pool that it is in.
    pub pool: String,
    /// The type that it gets, and whether several may use a volume of that at once.
    pub kind: (String, bool),
    /// Of the copy of what it was, which nothing else is ever called.
    pub before: String,
    /// The request that asked for it.
    pub request: String,
}

/// What is done one after the other.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RekeyStep {
    /// Keeps a copy.
    Keep,
    /// Writes the volume.
    Write,
}

/// The disk of which a back end is rid of by this name: a volume, or the copy of one.
pub fn leftover(name: &str) -> Disk {
    if name.starts_with(BEFORE) { Disk::Snapshot(name.into()) } else { Disk::Volume(name.into()) }
}

impl RekeyVolume {
    fn before(&self) -> String {
        format!("{BEFORE}{}", self.before)
    }
}

impl Task for RekeyVolume {
    const NAME: &'static str = "volume.rekey";
    const STEPS: &'static [RekeyStep] = &[RekeyStep::Keep, RekeyStep::Write];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = RekeyStep;
    type Service = Backend;

    async fn act(&mut self, step: RekeyStep, backend: &Backend) -> Result<()> {
        let (disk, before) = (Disk::Volume(self.volume.clone()), leftover(&self.before()));
        match step {
            RekeyStep::Keep => backend.copy(&disk, &before, self.size).await,
            RekeyStep::Write => {
                let (old, new) = (self.keys.0.as_deref(), self.keys.1.as_deref());
                // A server that was late to start would go on with the old bytes.
                backend.exports.stop(&self.volume).await?;
                backend.driver.delete(&disk).await?;
                backend.create(&disk, (bytes(self.size), new)).await?;
                let from = pieces(backend.open(&before, old).await?, bytes(self.size));
                write_out(Box::pin(from), (&*backend.open(&disk, new).await?, new.is_none())).await
            }
        }
    }

    async fn undo(&mut self, step: RekeyStep, backend: &Backend) -> Result<()> {
        let (disk, before) = (Disk::Volume(self.volume.clone()), leftover(&self.before()));
        match step {
            RekeyStep::Keep => backend.driver.delete(&before).await,
            RekeyStep::Write => backend.driver.copy(&before, &disk, bytes(self.size)).await,
        }
    }

    async fn record(&self, event: Event<'_, RekeyStep>, db: &mut Write) -> Result<()> {
        let done = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => true,
            Event::Failed(_) => false,
        };
        let sql = "UPDATE volumes SET status = $1, job = NULL, updated_at = $2 WHERE id = $3 AND status = $4";
        let (before, after) = (VolumeStatus::Retyping, VolumeStatus::Available);
        execute(db, sql, values![after, Timestamp::now(), self.volume, before]).await?;
        if !done {
            return tell::<Volume>(db, Reason::Move, (&self.volume, &self.request, event.lacked_room()))
                .await;
        }
        let sql = "UPDATE volumes SET sealed_key = $1, volume_type_id = $2, multiattach = $3 WHERE id = $4";
        let (kind, shared) = &self.kind;
        execute(db, sql, values![self.keys.1, kind, shared, self.volume]).await?;
        store::leave(db, (&self.pool, &self.before()), None).await
    }
}
