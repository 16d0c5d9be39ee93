//! Transfers to a real PostgreSQL server. `tests/operator/test_database_migration.py` covers the command.

use std::path::Path;

use kodiak_auth::Secret;

use super::rows::Digest;
use super::{Loaded, Nul, Source, Target, TransferError};
use crate::db::{Database, DatabaseSettings, Migration, Value, execute, rows};
use crate::testing::on_each_kind;
use crate::values;

const NOTES: &[Migration] = &[Migration {
    version: 1,
    sql: "CREATE TABLE notes (id BIGINT PRIMARY KEY, next BIGINT REFERENCES notes (id), body TEXT)",
}];
/// Texts that mean something to `COPY`.
const BODIES: [Option<&str>; 7] =
    [None, Some(""), Some("\\N"), Some("\\."), Some("a\tb\r\nc\\"), Some("\n\\.\n"), Some("é🐻'\"")];

/// Each note refers to the one after it, so the rows are not in an order that could be inserted one by one.
async fn fill(file: &Path) {
    let database =
        Database::open(&DatabaseSettings { file: file.into(), ..Default::default() }).await.unwrap();
    database.migrate("notes", NOTES).await.unwrap();
    let mut db = database.write().await.unwrap();
    for (id, body) in (i64::MIN..).zip(BODIES) {
        execute(&mut db, "INSERT INTO notes (id, body) VALUES ($1, $2)", values![id, body]).await.unwrap();
    }
    let link = "UPDATE notes SET next = id + 1 WHERE id + 1 IN (SELECT id FROM notes)";
    execute(&mut db, link, values![]).await.unwrap();
    db.commit().await.unwrap();
    database.close().await;
}

async fn load(source: &mut Source, url: &Secret) -> Loaded {
    Target::connect(url).await.unwrap().load(source, Nul::Refuse, &|_| ()).await.unwrap()
}

async fn with_source(test: impl AsyncFn(&mut Source, &DatabaseSettings, &Secret)) {
    on_each_kind(async |settings| {
        let Some(url) = &settings.url else { return };
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("source.db");
        fill(&file).await;
        test(&mut Source::open(&file).await.unwrap(), &settings, url).await;
    })
    .await;
}

#[tokio::test]
async fn a_copy_is_exact_and_opens_only_after_activation() {
    with_source(async |source, settings, url| {
        let target = load(source, url).await.verify_and_commit(&|_| ()).await.unwrap();
        assert!(Database::open(settings).await.is_err());
        assert!(target.activate(source).await.unwrap());

        let database = Database::open(settings).await.unwrap();
        database.migrate("notes", NOTES).await.unwrap();
        let found =
            rows(&mut database.read().await.unwrap(), "SELECT body FROM notes ORDER BY id", values![]).await;
        let found: Vec<Option<String>> = found.unwrap().iter().map(|row| row.get("body").unwrap()).collect();
        assert_eq!(found.iter().map(Option::as_deref).collect::<Vec<_>>(), BODIES);
    })
    .await;
}

#[tokio::test]
async fn a_copy_that_differs_is_not_committed() {
    with_source(async |source, settings, url| {
        for damage in ["UPDATE notes SET body = NULL WHERE body = ''", "DELETE FROM notes WHERE body IS NULL"]
        {
            let mut loaded = load(source, url).await;
            loaded.target().run(damage).await.unwrap();
            let error = loaded.verify_and_commit(&|_| ()).await.err().unwrap();
            assert!(matches!(&error, TransferError::Mismatch { table, .. } if table == "notes"), "{error}");
            let target = Database::open_unmigrated(settings).await.unwrap();
            assert!(!target.has_table("notes").await.unwrap());
        }
    })
    .await;
}

#[test]
fn the_digest_ignores_row_order_but_not_duplicates_or_column_boundaries() {
    let digest = |rows: &[[&str; 2]]| {
        let mut digest = Digest::default();
        rows.iter().for_each(|row| digest.add(&row.map(|text| Value::Text(Some(text.into())))));
        digest
    };
    assert_eq!(digest(&[["a", "b"], ["c", "d"]]), digest(&[["c", "d"], ["a", "b"]]));
    assert_ne!(digest(&[["a", "b"], ["a", "b"]]), digest(&[["c", "d"], ["c", "d"]]));
    assert_ne!(digest(&[["at", "b"]]), digest(&[["a", "tb"]]));
}
