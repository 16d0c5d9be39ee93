//! The chunks of manifests whose lease has ended before anybody kept them.
//!
//! Usually the writer has died. But in an older copy of the database, an upload, a backup or a flush that succeeded later looks
//! the same. Who saw the lease end decides:
//!
//! - The process that began the manifest has used one database all along, so it knows that nobody kept it. It releases the
//!   manifest, which is a recorded delete.
//! - Any other process only infers that. It removes the manifest too, so that a late writer fails, but it frees the chunks at
//!   a time that never comes. No release deletes their objects, and a newer copy of the database can still read them.
//!
//! Such chunks are *abandoned*. They go through the [brake](kodiak_sql::brake), which gives them a real time. The second check is a
//! listing of the store: it must contain the database's chunks, and no others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::OnceLock;
use std::time::Duration;

use kodiak_sql::brake::{Brake, Check};
use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Connection, execute, row, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use parking_lot::Mutex;

use super::Chunks;

/// Chunks that are freed at this time or later are abandoned. Those of one sweep have the same time.
pub(super) const NEVER: i64 = 1 << 62;
/// The time after the end of a lease in which only its own process acts on that. It spans several sweeps.
pub(super) const GRACE: Duration = Duration::from_secs(180);
/// One upload of a GiB can be most of a new cloud's data.
const PLAUSIBLE_CHUNKS: u64 = 1024;
/// How long a store counts as full after it has refused a chunk.
const FULL_FOR: Duration = Duration::from_secs(3 * 3600);

/// What only this process knows.
#[derive(Default)]
pub(super) struct Witness {
    /// See [`Chunks::set_node`].
    node: OnceLock<String>,
    /// The unfinished manifests that it has begun, with the number of reconnects to the database before each.
    begun: Mutex<HashMap<String, u64>>,
    last_refusal: Mutex<Option<Timestamp>>,
}

impl Witness {
    pub fn node(&self) -> Option<&str> {
        self.node.get().map(String::as_str)
    }

    pub fn note_begun(&self, manifest: &str, reconnects: u64) {
        self.begun.lock().insert(manifest.to_owned(), reconnects);
    }

    pub fn note_failed_put(&self, error: &Error) {
        if matches!(error, Error::Full(_)) {
            *self.last_refusal.lock() = Some(Timestamp::now());
        }
    }
}

/// Like [`release`](super::release), for a manifest whose owner has gone silent and may have finished in a newer database.
pub async fn abandon(db: &mut Connection, id: &str) -> Result<()> {
    execute(db, "UPDATE manifests SET until = 1 WHERE id = $1 AND until IS NULL", values![id]).await?;
    Ok(())
}

impl Chunks {
    /// Names this node, if others use the database too. Only the first call counts.
    pub fn set_node(&self, name: &str) {
        self.0.witness.node.get_or_init(|| name.to_owned());
    }

    /// Releases the manifests that this process has begun, once their lease has ended.
    pub(super) async fn release_own_expired(&self, now: Timestamp) -> Result<()> {
        let begun = self.0.witness.begun.lock().clone();
        if begun.is_empty() {
            return Ok(());
        }
        let sql = "SELECT id, until FROM manifests WHERE until > 1";
        let found = rows(&mut *self.0.db.read().await?, sql, values![]).await?;
        let mut leases = HashMap::<String, Timestamp>::new();
        for row in found {
            leases.insert(row.get("id")?, row.get("until")?);
        }

        for (id, reconnects) in begun {
            // After a reconnect, the database may be an older copy.
            match leases.get(&id).filter(|_| reconnects == self.0.db.reconnects()) {
                Some(end) if *end >= now => {}
                Some(_) => {
                    let mut db = self.0.db.write().await?;
                    let sql = "UPDATE manifests SET until = 0 WHERE id = $1 AND until > 1 AND until < $2";
                    execute(&mut db, sql, values![id, now]).await?;
                    db.commit().await?;
                }
                None => drop(self.0.witness.begun.lock().remove(&id)),
            }
        }
        Ok(())
    }

    /// Hands the abandoned chunks that the brake lets go to the sweeper.
    pub(super) async fn review_abandoned(&self, now: Timestamp) -> Result<()> {
        let sql =
            "SELECT freed, store, COUNT(*) AS number FROM chunks WHERE freed >= $1 GROUP BY freed, store";
        let found = rows(&mut *self.0.db.read().await?, sql, values![NEVER]).await?;
        let mut groups = BTreeMap::<String, u64>::new();
        let mut stores = BTreeSet::new();
        for row in found {
            let group = groups.entry(row.get::<i64>("freed")?.to_string()).or_default();
            *group += row.get::<i64>("number")?.cast_unsigned();
            stores.insert(row.get::<String>("store")?);
        }

        let is_full = self.0.witness.last_refusal.lock().is_some_and(|time| now.since(time) < FULL_FOR);
        let brake = Brake::new(&self.0.db, "the chunks of unfinished uploads".into(), PLAUSIBLE_CHUNKS)
            .on_node(self.0.witness.node().map(Into::into))
            .when_full(is_full);
        for group in brake.review(&groups, now, self.check_abandoned(stores)).await? {
            let group: i64 = group.parse().map_err(Error::internal)?;
            while self.free_some_of(group, now).await? {}
        }
        Ok(())
    }

    async fn check_abandoned(&self, stores: BTreeSet<String>) -> Result<Check> {
        if let Some(doubt) = self.compare_with_stores(stores).await? {
            return Ok(Check::Doubt(doubt));
        }
        Ok(Check::Passed(self.count("SELECT COUNT(*) AS number FROM chunks").await?))
    }

    async fn free_some_of(&self, group: i64, now: Timestamp) -> Result<bool> {
        let sql =
            "UPDATE chunks SET freed = $1 WHERE id IN (SELECT id FROM chunks WHERE freed = $2 LIMIT $3)";
        let mut db = self.0.db.write().await?;
        let freed = execute(&mut db, sql, values![now, group, super::store::BATCH]).await?;
        db.commit().await?;
        Ok(freed > 0)
    }

    /// Why the database may be older than the cloud's own store, or than one of `stores`.
    pub(super) async fn compare_with_stores(&self, mut stores: BTreeSet<String>) -> Result<Option<String>> {
        self.check_database().await?;
        stores.extend(self.own_stores().await?);
        for store in stores {
            if self.objects(&store).is_err() {
                return Ok(Some(format!("store {store} is not configured")));
            }
            let sql = "SELECT COUNT(*) AS number FROM chunks
                       WHERE store = $1 AND stored > 0 AND (freed IS NULL OR freed >= $2)";
            let found = row(&mut *self.0.db.read().await?, sql, values![store, NEVER]).await?;
            let expected = found.map_or(Ok(0), |row| row.get::<i64>("number"))?.cast_unsigned();
            let listing = self.survey(&store).await?;
            if listing.unlisted > 0 {
                let unlisted = listing.unlisted;
                return Ok(Some(format!(
                    "the database lacks {unlisted} of the store's chunks, as an older copy would"
                )));
            }
            // A store that finds nothing would also find nothing unlisted. Some chunks are deleted during the listing.
            if listing.known < expected.div_ceil(2) {
                return Ok(Some(format!("the store finds only {} of {expected} chunks", listing.known)));
            }
        }
        Ok(None)
    }

    /// Runs a query with one row, and returns its column `number`.
    pub(super) async fn count(&self, sql: &'static str) -> Result<u64> {
        let found = row(&mut *self.0.db.read().await?, sql, values![]).await?;
        Ok(found.map_or(Ok(0), |row| row.get::<i64>("number"))?.cast_unsigned())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::tests::{content, open};
    use super::super::{Written, release};
    use super::*;
    use crate::objects::Objects;
    use crate::testing::MemoryObjects;
    use kodiak_sql::brake::{confirm, held};
    use kodiak_sql::db::Database;
    use kodiak_sql::testing::on_each_database;

    async fn write(chunks: &Chunks, letters: &str) -> Result<Written> {
        let mut writer = chunks.write().await?;
        writer.push(content(letters)).await?;
        writer.finish().await
    }

    /// The next process after one that has written the chunks `a` and `b`, and has not kept them.
    async fn after_a_crash(db: &Database) -> (Chunks, Arc<MemoryObjects>) {
        let (crashed, objects) = open(db).await;
        write(&crashed, "ab").await.unwrap();
        (Chunks::open(crashed.0.settings.clone(), db.clone(), objects.clone()).await.unwrap(), objects)
    }

    /// The second sweep deletes what the first has freed.
    async fn sweep_at(chunks: &Chunks, hour: u64) {
        let now = Timestamp::now().after(Duration::from_secs(hour * 3600));
        for _ in 0..2 {
            chunks.sweep(now).await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_chunks_of_a_dead_writer_stay_for_three_days_and_delay_no_recorded_delete() {
        on_each_database(async |db| {
            let (chunks, objects) = after_a_crash(&db).await;
            let abandoned = objects.names();
            let deleted = write(&chunks, "c").await.unwrap();
            let mut change = db.write().await.unwrap();
            deleted.keep(&mut change).await.unwrap();
            release(&mut change, &deleted.id).await.unwrap();
            change.commit().await.unwrap();
            write(&chunks, "d").await.unwrap();

            for hour in [1, 72] {
                sweep_at(&chunks, hour).await;
                assert_eq!(objects.names(), abandoned);
            }
            sweep_at(&chunks, 74).await;
            assert!(objects.names().is_empty());
            assert_eq!(chunks.count("SELECT COUNT(*) AS number FROM orphans").await.unwrap(), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn an_older_database_deletes_no_chunk_until_the_operator_confirms() {
        on_each_database(async |db| {
            let (chunks, objects) = after_a_crash(&db).await;
            // The upload went on after the copy of the database was made.
            let later = format!("{}/c.00000000000000ff", chunks.space());
            objects.damage(&later, content("c"));
            for hour in [1, 100, 1000] {
                sweep_at(&chunks, hour).await;
            }
            assert_eq!(objects.names().len(), 3);
            assert!(confirm(&db).await.unwrap()[0].contains("the database lacks 1 of the store's chunks"));
            sweep_at(&chunks, 1000).await;
            assert_eq!(objects.names(), [later]);
        })
        .await;
    }

    #[tokio::test]
    async fn a_store_that_finds_nothing_is_no_evidence() {
        on_each_database(async |db| {
            let (chunks, objects) = after_a_crash(&db).await;
            for name in objects.names() {
                objects.delete(&name).await.unwrap();
            }
            for hour in [1, 100] {
                sweep_at(&chunks, hour).await;
            }
            assert!(held(&db).await.unwrap()[0].ends_with("the store finds only 0 of 2 chunks"));
            assert_eq!(chunks.count("SELECT COUNT(*) AS number FROM chunks").await.unwrap(), 2);
        })
        .await;
    }

    #[tokio::test]
    async fn a_full_store_gets_the_space_back_after_an_hour() {
        on_each_database(async |db| {
            let (chunks, objects) = after_a_crash(&db).await;
            objects.set_full(true);
            assert!(matches!(write(&chunks, "c").await, Err(Error::Full(_))));
            sweep_at(&chunks, 1).await;
            assert_eq!(objects.names().len(), 2);
            sweep_at(&chunks, 2).await;
            assert!(objects.names().is_empty());
        })
        .await;
    }
}
