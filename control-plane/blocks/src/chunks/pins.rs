//! The lease of the one process that writes a checkpoint, and the chunks that it keeps from being deleted.
//!
//! Both are one unfinished manifest, so the sweeper releases them after a crash. Unlike other manifests it can name a freed
//! chunk, which only delays the deletion. While its size is 1, no chunk or journal is deleted at all.

use std::time::Duration;

use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Bulk, Database, execute, row};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use uuid::Uuid;

use super::{Chunks, release, store};

const LEASE: Duration = Duration::from_secs(60);
static PIN: Bulk = Bulk { head: "INSERT INTO manifest_chunks (manifest, position, chunk) VALUES ", tail: "" };

/// A lease that at most one node of a cloud holds.
pub struct Pins {
    db: Database,
    id: String,
}

impl Pins {
    /// Returns `None` while another node has the lease. An earlier lease of the same node ends.
    pub async fn acquire(chunks: &Chunks, node: &str) -> Result<Option<Pins>> {
        let (mut db, now) = (chunks.0.db.write().await?, Timestamp::now());
        // A lease that ends much later is from a clock that was ahead.
        let other = "SELECT id FROM manifests WHERE mark = 'checkpoint' AND until > $1 AND until < $2 AND editor <> $3";
        if row(&mut db, other, values![now, now.after(10 * LEASE), node]).await?.is_some() {
            return Ok(None);
        }
        execute(&mut db, "UPDATE manifests SET until = 0 WHERE mark = 'checkpoint' AND until > 0", values![])
            .await?;
        let id = Uuid::new_v4().simple().to_string();
        let sql = "INSERT INTO manifests (id, size, chunk_size, until, editor, mark) VALUES ($1, 0, 0, $2, $3, 'checkpoint')";
        execute(&mut db, sql, values![id, now.after(LEASE), node]).await?;
        db.commit().await?;
        Ok(Some(Pins { db: chunks.0.db.clone(), id }))
    }

    /// Suspends or resumes all deletions, for the time in which the chunks to pin are not known yet.
    pub async fn hold_all(&self, is_held: bool) -> Result<()> {
        let mut db = self.db.write().await?;
        execute(&mut db, "UPDATE manifests SET size = $1 WHERE id = $2", values![is_held, self.id]).await?;
        Ok(db.commit().await?)
    }

    /// Pins chunks by their ids, each at most once, and renews the lease.
    pub async fn add(&self, chunks: &[i64]) -> Result<()> {
        let mut db = self.db.write().await?;
        store::renew(&mut db, &self.id, Timestamp::now().after(LEASE)).await.map_err(
            |error| match error {
                Error::Conflict(_) => Error::Conflict("the lease on the checkpoint has expired".into()),
                error => error,
            },
        )?;
        PIN.run(&mut db, chunks.iter().map(|id| values![self.id, id, id]).collect()).await?;
        Ok(db.commit().await?)
    }

    /// Succeeds only if the lease and the pins have held without a gap.
    pub async fn renew(&self) -> Result<()> {
        self.add(&[]).await
    }

    /// Renews the lease until it is lost.
    pub async fn keep_alive(&self) -> Error {
        loop {
            tokio::time::sleep(LEASE / 6).await;
            if let Err(lost @ Error::Conflict(_)) = self.renew().await {
                return lost;
            }
        }
    }

    /// Ends the lease.
    pub async fn release(self) -> Result<()> {
        let mut db = self.db.write().await?;
        release(&mut db, &self.id).await?;
        Ok(db.commit().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{content, open};
    use super::*;
    use kodiak_sql::testing::on_each_database;

    #[tokio::test]
    async fn deleted_data_stays_while_it_is_held_or_pinned_and_goes_when_the_lease_expires() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            let mut writer = chunks.write().await.unwrap();
            writer.push(content("ab")).await.unwrap();
            let written = writer.finish().await.unwrap();
            let pins = Pins::acquire(&chunks, "n1").await.unwrap().unwrap();
            assert!(Pins::acquire(&chunks, "n2").await.unwrap().is_none());
            pins.hold_all(true).await.unwrap();
            let mut write = db.write().await.unwrap();
            let first = store::chunks(&mut write, &written.id, 0..1).await.unwrap()[0].1.id;
            release(&mut write, &written.id).await.unwrap();
            write.commit().await.unwrap();
            let left_after = async |time| {
                chunks.sweep(Timestamp::now().after(time)).await.unwrap();
                objects.names().len()
            };
            assert_eq!(left_after(Duration::ZERO).await, 2);
            pins.add(&[first]).await.unwrap();
            pins.hold_all(false).await.unwrap();
            assert_eq!(left_after(Duration::ZERO).await, 1);
            assert_eq!(left_after(2 * LEASE).await, 0);
            assert!(pins.renew().await.is_err());
            assert!(Pins::acquire(&chunks, "n2").await.unwrap().is_some());
        })
        .await;
    }
}
