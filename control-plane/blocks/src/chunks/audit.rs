//! Finds objects in the cloud's own store that the database does not list.
//!
//! Such a chunk is either an upload that arrived after its deletion, or data that only a newer version of the
//! database lists. Nothing here can tell the two apart, so the server reports them and the operator deletes them.

use kodiak_sql::error::{Error, Result};

use super::{Chunks, store};

/// Names in one page of the store's listing.
const PAGE: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Delete {
    Nothing,
    Unlisted,
}

/// The numbers of objects that a listing has found.
#[derive(Default)]
pub(super) struct Listing {
    /// Those that the database lists.
    pub known: u64,
    /// The chunks and journal entries that it does not list.
    pub unlisted: u64,
    /// A crash of the sweeper can leave an inventory behind, so these alone say nothing about the database.
    unlisted_inventories: u64,
}

impl Listing {
    fn all_unlisted(&self) -> u64 {
        self.unlisted + self.unlisted_inventories
    }
}

impl Chunks {
    /// Deletes the objects that the database does not list, and returns their number.
    ///
    /// Call it only if the database is known to be current. After a restore from an older copy, this deletes the
    /// chunks of everything that was created since. External stores are not examined.
    pub async fn audit(&self) -> Result<u64> {
        Ok(self.scan(Delete::Unlisted).await?.all_unlisted())
    }

    /// The number of objects that [`Chunks::audit`] would delete.
    pub async fn count_unlisted(&self) -> Result<u64> {
        Ok(self.scan(Delete::Nothing).await?.all_unlisted())
    }

    /// The server's daily audit, which deletes nothing. Returns the number of unlisted objects that it reports.
    pub(super) async fn report_unlisted(&self) -> Result<u64> {
        let listing = self.scan(Delete::Nothing).await?;
        let objects = if listing.unlisted > 0 { listing.all_unlisted() } else { 0 };
        metrics::gauge!("kodiak_chunks_unlisted").set(objects as f64);
        if objects > 0 {
            tracing::warn!(
                objects,
                "the object store has chunks that the database does not list: restore a newer copy of the \
                 database if there is one, or delete them with `kodiak database prune`"
            );
        }
        Ok(objects)
    }

    /// Compares one store with the database, and deletes nothing.
    pub(super) async fn survey(&self, store: &str) -> Result<Listing> {
        let mut listing = Listing::default();
        self.scan_store(store, Delete::Nothing, &mut listing).await?;
        Ok(listing)
    }

    async fn scan(&self, delete: Delete) -> Result<Listing> {
        let mut listing = Listing::default();
        for store in self.own_stores().await? {
            self.scan_store(&store, delete, &mut listing).await?;
        }
        Ok(listing)
    }

    async fn scan_store(&self, store: &str, delete: Delete, listing: &mut Listing) -> Result<()> {
        let (prefix, mut after) = (format!("{}/", self.0.space), String::new());
        let objects = self.objects(store)?;
        loop {
            let names = objects.list(&prefix, &after, PAGE).await?;
            let Some(last) = names.last() else { return Ok(()) };
            after.clone_from(last);
            for name in names {
                if store::is_known(&mut *self.0.db.read().await?, &self.0.space, &name).await? {
                    listing.known += 1;
                    continue;
                }
                // The sweeper may have deleted the object and its row since the listing.
                match objects.get(&name, 0..0).await {
                    Err(Error::NotFound { .. }) => continue,
                    found => found?,
                };
                if delete == Delete::Unlisted {
                    objects.delete(&name).await?;
                }
                if name.contains("/inventories/") {
                    listing.unlisted_inventories += 1;
                } else {
                    listing.unlisted += 1;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;
    use std::sync::Arc;

    use async_trait::async_trait;
    use bytes::Bytes;

    use super::super::tests::{content, open};
    use super::super::{ChunkSettings, ensure_space, release};
    use super::*;
    use crate::objects::Objects;
    use crate::testing::MemoryObjects;
    use kodiak_sql::clock::Timestamp;
    use kodiak_sql::db::{Database, execute};
    use kodiak_sql::testing::on_each_database;
    use kodiak_sql::values;

    /// Writes chunks and their inventory, as a backup does.
    async fn back_up(chunks: &Chunks, letters: &str) -> String {
        let mut writer = chunks.write().await.unwrap();
        writer.push(content(letters)).await.unwrap();
        let written = writer.finish().await.unwrap();
        let mut db = chunks.0.db.write().await.unwrap();
        written.keep(&mut db).await.unwrap();
        db.commit().await.unwrap();
        chunks.write_down(&written.id).await.unwrap();
        written.id
    }

    async fn run(database: &Database, statements: &[&'static str]) {
        let mut db = database.write().await.unwrap();
        for statement in statements {
            execute(&mut db, *statement, values![]).await.unwrap();
        }
        db.commit().await.unwrap();
    }

    /// A store with two chunks and an inventory that the database no longer lists.
    async fn rolled_back(db: &Database) -> (Chunks, Arc<MemoryObjects>) {
        let (chunks, objects) = open(db).await;
        back_up(&chunks, "ab").await;
        run(db, &["DELETE FROM manifest_chunks", "DELETE FROM manifests", "DELETE FROM chunks"]).await;
        (chunks, objects)
    }

    #[tokio::test]
    async fn only_the_operator_deletes_what_an_older_database_does_not_list() {
        on_each_database(async |db| {
            let (chunks, objects) = rolled_back(&db).await;
            chunks.sweep(Timestamp::now()).await.unwrap();
            assert_eq!(chunks.report_unlisted().await.unwrap(), 3);
            assert_eq!(chunks.count_unlisted().await.unwrap(), 3);
            assert_eq!(objects.names().len(), 3);
            assert_eq!(chunks.audit().await.unwrap(), 3);
            assert!(objects.names().is_empty());
        })
        .await;
    }

    /// A store with one storage policy beside its default place.
    #[derive(Default)]
    struct WithPolicy {
        own: MemoryObjects,
        policy: Arc<MemoryObjects>,
    }

    #[async_trait]
    impl Objects for WithPolicy {
        async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
            self.own.put(name, bytes).await
        }

        async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
            self.own.get(name, range).await
        }

        async fn delete(&self, name: &str) -> Result<()> {
            self.own.delete(name).await
        }

        async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
            self.own.list(prefix, after, limit).await
        }

        fn in_policy(&self, _policy: u16) -> Option<Arc<dyn Objects>> {
            Some(self.policy.clone())
        }

        async fn used_policies(&self) -> Result<Vec<u16>> {
            Ok(vec![1])
        }
    }

    #[tokio::test]
    async fn the_audit_covers_a_policy_that_an_older_database_does_not_know() {
        on_each_database(async |db| {
            let objects = Arc::new(WithPolicy::default());
            let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects.clone()).await.unwrap();
            objects.policy.damage(&format!("{}/a.00000000000000ff", chunks.space()), content("a"));

            assert_eq!(chunks.report_unlisted().await.unwrap(), 1);
            let doubt = chunks.compare_with_stores(BTreeSet::new()).await.unwrap();
            assert!(doubt.unwrap().contains("the database lacks 1 of the store's chunks"));

            assert_eq!(chunks.audit().await.unwrap(), 1);
            assert!(objects.policy.names().is_empty());
        })
        .await;
    }

    #[tokio::test]
    async fn nothing_is_deleted_after_the_database_is_emptied_or_replaced() {
        on_each_database(async |db| {
            let (chunks, objects) = rolled_back(&db).await;
            run(&db, &["DELETE FROM chunk_space"]).await;
            for _ in ["emptied", "replaced"] {
                assert!(matches!(chunks.sweep(Timestamp::now()).await, Err(Error::Unavailable(_))));
                assert!(matches!(chunks.audit().await, Err(Error::Unavailable(_))));
                assert_eq!(objects.names().len(), 3);
                ensure_space(&db).await.unwrap();
            }
        })
        .await;
    }

    #[tokio::test]
    async fn an_older_database_keeps_the_inventory_of_a_backup_that_added_no_chunk() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            back_up(&chunks, "a").await;
            run(&db, &["DELETE FROM manifests"]).await;
            chunks.sweep(Timestamp::now()).await.unwrap();
            assert_eq!(chunks.report_unlisted().await.unwrap(), 0);
            assert_eq!(objects.names().len(), 2);
        })
        .await;
    }

    #[tokio::test]
    async fn the_inventory_of_a_deleted_backup_is_deleted() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            back_up(&chunks, "a").await;
            let before = objects.names();
            let deleted = back_up(&chunks, "b").await;
            let mut change = db.write().await.unwrap();
            release(&mut change, &deleted).await.unwrap();
            change.commit().await.unwrap();
            chunks.sweep(Timestamp::now()).await.unwrap();
            assert_eq!(chunks.report_unlisted().await.unwrap(), 0);
            assert_eq!(objects.names(), before);
        })
        .await;
    }
}
