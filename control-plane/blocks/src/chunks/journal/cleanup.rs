//! Deletes the rings that no manifest needs any more.

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::db::{execute, rows};
use kodiak_sql::error::Result;
use kodiak_sql::values;
use rand::seq::SliceRandom;

use crate::chunks::replica::ReplicaState;
use crate::chunks::{Chunks, OWN, store};

/// Names in one page of the store's listing.
const PAGE: usize = 1000;
/// Objects that are deleted at once.
const AT_ONCE: usize = 8;

impl Chunks {
    /// A ring gets its row in the transaction that first names it, and is never named again once it was dropped.
    pub(in crate::chunks) async fn sweep_journals(&self) -> Result<()> {
        let sql = "SELECT r.id FROM journal_rings r LEFT JOIN manifests m ON m.id = r.manifest
                   WHERE (m.editor IS NULL OR m.editor NOT LIKE '%' || r.id || '%') AND ($1 = 1 OR m.id IS NULL)
                   AND NOT EXISTS (SELECT 1 FROM manifests WHERE mark = 'checkpoint' AND size = 1 AND until > 0) LIMIT $2";
        loop {
            let mut unused = rows(&mut *self.0.db.read().await?, sql, values![true, store::BATCH]).await?;
            if !unused.is_empty() && self.sync_replica_for_deletion().await? == ReplicaState::Behind {
                // Only the rings of deleted manifests.
                unused = rows(&mut *self.0.db.read().await?, sql, values![false, store::BATCH]).await?;
            }
            if unused.is_empty() {
                return Ok(());
            }
            // Every node sweeps, and this spreads them over the rings.
            unused.shuffle(&mut rand::rng());
            for row in unused {
                self.delete_ring(row.get("id")?).await?;
            }
        }
    }

    async fn delete_ring(&self, id: String) -> Result<()> {
        // Its manifest may be gone, and only that knew the store.
        for store in [OWN.to_owned()].into_iter().chain(self.policy_stores().await?) {
            self.delete_ring_objects(&id, &store).await?;
        }
        let mut db = self.0.db.write().await?;
        execute(&mut db, "DELETE FROM journal_rings WHERE id = $1", values![id]).await?;
        Ok(db.commit().await?)
    }

    async fn delete_ring_objects(&self, id: &str, store: &str) -> Result<()> {
        let (objects, prefix, mut after) = (&self.objects(store)?, self.ring_prefix(id), String::new());
        objects.delete(&self.lease_name(id)).await?;
        loop {
            let names = objects.list(&prefix, &after, PAGE).await?;
            let Some(last) = names.last() else { break };
            after.clone_from(last);
            let deleted = stream::iter(names).map(|name| async move { objects.delete(&name).await });
            deleted.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        }
        Ok(())
    }
}
