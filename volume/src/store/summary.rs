//! The totals and metadata of a filtered set of volumes.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Select};
use kodiak_service::{Result, record, values};

/// Rows in memory at once.
const BATCH: i64 = 2000;

record! {
    /// The columns of a volume that a summary reads.
    #[derive(Clone, Debug)]
    pub struct Summand in "volumes" {
        id: String,
        size: i64,
        metadata: Attributes,
        created_at: Timestamp,
    }
}

/// What a set of volumes adds up to.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of volumes.
    pub count: i64,
    /// In GiB.
    pub size: i64,
    /// The distinct values of each metadata key.
    pub metadata: BTreeMap<String, BTreeSet<String>>,
}

impl Summary {
    /// Adds up the selected volumes.
    pub async fn of(db: &mut Connection, select: Select<Summand>) -> Result<Summary> {
        Summary::in_batches(db, select, BATCH).await
    }

    async fn in_batches(db: &mut Connection, select: Select<Summand>, size: i64) -> Result<Summary> {
        let select = select.order("created_at, id".into()).limit(size);
        let (mut summary, mut next) = (Summary::default(), select.clone());
        loop {
            let batch = next.all(db).await?;
            let Some(last) = batch.last() else { return Ok(summary) };
            let after = "created_at >= ? AND (created_at > ? OR id > ?)";
            next = select.clone().and(after, values![last.created_at, last.created_at, last.id]);
            for volume in batch {
                summary.add(volume);
            }
        }
    }

    fn add(&mut self, volume: Summand) {
        self.count += 1;
        self.size += volume.size;
        for (key, value) in volume.metadata {
            let value = value.as_str().map_or_else(|| value.to_string(), ToOwned::to_owned);
            self.metadata.entry(key).or_default().insert(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::db::execute;
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::store::MIGRATIONS;

    #[tokio::test]
    async fn batches_count_each_volume_once() {
        on_each_database(async |database| {
            database.migrate("volume", MIGRATIONS).await.unwrap();
            let mut db = database.write().await.unwrap();
            let sql = "INSERT INTO volumes (id, project_id, user_id, size, status, availability_zone, volume_type_id,
                bootable, multiattach, exported, metadata, image_metadata, created_at)
                VALUES ($1, '', '', $2, '', '', '', 0, 0, 0, $3, '', $4)";
            for at in 0..7_i64 {
                let metadata = format!(r#"{{"k":"{}"}}"#, at % 2);
                // Batches end between volumes of the same age, and ids do not follow age.
                let values = values![(9 - at).to_string(), 1_i64 << at, metadata, at / 3];
                execute(&mut db, sql, values).await.unwrap();
            }
            let summary = Summary::in_batches(&mut db, Select::new(), 2).await.unwrap();
            assert_eq!((summary.count, summary.size), (7, 127));
            assert_eq!(Vec::from_iter(&summary.metadata["k"]), ["0", "1"]);
        })
        .await;
    }
}
