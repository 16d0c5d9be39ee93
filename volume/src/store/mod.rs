//! The SQL that records do not write by themselves.

pub mod reservations;
mod summary;
mod totals;
pub mod undamaged;

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Migration, Record, Select, Value, execute};
use kodiak_service::values;

pub use summary::Summary;
pub use totals::{install as install_totals, promised};

use crate::model::{AttachStatus, Attachment, VolumeStatus};

/// The tables. A new file for each change, and never a change to an old one.
pub const MIGRATIONS: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../../migrations/0001.sql") },
    Migration { version: 2, sql: include_str!("../../migrations/0002.sql") },
    Migration { version: 3, sql: include_str!("../../migrations/0003.sql") },
    Migration { version: 4, sql: include_str!("../../migrations/0004.sql") },
    Migration { version: 5, sql: include_str!("../../migrations/0005.sql") },
    Migration { version: 6, sql: include_str!("../../migrations/0006.sql") },
    Migration { version: 7, sql: include_str!("../../migrations/0007.sql") },
    Migration { version: 8, sql: include_str!("../../migrations/0008.sql") },
    Migration { version: 9, sql: include_str!("../../migrations/0009.sql") },
    Migration { version: 10, sql: include_str!("../../migrations/0010.sql") },
];

/// So many ids at most are asked for in one query.
const IDS: usize = 500;

/// Those whose column has one of the values.
pub async fn among<R: Record>(db: &mut Connection, column: &str, wanted: &[&str]) -> Result<Vec<R>> {
    let mut found = Vec::new();
    for ids in wanted.chunks(IDS) {
        let places = vec!["?"; ids.len()].join(", ");
        let ids = ids.iter().map(|id| Value::Text(Some((*id).to_owned()))).collect();
        found.extend(Select::<R>::new().and(&format!("{column} IN ({places})"), ids).all(db).await?);
    }
    Ok(found)
}

/// Gives a volume the status that follows from who uses it, if its status is about that at all.
pub async fn follow_attachments(db: &mut Connection, volume: &str) -> Result<()> {
    let attachments = Select::<Attachment>::new().equal("volume_id", volume).all(db).await?;
    let any = |status| attachments.iter().any(|attachment| attachment.status == status);
    let status = if any(AttachStatus::Attached) {
        VolumeStatus::InUse
    } else if any(AttachStatus::Attaching) {
        VolumeStatus::Attaching
    } else if any(AttachStatus::Detaching) {
        VolumeStatus::Detaching
    } else if any(AttachStatus::Reserved) {
        VolumeStatus::Reserved
    } else {
        VolumeStatus::Available
    };
    let sql =
        "UPDATE volumes SET status = $1, updated_at = $2 WHERE id = $3 AND status IN ($4, $5, $6, $7, $8)";
    let values = values![
        status,
        Timestamp::now(),
        volume,
        VolumeStatus::Reserved,
        VolumeStatus::Attaching,
        VolumeStatus::InUse,
        VolumeStatus::Detaching,
        VolumeStatus::Available
    ];
    execute(db, sql, values).await?;
    Ok(())
}

/// Has a back end take away what a volume leaves there, by the name of the volume or of a copy. A job that may still write it
/// ends before that.
pub async fn leave(db: &mut Connection, (pool, name): (&str, &str), job: Option<&str>) -> Result<()> {
    let sql = "INSERT INTO volume_leftovers (host, volume, job) VALUES ($1, $2, $3) ON CONFLICT (host, volume) DO NOTHING";
    execute(db, sql, values![pool, name, job]).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use kodiak_service::page::{CINDER, Filter, Query};
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::model::{Backup, Snapshot, Volume};

    /// `filters` are columns with the ends of their indexes' names.
    async fn assert_indexed<R: Record>(
        database: &kodiak_service::db::Database,
        filters: &[(&'static str, &str)],
    ) {
        let own = || Select::<R>::new().equal("project_id", "p");
        let filtered = filters.iter().map(|(column, index)| (own().equal(column, "x"), *index));
        for (select, index) in [(Select::new(), "created"), (own(), "project")].into_iter().chain(filtered) {
            let (query, mut db) = (Query::default(), database.read().await.unwrap());
            let page = query.ordered(CINDER, select, &[Filter::time("created_at")], &mut db).await.unwrap();
            drop(db);
            let plan = page.limit(10).plan(database).await.unwrap();
            assert!(plan.contains(&format!("{}_{index}", R::TABLE)), "{plan}");
            assert!(!plan.contains("TEMP B-TREE") && !plan.contains("Sort"), "{plan}");
        }
    }

    #[tokio::test]
    async fn a_server_id_that_is_too_long_for_an_index_survives_the_migration() {
        on_each_database(async |database| {
            database.migrate("volume", &MIGRATIONS[..6]).await.unwrap();
            // PostgreSQL compresses index entries, so the text must not repeat.
            let long: String = (0..100u8).map(|seed| blake3::hash(&[seed]).to_string()).collect();
            let sql =
                "INSERT INTO volume_attachments (id, project_id, volume_id, instance_id, status, created_at)
                VALUES ('a', 'p', 'v', $1, 'reserved', 0)";
            let mut db = database.write().await.unwrap();
            execute(&mut db, sql, kodiak_service::values![long]).await.unwrap();
            db.commit().await.unwrap();

            database.migrate("volume", MIGRATIONS).await.unwrap();
            let mut db = database.read().await.unwrap();
            let row =
                kodiak_service::db::row(&mut db, "SELECT instance_id FROM volume_attachments", Vec::new());
            assert_eq!(row.await.unwrap().unwrap().get::<String>("instance_id").unwrap(), long);
        })
        .await;
    }

    #[tokio::test]
    async fn pages_are_read_in_the_order_of_an_index() {
        on_each_database(async |database| {
            database.migrate("volume", MIGRATIONS).await.unwrap();
            assert_indexed::<Volume>(&database, &[("name", "name"), ("status", "status")]).await;
            assert_indexed::<Snapshot>(&database, &[("name", "name"), ("volume_id", "volume")]).await;
            assert_indexed::<Backup>(&database, &[("name", "name"), ("volume_id", "volume")]).await;
        })
        .await;
    }
}
