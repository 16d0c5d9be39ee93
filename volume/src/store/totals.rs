//! Counts and sizes for quotas and placement, so that a create does not add up a whole project or pool.
//!
//! | `project_id` | `kind` | `item` | Covers |
//! | --- | --- | --- | --- |
//! | a project | `volume`, `snapshot`, `backup` | empty | all that the project has of that kind |
//! | a project | `volume`, `snapshot` | a type's id | those of that type; a snapshot has its volume's current type |
//! | empty | `pool` | a pool | the volumes and snapshots in that pool |
//!
//! Triggers update `volume_totals` in the statement that changes a row. No code can forget them, and that includes an
//! older Kodiak during a rolling upgrade. The two databases declare triggers differently, so these are not part of a
//! migration, and a database transfer leaves them behind.

use std::collections::BTreeMap;

use kodiak_service::db::{AssertSqlSafe, Connection, Database, execute, row, rows};
use kodiak_service::{Result, values};

/// A table whose rows are counted.
struct Counted {
    table: &'static str,
    /// The columns that decide what a row adds, and where.
    columns: &'static [&'static str],
    /// What the row `{row}` adds to the totals. `{sign}` is `-` when it is taken out again.
    parts: &'static str,
}

const COUNTED: [Counted; 3] = [
    Counted {
        table: "volumes",
        columns: &["project_id", "volume_type_id", "host", "size"],
        parts: "SELECT {row}.project_id AS project_id, 'volume' AS kind, '' AS item, {sign}1 AS things,
                {sign}{row}.size AS size
            UNION ALL SELECT {row}.project_id, 'volume', {row}.volume_type_id, {sign}1, {sign}{row}.size
            UNION ALL SELECT '', 'pool', {row}.host, {sign}1, {sign}{row}.size WHERE {row}.host IS NOT NULL
            UNION ALL SELECT s.project_id, 'snapshot', {row}.volume_type_id, {sign}1, {sign}s.size
                FROM volume_snapshots s WHERE s.volume_id = {row}.id",
    },
    Counted {
        table: "volume_snapshots",
        columns: &["project_id", "volume_id", "host", "size"],
        parts: "SELECT {row}.project_id AS project_id, 'snapshot' AS kind, '' AS item, {sign}1 AS things,
                {sign}{row}.size AS size
            UNION ALL SELECT '', 'pool', {row}.host, {sign}1, {sign}{row}.size
            UNION ALL SELECT {row}.project_id, 'snapshot', v.volume_type_id, {sign}1, {sign}{row}.size
                FROM volumes v WHERE v.id = {row}.volume_id",
    },
    Counted {
        table: "volume_backups",
        columns: &["project_id", "size"],
        parts: "SELECT {row}.project_id AS project_id, 'backup' AS kind, '' AS item, {sign}1 AS things,
                {sign}{row}.size AS size",
    },
];

/// What all rows add to the totals.
const ALL_PARTS: &str = "SELECT project_id, 'volume' AS kind, '' AS item, 1 AS things, size FROM volumes
    UNION ALL SELECT project_id, 'volume', volume_type_id, 1, size FROM volumes
    UNION ALL SELECT '', 'pool', host, 1, size FROM volumes WHERE host IS NOT NULL
    UNION ALL SELECT project_id, 'snapshot', '', 1, size FROM volume_snapshots
    UNION ALL SELECT '', 'pool', host, 1, size FROM volume_snapshots
    UNION ALL SELECT s.project_id, 'snapshot', v.volume_type_id, 1, s.size
        FROM volume_snapshots s JOIN volumes v ON v.id = s.volume_id
    UNION ALL SELECT project_id, 'backup', '', 1, size FROM volume_backups";

#[derive(Clone, Copy)]
enum Event {
    Insert,
    Update,
    Delete,
}

/// The statement that adds `parts` to the totals. SQLite needs a `WHERE` before `ON CONFLICT`.
fn add(parts: &str) -> String {
    format!(
        "INSERT INTO volume_totals (project_id, kind, item, things, size)
        SELECT project_id, kind, item, SUM(things), SUM(size) FROM ({parts}) AS parts
        WHERE 1 = 1 GROUP BY project_id, kind, item
        ON CONFLICT (project_id, kind, item) DO UPDATE
        SET things = volume_totals.things + excluded.things, size = volume_totals.size + excluded.size"
    )
}

impl Counted {
    /// The prefix `kodiak_` tells a database transfer to skip the trigger. An installed trigger is never replaced, so
    /// changing one takes a new name, and dropping the old one.
    fn trigger_name(&self, event: Event) -> String {
        let event = match event {
            Event::Insert => "insert",
            Event::Update => "update",
            Event::Delete => "delete",
        };
        format!("kodiak_{}_{event}", self.table)
    }

    fn trigger_body(&self, event: Event) -> String {
        let parts = |row: &str, sign: &str| self.parts.replace("{row}", row).replace("{sign}", sign);
        let (old, new) = (parts("OLD", "-"), parts("NEW", ""));
        let prune = "DELETE FROM volume_totals WHERE project_id IN (OLD.project_id, '') AND things = 0";
        match event {
            Event::Insert => format!("{};", add(&new)),
            Event::Update => format!("{}; {prune};", add(&format!("{old} UNION ALL {new}"))),
            Event::Delete => format!("{}; {prune};", add(&old)),
        }
    }

    /// The statements that create a trigger.
    fn trigger(&self, event: Event, is_postgres: bool) -> Vec<String> {
        let (name, table, body) = (self.trigger_name(event), self.table, self.trigger_body(event));
        let differs = if is_postgres { "IS DISTINCT FROM" } else { "IS NOT" };
        let changed: Vec<String> =
            self.columns.iter().map(|column| format!("OLD.{column} {differs} NEW.{column}")).collect();
        let when = match event {
            Event::Insert => format!("INSERT ON {table} FOR EACH ROW"),
            Event::Delete => format!("DELETE ON {table} FOR EACH ROW"),
            Event::Update => {
                let (columns, changed) = (self.columns.join(", "), changed.join(" OR "));
                format!("UPDATE OF {columns} ON {table} FOR EACH ROW WHEN ({changed})")
            }
        };
        if !is_postgres {
            return vec![format!("CREATE TRIGGER {name} AFTER {when} BEGIN {body} END")];
        }
        vec![
            format!(
                "CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN {body} RETURN NULL; END $$"
            ),
            format!("CREATE TRIGGER {name} AFTER {when} EXECUTE FUNCTION {name}()"),
        ]
    }
}

/// Creates the triggers that are missing. If any was, it recounts everything in the same transaction.
pub async fn install(database: &Database) -> Result<()> {
    let mut db = database.write().await?;
    let is_postgres = db.backend_name() == "PostgreSQL";
    let exists = match is_postgres {
        true => "SELECT 1 AS found FROM pg_trigger WHERE tgrelid = to_regclass($1) AND tgname = $2",
        false => {
            "SELECT 1 AS found FROM sqlite_master WHERE type = 'trigger' AND tbl_name = $1 AND name = $2"
        }
    };
    let mut statements = Vec::new();
    for counted in &COUNTED {
        for event in [Event::Insert, Event::Update, Event::Delete] {
            let names = values![counted.table, counted.trigger_name(event)];
            if row(&mut db, exists, names).await?.is_none() {
                statements.extend(counted.trigger(event, is_postgres));
            }
        }
    }
    if statements.is_empty() {
        return Ok(());
    }
    statements.extend(["DELETE FROM volume_totals".to_owned(), add(ALL_PARTS)]);
    for statement in statements {
        execute(&mut db, AssertSqlSafe(statement), values![]).await?;
    }
    Ok(db.commit().await?)
}

/// The GiB of the volumes and snapshots in each pool.
pub async fn promised(db: &mut Connection) -> Result<BTreeMap<String, i64>> {
    let sql = "SELECT item, size FROM volume_totals WHERE project_id = '' AND kind = 'pool'";
    let pools = rows(db, sql, values![]).await?;
    pools.iter().map(|row| Ok((row.get("item")?, row.get("size")?))).collect()
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::store::MIGRATIONS;

    /// `{id}` and `{other}` are ids. The other placeholders are a project, a type, a pool and a size.
    const CHANGES: [&str; 17] = [
        "INSERT INTO volumes (id, project_id, user_id, size, status, availability_zone, volume_type_id, host, bootable,
            multiattach, exported, metadata, image_metadata, created_at)
            VALUES ({id}, {project}, '', {size}, '', '', {type}, NULLIF({pool}, 'h0'), 0, 0, 0, '', '', 0)
            ON CONFLICT (id) DO NOTHING",
        "INSERT INTO volume_snapshots (id, project_id, user_id, volume_id, size, status, host, metadata, created_at)
            VALUES ({id}, {project}, '', {other}, {size}, '', {pool}, '', 0) ON CONFLICT (id) DO NOTHING",
        "INSERT INTO volume_backups (id, project_id, user_id, volume_id, incremental, size, status, availability_zone,
            host, container, source, metadata, data_timestamp, created_at)
            VALUES ({id}, {project}, '', {other}, 0, {size}, '', '', '', '', '', '', 0, 0) ON CONFLICT (id) DO NOTHING",
        "UPDATE volumes SET size = {size} WHERE id = {id}",
        "UPDATE volumes SET project_id = {project} WHERE id = {id}",
        "UPDATE volumes SET host = NULLIF({pool}, 'h0') WHERE id = {id}",
        "UPDATE volumes SET volume_type_id = {type} WHERE project_id = {project}",
        "UPDATE volumes SET host = {pool}, volume_type_id = {type}, status = 'x' WHERE id = {id}",
        "UPDATE volume_snapshots SET project_id = {project} WHERE volume_id = {id}",
        "UPDATE volume_snapshots SET host = {pool} WHERE volume_id = {id}",
        "UPDATE volume_snapshots SET size = {size} WHERE id = {id}",
        "UPDATE volume_snapshots SET volume_id = {other} WHERE id = {id}",
        "UPDATE volume_backups SET project_id = {project} WHERE id = {id}",
        "UPDATE volume_backups SET size = {size} WHERE id = {id}",
        "DELETE FROM volumes WHERE id = {id}",
        "DELETE FROM volume_snapshots WHERE volume_id = {id}",
        "DELETE FROM volume_backups WHERE id = {id}",
    ];

    fn random_change(random: &mut StdRng) -> String {
        // A third more inserts than their share, so that the tables stay filled.
        let change = CHANGES[random.random_range(0..CHANGES.len() + 6) % CHANGES.len()];
        let mut sql = change.replace("{size}", &random.random_range(0..9).to_string());
        let names = [
            ("{id}", "i", 6),
            ("{other}", "i", 6),
            ("{project}", "p", 3),
            ("{type}", "t", 3),
            ("{pool}", "h", 3),
        ];
        for (name, prefix, count) in names {
            sql = sql.replace(name, &format!("'{prefix}{}'", random.random_range(0..count)));
        }
        sql
    }

    /// The count and size by project, kind and item.
    async fn sums(db: &mut Connection, parts: &str) -> BTreeMap<[String; 3], [i64; 2]> {
        let sql = format!(
            "SELECT project_id, kind, item, CAST(things AS BIGINT) AS things, size FROM ({parts}) AS p"
        );
        let mut sums = BTreeMap::<_, [i64; 2]>::new();
        for row in rows(db, AssertSqlSafe(sql), values![]).await.unwrap() {
            let key = ["project_id", "kind", "item"].map(|name| row.get::<String>(name).unwrap());
            let sum = sums.entry(key).or_default();
            sum[0] += row.get::<i64>("things").unwrap();
            sum[1] += row.get::<i64>("size").unwrap();
        }
        sums
    }

    #[tokio::test]
    async fn totals_equal_a_recount_after_every_change() {
        on_each_database(async |database| {
            database.migrate("volume", MIGRATIONS).await.unwrap();
            let mut random = StdRng::seed_from_u64(7);
            // Rows from before the triggers, as after an upgrade or a transfer.
            let mut db = database.write().await.unwrap();
            for _ in 0..60 {
                execute(&mut db, AssertSqlSafe(random_change(&mut random)), values![]).await.unwrap();
            }
            let stale = "INSERT INTO volume_totals VALUES ('gone', 'volume', '', 1, 1)";
            execute(&mut db, stale, values![]).await.unwrap();
            db.commit().await.unwrap();
            install(&database).await.unwrap();
            install(&database).await.unwrap();
            let mut db = database.write().await.unwrap();
            assert!(!promised(&mut db).await.unwrap().is_empty());
            for _ in 0..400 {
                let change = random_change(&mut random);
                execute(&mut db, AssertSqlSafe(change.clone()), values![]).await.unwrap();
                let kept = sums(&mut db, "SELECT * FROM volume_totals").await;
                let kept: BTreeMap<_, _> = kept.into_iter().filter(|(_, sum)| *sum != [0, 0]).collect();
                assert_eq!(kept, sums(&mut db, ALL_PARTS).await, "{change}");
            }
        })
        .await;
    }
}
