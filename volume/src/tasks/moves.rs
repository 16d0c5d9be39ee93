//! Volumes that go to another back end, on this machine or another one: their bytes go by the object store.

use std::time::Duration;

use kodiak_service::chunks::{self, Written};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Record, Write, execute, row, rows};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::backups::{ALL, Place, fill, store};
use super::{Backend, LONGEST, Step, leftover, tell, whole};
use crate::drivers::Disk;
use crate::model::{Reason, Volume, VolumeStatus, topic};
use crate::store::leave;

/// The topic of those who bring a back end's volumes into the store. They wait for nobody, so two back ends that take volumes
/// from each other do not wait for ever.
pub fn carriers(pool: &str) -> String {
    format!("{}.carry", topic(pool))
}

/// Puts a volume into the store, for the back end that waits for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CarryVolume {
    /// Which.
    pub volume: String,
    /// In GiB.
    pub size: i64,
    /// Whether its bytes are encrypted where they lie.
    #[serde(default)]
    pub encrypted: bool,
    /// The answer. The volume's row keeps it.
    pub written: Option<Written>,
}

impl Task for CarryVolume {
    const NAME: &'static str = "volume.carry";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        let disk = Disk::Volume(self.volume.clone());
        let to = (whole(self.size, self.encrypted), &Place::default());
        self.written = Some(store(backend, (&disk, &[ALL]), to, None).await?);
        Ok(())
    }

    /// What nobody keeps in the store goes there by itself.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let (Event::Done, Some(written)) = (event, &self.written) else { return Ok(()) };
        arrive(db, &self.volume).await?;
        let sql = "UPDATE volumes SET carried = $1 WHERE id = $2";
        // A volume that is gone needs none.
        if execute(db, sql, values![written.id, self.volume]).await? > 0 {
            written.keep(db).await
        } else {
            Ok(())
        }
    }
}

/// Lets go of what was put into the store for a volume that moves.
pub async fn arrive(db: &mut Connection, volume: &str) -> Result<()> {
    let sql = "SELECT carried FROM volumes WHERE id = $1 AND carried IS NOT NULL";
    if let Some(row) = row(db, sql, values![volume]).await? {
        chunks::release(db, &row.get::<String>("carried")?).await?;
        execute(db, "UPDATE volumes SET carried = NULL WHERE id = $1", values![volume]).await?;
    }
    Ok(())
}

impl Backend {
    /// Takes away what volumes have left here that are gone, or are elsewhere now.
    pub async fn tidy_up(&self, db: &Database) -> Result<()> {
        let (sql, pool) = ("SELECT volume, job FROM volume_leftovers WHERE host = $1", self.pool());
        let left = rows(&mut *db.read().await?, sql, values![pool]).await?;
        for row in left {
            let (name, job): (String, Option<String>) = (row.get("volume")?, row.get("job")?);
            if let Some(job) = job
                && self.queue.is_under_way(&mut *db.read().await?, &job).await?
            {
                // It may still write there.
                continue;
            }
            let has_moved = Volume::get(&mut *db.read().await?, &name).await?.is_some();
            if let Some(replica) = self.chunks.database_replica().filter(|_| has_moved)
                && (replica.is_failing() || replica.sync().await.is_err())
            {
                // A restored database would still name this disk.
                continue;
            }
            self.driver.delete(&leftover(&name)).await?;
            let mut db = db.write().await?;
            let sql = "DELETE FROM volume_leftovers WHERE host = $1 AND volume = $2";
            execute(&mut db, sql, values![pool, name]).await?;
            db.commit().await?;
        }
        Ok(())
    }
}

/// Takes a volume over from another back end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveVolume {
    /// Which.
    pub volume: String,
    /// In GiB.
    pub size: i64,
    /// Whether its bytes are encrypted where they lie.
    #[serde(default)]
    pub encrypted: bool,
    /// What it does meanwhile.
    pub status: VolumeStatus,
    /// The pools that it leaves and comes to.
    pub pools: (String, String),
    /// The zone that it comes to.
    pub zone: String,
    /// The type that it gets, and whether several may use a volume of that at once.
    pub kind: (String, bool),
    /// The request that asked for it.
    pub request: String,
    /// Its bytes in the store.
    pub carried: Option<String>,
}

/// What is done one after the other.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum MoveStep {
    /// Has the bytes brought into the store.
    Carry,
    /// Makes the volume here.
    Fill,
}

impl Task for MoveVolume {
    const NAME: &'static str = "volume.move";
    const STEPS: &'static [MoveStep] = &[MoveStep::Carry, MoveStep::Fill];
    const DEADLINE: Duration = LONGEST;

    type Step = MoveStep;
    type Service = Backend;

    async fn act(&mut self, step: MoveStep, backend: &Backend) -> Result<()> {
        let disk = Disk::Volume(self.volume.clone());
        match (step, &self.carried) {
            (MoveStep::Carry, _) => {
                let (volume, size, encrypted) = (self.volume.clone(), self.size, self.encrypted);
                let carry = CarryVolume { volume, size, encrypted, written: None };
                let done = backend.queue.call(&carriers(&self.pools.0), &carry, LONGEST).await?;
                self.carried = done.written.map(|written| written.id);
                Ok(())
            }
            (MoveStep::Fill, Some(manifest)) => {
                fill(backend, &disk, (whole(self.size, self.encrypted), manifest, None)).await
            }
            (MoveStep::Fill, None) => Err(Error::internal("the migration source returned no manifest")),
        }
    }

    async fn undo(&mut self, step: MoveStep, backend: &Backend) -> Result<()> {
        match step {
            MoveStep::Carry => Ok(()),
            MoveStep::Fill => backend.driver.delete(&Disk::Volume(self.volume.clone())).await,
        }
    }

    async fn record(&self, event: Event<'_, MoveStep>, db: &mut Write) -> Result<()> {
        let moved = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => true,
            Event::Failed(_) => false,
        };
        arrive(db, &self.volume).await?;
        let outcome = if moved { "success" } else { "error" };
        let sql = "UPDATE volumes SET status = $1, migration_status = $2, job = NULL, updated_at = $3
            WHERE id = $4 AND status = $5";
        let now = Timestamp::now();
        let status = VolumeStatus::Available;
        execute(db, sql, values![status, outcome, now, self.volume, self.status]).await?;
        if !moved {
            return tell::<Volume>(db, Reason::Move, (&self.volume, &self.request, event.lacked_room()))
                .await;
        }
        let sql =
            "UPDATE volumes SET host = $1, availability_zone = $2, volume_type_id = $3, multiattach = $4
            WHERE id = $5 AND status <> $6";
        let (from, to) = &self.pools;
        let (kind, shared) = &self.kind;
        let values = values![to, self.zone, kind, shared, self.volume, VolumeStatus::Deleting];
        if execute(db, sql, values).await? == 0 {
            // Somebody deletes it, or has done so, where it was.
            leave(db, (to, &self.volume), None).await?;
        }
        leave(db, (from, &self.volume), None).await
    }
}
