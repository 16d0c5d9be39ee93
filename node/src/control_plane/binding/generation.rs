//! A number in the database that only grows, so that an older copy has a smaller one.

use anyhow::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, execute, row};
use kodiak_service::values;

/// The generation of one copy of the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Generation {
    /// The time of the last advance, unless a clock has gone back. Zero if there was none.
    pub number: i64,
    /// Whether the operator has chosen this copy. The next advance clears it.
    pub is_adopted: bool,
}

impl Generation {
    /// Writes nothing, and works before the migrations have run.
    pub async fn read(database: &Database) -> Result<Generation> {
        if !database.has_table("generation").await? {
            return Ok(Generation::default());
        }
        select(&mut *database.read().await?).await
    }

    /// `expected` must have been read before this generation was, because another node can advance both.
    pub fn is_older_than(self, expected: i64) -> bool {
        self.number < expected && !self.is_adopted
    }
}

/// Advances the generation beyond `expected`, and returns the new number. An older copy stays as it is.
pub(super) async fn advance(database: &Database, expected: i64) -> Result<Option<i64>> {
    let mut db = database.write().await?;
    let found = select(&mut db).await?;
    if found.is_older_than(expected) {
        return Ok(None);
    }
    let number = Timestamp::now().0.max(found.number.max(expected).saturating_add(1));
    store(&mut db, Generation { number, is_adopted: false }).await?;
    db.commit().await?;
    Ok(Some(number))
}

/// Records in the database itself that the operator has chosen it, so the consent covers no other copy.
pub(crate) async fn adopt(database: &Database) -> Result<()> {
    let mut db = database.write().await?;
    let found = select(&mut db).await?;
    store(&mut db, Generation { is_adopted: true, ..found }).await?;
    Ok(db.commit().await?)
}

/// Copies SQLite's log into its file, without waiting for readers. Returns whether it has copied everything.
///
/// A generation that is still in the log would hide the one in a file that has been overwritten.
pub(super) async fn checkpoint(database: &Database) -> Result<bool> {
    let result = row(&mut *database.read().await?, "PRAGMA wal_checkpoint(PASSIVE)", values![]).await?;
    let Some(result) = result else { return Ok(false) };
    Ok(!result.get::<bool>("busy")? && result.get::<i64>("log")? == result.get::<i64>("checkpointed")?)
}

async fn select(db: &mut Connection) -> Result<Generation> {
    // SQLite does not expect another program to overwrite its file, and would respond from its cache.
    if db.backend_name() == "SQLite" {
        execute(db, "PRAGMA shrink_memory", values![]).await?;
    }
    let Some(found) = row(db, "SELECT number, adopted FROM generation", values![]).await? else {
        return Ok(Generation::default());
    };
    Ok(Generation { number: found.get("number")?, is_adopted: found.get("adopted")? })
}

async fn store(db: &mut Connection, generation: Generation) -> Result<()> {
    let sql = "INSERT INTO generation (id, number, adopted) VALUES (1, $1, $2)
               ON CONFLICT (id) DO UPDATE SET number = excluded.number, adopted = excluded.adopted";
    execute(db, sql, values![generation.number, generation.is_adopted]).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;

    use super::*;

    #[tokio::test]
    async fn an_older_copy_advances_only_after_it_is_adopted() {
        on_each_database(async |database| {
            let first = advance(&database, 0).await.unwrap().unwrap();
            let second = advance(&database, first).await.unwrap().unwrap();
            assert!(second > first);

            // Recorded by a node whose clock was far ahead.
            let expected = second * 2;
            assert_eq!(advance(&database, expected).await.unwrap(), None);
            assert!(Generation::read(&database).await.unwrap().is_older_than(expected));

            adopt(&database).await.unwrap();
            assert!(!Generation::read(&database).await.unwrap().is_older_than(expected));
            assert_eq!(advance(&database, expected).await.unwrap(), Some(expected + 1));
            assert!(Generation::read(&database).await.unwrap().is_older_than(expected + 2));
        })
        .await;
    }
}
