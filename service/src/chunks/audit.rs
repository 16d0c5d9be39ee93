//! Finds objects in the cloud's own store that the database does not list.
//!
//! Such a chunk is either an upload that arrived after its deletion, or data that only a newer version of the
//! database lists. Nothing here can tell the two apart, so the server reports them and the operator deletes them.

use super::{Chunks, OWN, store};
use crate::error::{Error, Result};

/// Names in one page of the store's listing.
const PAGE: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Delete {
    Nothing,
    /// The inventories of deleted backups, provided that the database lists every chunk.
    Inventories,
    Everything,
}

impl Chunks {
    /// Deletes the objects that the database does not list, and returns their number.
    ///
    /// Call it only if the database is known to be current. After a restore from an older copy, this deletes the
    /// chunks of everything that was created since. External stores are not examined.
    pub async fn audit(&self) -> Result<u64> {
        self.scan(Delete::Everything).await
    }

    /// The number of objects that [`Chunks::audit`] would delete.
    pub async fn count_unlisted(&self) -> Result<u64> {
        self.scan(Delete::Nothing).await
    }

    /// The server's daily audit, which deletes no chunk. Returns the number of unlisted objects that remain.
    pub(super) async fn report_unlisted(&self) -> Result<u64> {
        let objects = self.scan(Delete::Inventories).await?;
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

    async fn scan(&self, delete: Delete) -> Result<u64> {
        let mut unlisted = 0;
        // The store with the inventories is last, because any unlisted chunk keeps them.
        for store in self.policy_stores().await?.into_iter().chain([OWN.to_owned()]) {
            unlisted = self.scan_store(&store, delete, unlisted).await?;
        }
        Ok(unlisted)
    }

    /// Adds to the count `unlisted`.
    async fn scan_store(&self, store: &str, delete: Delete, mut unlisted: u64) -> Result<u64> {
        let (prefix, mut after) = (format!("{}/", self.0.space), String::new());
        let objects = self.objects(store)?;
        loop {
            let names = objects.list(&prefix, &after, PAGE).await?;
            let Some(last) = names.last() else { return Ok(unlisted) };
            after.clone_from(last);
            for name in names {
                if store::is_known(&mut *self.0.db.read().await?, &self.0.space, &name).await? {
                    continue;
                }
                // Inventories sort after the chunks, whose names are hexadecimal.
                if delete == Delete::Inventories && unlisted == 0 && name.contains("/inventories/") {
                    objects.delete(&name).await?;
                    continue;
                }
                // The sweeper may have deleted the object and its row since the listing.
                match objects.get(&name, 0..0).await {
                    Err(Error::NotFound { .. }) => continue,
                    found => found?,
                };
                if delete == Delete::Everything {
                    objects.delete(&name).await?;
                }
                unlisted += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::tests::{content, open};
    use super::super::{ensure_space, release};
    use super::*;
    use crate::clock::Timestamp;
    use crate::db::{Database, execute};
    use crate::testing::{MemoryObjects, on_each_database};
    use crate::values;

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
