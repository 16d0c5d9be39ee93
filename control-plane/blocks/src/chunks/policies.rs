//! Disks in a storage policy of their own, such as one on SSDs.
//!
//! Each policy counts as a store, named `policy:INDEX`. A manifest's store never changes, and has the disk's chunks and its
//! journal. Every process therefore finds both, whatever its own settings say about new disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use kodiak_sql::db::{Connection, execute, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;

use super::{Chunks, OWN};
use crate::objects::Objects;

const PREFIX: &str = "policy:";

fn store_name(policy: Option<u16>) -> String {
    policy.map_or(OWN.to_owned(), |policy| format!("{PREFIX}{policy}"))
}

fn policy_of(store: &str) -> Option<u16> {
    store.strip_prefix(PREFIX)?.parse().ok()
}

/// Whether a store is part of the cloud's own object store.
pub(super) fn is_own(store: &str) -> bool {
    store == OWN || policy_of(store).is_some()
}

async fn register(db: &mut Connection, policy: u16) -> Result<()> {
    let sql = "INSERT INTO chunk_policies (policy) VALUES ($1) ON CONFLICT DO NOTHING";
    execute(db, sql, values![i64::from(policy)]).await?;
    // An older release would look for the journals in the wrong place, and lose flushed writes.
    execute(db, "DELETE FROM additive_migrations WHERE service = 'service' AND version = 16", values![])
        .await?;
    Ok(())
}

impl Chunks {
    /// The same chunks, with [`Chunks::blank`] and [`Chunks::stored`] referring to a storage policy.
    #[must_use]
    pub fn in_policy(&self, policy: Option<u16>) -> Chunks {
        self.in_store(&store_name(policy))
    }

    /// The same chunks, for the journal of a manifest with this value in its column `store`.
    #[must_use]
    pub fn in_store(&self, store: &str) -> Chunks {
        Chunks(self.0.clone(), policy_of(store))
    }

    /// The store of this handle's disks.
    pub(super) fn home(&self) -> String {
        store_name(self.1)
    }

    pub(super) fn home_objects(&self) -> Result<Arc<dyn Objects>> {
        self.objects(&self.home())
    }

    /// Makes the sweeper visit this handle's store. It must precede the first manifest there.
    pub(super) async fn register_home(&self) -> Result<()> {
        let Some(policy) = self.1 else { return Ok(()) };
        self.0.db.group(policy, |policy, db| Box::pin(register(db, *policy))).await
    }

    pub(super) fn policy_objects(&self, store: &str) -> Option<Arc<dyn Objects>> {
        let policy = policy_of(store)?;
        self.0.policies.lock().entry(policy).or_insert_with(|| self.0.stores[OWN].in_policy(policy)).clone()
    }

    /// The stores of all policies that have ever held a disk.
    pub(super) async fn policy_stores(&self) -> Result<Vec<String>> {
        let found =
            rows(&mut *self.0.db.read().await?, "SELECT policy FROM chunk_policies", values![]).await?;
        let policy = |number: i64| u16::try_from(number).map_err(Error::internal);
        found.iter().map(|row| Ok(store_name(Some(policy(row.get("policy")?)?)))).collect()
    }

    /// Every store in the cloud's own object store. A restored database may not know all of them.
    pub(super) async fn own_stores(&self) -> Result<BTreeSet<String>> {
        let objects = self.objects(OWN)?;
        let used = objects.used_policies().await?;

        let mut stores = BTreeSet::from_iter(self.policy_stores().await?);
        stores.extend(used.into_iter().map(|policy| store_name(Some(policy))));
        stores.insert(OWN.to_owned());
        Ok(stores)
    }

    /// The indexes of the storage policies that hold a disk now.
    pub async fn policies_in_use(&self) -> Result<Vec<u16>> {
        let sql = "SELECT id FROM manifests WHERE store = $1 AND until IS NULL LIMIT 1";
        let mut policies = Vec::new();
        for store in self.policy_stores().await? {
            if !rows(&mut *self.0.db.read().await?, sql, values![store]).await?.is_empty() {
                policies.extend(policy_of(&store));
            }
        }
        Ok(policies)
    }

    /// Points the disks of all policies to one policy of another cloud, or to its default place. It moves no data, so it
    /// is only for a copy of the database whose chunks are then [imported](Chunks::import).
    pub async fn redirect_policies(&self, policy: Option<u16>) -> Result<()> {
        let mut db = self.0.db.write().await?;
        for sql in [
            "UPDATE manifests SET store = $1 WHERE store LIKE 'policy:%'",
            "UPDATE chunks SET store = $1 WHERE store LIKE 'policy:%'",
        ] {
            execute(&mut db, sql, values![store_name(policy)]).await?;
        }
        execute(&mut db, "DELETE FROM chunk_policies", values![]).await?;
        if let Some(policy) = policy {
            register(&mut db, policy).await?;
        }
        Ok(db.commit().await?)
    }
}
