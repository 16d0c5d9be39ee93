//! Records of backups in the containers that projects name for these: with one an operator brings a backup back of which the
//! database knows nothing any more.
//!
//! What has to be done is a row, written with the backup and when that goes. Whoever comes first does it, and again if that
//! fails: no backup waits for it, or fails because of it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::{Error, Result, record, values};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, timeout};

use super::{BackupRecord, Volumes};
use crate::model::{Backup, BackupStatus, Reason};

/// Records begin with a class of Cinder's, by which clients know them.
pub const FORMAT: &str = "cinder.backup.drivers.kodiak.ChunkedBackup";
/// From one look to the next.
const TURN: Duration = Duration::from_secs(2);
/// What one record may take. Nobody else tries meanwhile.
const LONGEST: Duration = Duration::from_secs(60);
/// The first pause after a failure. Each is twice as long as the one before.
const PAUSE: Duration = Duration::from_secs(60);
/// So often is it tried: for 17 hours.
const TRIES: i64 = 11;
/// Records that are seen to in a turn.
const AT_ONCE: i64 = 100;
/// Bytes of the longest name of a container.
const LONGEST_NAME: usize = 256;

record! {
    /// A record in a container, or one that is to be put there or taken away.
    #[derive(Clone, Debug)]
    pub(super) struct KeptRecord in "volume_backup_records" {
        /// The backup's id.
        id: String,
        /// Whose it is.
        project_id: String,
        /// Their container.
        container: String,
        /// The object.
        name: String,
        /// When somebody has to look; never: it is there.
        due: Option<Timestamp>,
        /// How often that has failed.
        tries: i64,
    }
}

impl BackupRecord {
    /// As clients export and import it.
    pub fn exported(&self) -> Result<Value> {
        let text = serde_json::to_vec(self).map_err(Error::internal)?;
        Ok(json!({ "backup_service": FORMAT, "backup_url": STANDARD.encode(text) }))
    }
}

/// Has the record of a new backup put into a container of its project, once there is something to say.
pub(super) async fn promise(db: &mut Connection, backup: &Backup) -> Result<()> {
    let container = &backup.container;
    if container.contains(['/', '\0']) || container.len() > LONGEST_NAME {
        // There is none of such a name.
        return Ok(());
    }
    let promised = KeptRecord {
        id: backup.id.clone(),
        project_id: backup.project_id.clone(),
        container: container.clone(),
        name: format!("volume_{}/backup_{}.json", backup.volume_id, backup.id),
        due: Some(backup.created_at),
        tries: 0,
    };
    // One that is imported again may have one.
    KeptRecord::delete(db, &backup.id).await?;
    promised.insert(db).await
}

/// Has the record of a backup that goes taken away, if there is one.
pub(super) async fn withdraw(db: &mut Connection, backup: &str) -> Result<()> {
    let sql = "UPDATE volume_backup_records SET due = $1, tries = 0 WHERE id = $2";
    execute(db, sql, values![Timestamp::now(), backup]).await?;
    Ok(())
}

impl Volumes {
    /// Puts records into containers and takes them away, until `stop` changes.
    pub(super) async fn keep_records(self, mut stop: watch::Receiver<bool>) {
        let mut turns = tokio::time::interval(TURN);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let looked = async {
                turns.tick().await;
                self.see_to_records().await
            };
            // What is cut off here is done again.
            let looked = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                looked = looked => looked,
            };
            if let Err(error) = looked {
                tracing::warn!(%error, "failed to check for missing backup records");
            }
        }
    }

    async fn see_to_records(&self) -> Result<()> {
        let settled = "NOT EXISTS (SELECT id FROM volume_backups AS backup
            WHERE backup.id = volume_backup_records.id AND backup.status IN (?, ?))";
        let due = Select::<KeptRecord>::new().and("due <= ?", values![Timestamp::now()]);
        // Whoever deletes a backup may want its container gone next: no record comes there meanwhile.
        let due = due.and(settled, values![BackupStatus::Creating, BackupStatus::Deleting]);
        let due = due.order("due".into()).limit(AT_ONCE);
        let due = due.all(&mut *self.db.read().await?).await?;
        for seen in due {
            let held = KeptRecord { due: Some(Timestamp::now().after(LONGEST * 2)), ..seen.clone() };
            // Another process may have been quicker.
            if !self.replace(&seen, Some(&held)).await? {
                continue;
            }
            let late = || Error::Unavailable("The object store request timed out.".into());
            let done = timeout(LONGEST, self.put_right(&held)).await.map_err(|_| late()).flatten();
            let unchanged = match done {
                Ok(true) => {
                    self.replace(&held, Some(&KeptRecord { due: None, tries: 0, ..seen.clone() })).await?
                }
                Ok(false) => self.replace(&held, None).await?,
                Err(error) => self.try_later(&held, &error).await?,
            };
            if !unchanged {
                self.look_again(&seen).await?;
            }
        }
        Ok(())
    }

    /// Somebody has changed what is to be there. They may have looked before our object came.
    async fn look_again(&self, seen: &KeptRecord) -> Result<()> {
        let mut db = self.db.write().await?;
        let again = KeptRecord { due: Some(Timestamp::now()), tries: 0, ..seen.clone() };
        match again.insert(&mut db).await {
            Ok(()) => Ok(db.commit().await?),
            // The row is still there, and due.
            Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Puts an object where there is to be one, or takes it away; whether it is there now.
    async fn put_right(&self, record: &KeptRecord) -> Result<bool> {
        let place = (record.project_id.as_str(), record.container.as_str());
        let backup = Backup::get(&mut *self.db.read().await?, &record.id).await?;
        match backup.filter(|backup| backup.manifest.is_some()) {
            Some(backup) => {
                let exported = self.record_of(backup).await?.exported()?;
                let text = serde_json::to_vec_pretty(&exported).map_err(Error::internal)?;
                self.containers.put(place, &record.name, text.into()).await.map(|()| true)
            }
            None => self.containers.delete(place, &record.name).await.map(|()| false),
        }
    }

    /// Tells the owner the first time.
    async fn try_later(&self, held: &KeptRecord, error: &Error) -> Result<bool> {
        tracing::warn!(
            ?error,
            backup = held.id,
            tries = held.tries,
            "failed to write or delete backup record; will retry"
        );
        if held.tries == 0 {
            let mut db = self.db.write().await?;
            Reason::Record.message(&held.project_id, &held.id, "").insert(&mut db).await?;
            db.commit().await?;
        }
        let pause = PAUSE.saturating_mul(1 << held.tries.clamp(0, TRIES));
        let next =
            KeptRecord { due: Some(Timestamp::now().after(pause)), tries: held.tries + 1, ..held.clone() };
        self.replace(held, Some(&next).filter(|next| next.tries < TRIES)).await
    }

    /// Changes a row, or forgets it, unless somebody has changed it meanwhile; whether it was as it was seen.
    async fn replace(&self, seen: &KeptRecord, new: Option<&KeptRecord>) -> Result<bool> {
        let mut db = self.db.write().await?;
        let unchanged = match new {
            Some(new) => {
                let sql = "UPDATE volume_backup_records SET due = $1, tries = $2 WHERE id = $3 AND due = $4";
                execute(&mut db, sql, values![new.due, new.tries, seen.id, seen.due]).await?
            }
            None => {
                let sql = "DELETE FROM volume_backup_records WHERE id = $1 AND due = $2";
                execute(&mut db, sql, values![seen.id, seen.due]).await?
            }
        };
        db.commit().await?;
        Ok(unchanged > 0)
    }
}
