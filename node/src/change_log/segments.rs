//! The change log's objects, and their replay.
//!
//! A segment is named `DATABASE_ID/STREAM/NUMBER`. It is a [`Segment`] in postcard's encoding, compressed with zstd and
//! encrypted for that name.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_service::db::{AssertSqlSafe, Connection, Database, execute, rows};
use kodiak_service::objects::Objects;
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::capture::{self, Change};

/// Names that are listed at once.
const PAGE: usize = 1000;

/// Names a segment.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Position {
    pub space: String,
    /// Random for each start of the capture.
    pub stream: u64,
    pub number: u64,
}

impl Position {
    fn stream_prefix(&self) -> String {
        format!("{}/{:016x}/", self.space, self.stream)
    }

    pub fn name(&self) -> String {
        format!("{}{:016x}", self.stream_prefix(), self.number)
    }

    fn purpose(&self) -> String {
        format!("database changes 1 {}", self.name())
    }
}

#[derive(Serialize, Deserialize)]
pub struct Segment {
    pub changes: Vec<Change>,
    /// False if the last transaction may continue in the next segment.
    pub is_complete: bool,
}

impl Segment {
    pub fn encode(&self, vault: &Vault, position: &Position) -> Result<Bytes> {
        let plain = postcard::to_vec(self).map_err(Error::internal)?;
        let compressed = zstd::bulk::compress(&plain, 1).map_err(Error::internal)?;
        Ok(vault.seal_bytes(&position.purpose(), &compressed)?.into())
    }

    fn decode(bytes: &[u8], vault: &Vault, position: &Position) -> Result<Segment> {
        let compressed = vault.unseal_data(&position.purpose(), bytes)?;
        let plain = zstd::decode_all(&compressed[..]).map_err(Error::internal)?;
        postcard::from_bytes(&plain).map_err(Error::internal)
    }
}

/// The container of the segments.
pub struct Segments(pub Arc<dyn Objects>);

impl Segments {
    /// Deletes the segments that a replay from `first` does not read.
    pub async fn delete_before(&self, first: &Position) -> Result<()> {
        let prefix = format!("{}/", first.space);
        let mut after = String::new();
        loop {
            let names = self.0.list(&prefix, &after, PAGE).await?;
            for name in &names {
                if !name.starts_with(&first.stream_prefix()) || *name < first.name() {
                    self.0.delete(name).await?;
                }
            }
            let Some(last) = names.last() else { return Ok(()) };
            after.clone_from(last);
        }
    }

    /// Applies the whole transactions that a copy lacks. Close `copy` afterwards: it no longer checks foreign keys.
    pub async fn replay(&self, copy: &Database, vault: &Vault, mut position: Position) -> Result<()> {
        let mut db = copy.read().await?;
        let mut applied = capture::last_id(&mut db).await?;
        disable_side_effects(&mut db).await?;

        execute(&mut db, "BEGIN", values![]).await?;
        execute(&mut db, "SAVEPOINT complete", values![]).await?;
        while let Some(segment) = self.read(vault, &position).await? {
            for change in segment.changes {
                if change.id <= applied {
                    continue;
                }
                applied += 1;
                if change.id != applied
                    || execute(&mut db, AssertSqlSafe(change.statement), values![]).await? != 1
                {
                    return Err(Error::Conflict(format!("Change {applied} does not match the backup.")));
                }
            }
            if segment.is_complete {
                execute(&mut db, "RELEASE complete; SAVEPOINT complete", values![]).await?;
            }
            position.number += 1;
        }
        execute(&mut db, "ROLLBACK TO complete; COMMIT", values![]).await?;
        Ok(())
    }

    /// `None` at the end of the stream.
    async fn read(&self, vault: &Vault, position: &Position) -> Result<Option<Segment>> {
        let name = position.name();
        match self.0.get(&name, 0..u64::MAX).await {
            Err(Error::NotFound { .. }) => {}
            bytes => return Segment::decode(&bytes?, vault, position).map(Some),
        }
        if self.0.list(&position.stream_prefix(), &name, 1).await?.is_empty() {
            return Ok(None);
        }
        Err(Error::Conflict(format!("Segment {name} is lost.")))
    }
}

/// The log already has the effects of triggers and cascades. Each service creates its missing triggers when it starts.
async fn disable_side_effects(db: &mut Connection) -> Result<()> {
    execute(db, "PRAGMA foreign_keys = OFF; BEGIN", values![]).await?;
    for trigger in rows(db, "SELECT name FROM sqlite_master WHERE type = 'trigger'", values![]).await? {
        let name: String = trigger.get("name")?;
        execute(db, AssertSqlSafe(format!(r#"DROP TRIGGER "{name}""#)), values![]).await?;
    }
    execute(db, "DROP TABLE captured_changes; COMMIT", values![]).await?;
    Ok(())
}
