//! Restores from a backup and its change log.

use std::path::PathBuf;

use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{DatabaseSettings, execute, rows};
use kodiak_service::nbd::Device;
use kodiak_service::objects::Objects;
use kodiak_service::testing::MemoryObjects;
use tempfile::TempDir;

use super::*;

const SCHEMA: &str = "CREATE TABLE volume_objects (disk TEXT PRIMARY KEY);
    CREATE TABLE notes (disk TEXT REFERENCES volume_objects ON DELETE CASCADE, note TEXT);
    CREATE TRIGGER first_note AFTER INSERT ON volume_objects BEGIN INSERT INTO notes VALUES (NEW.disk, NULL); END;
    INSERT INTO volume_objects VALUES ('a')";
const THREE_SEGMENTS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2100)
    INSERT INTO notes SELECT 'a', i FROM n";

fn vault() -> Vault {
    Vault::new(&[7; 32])
}

async fn open(file: PathBuf) -> Database {
    Database::open(&DatabaseSettings { file, ..Default::default() }).await.unwrap()
}

async fn run(database: &Database, sql: &'static str) {
    let mut db = database.write().await.unwrap();
    execute(&mut db, sql, values![]).await.unwrap();
    db.commit().await.unwrap();
}

async fn contents(database: &Database) -> Vec<String> {
    let sql = "SELECT disk || typeof(note) || hex(note) AS line FROM notes
               UNION ALL SELECT disk FROM volume_objects ORDER BY 1";
    let found = rows(&mut database.read().await.unwrap(), sql, values![]).await.unwrap();
    found.iter().map(|row| row.get("line").unwrap()).collect()
}

struct Scene {
    folder: TempDir,
    database: Database,
    objects: Arc<MemoryObjects>,
    log: Arc<ChangeLog>,
}

impl Scene {
    async fn new() -> Scene {
        let folder = tempfile::tempdir().unwrap();
        let database = open(folder.path().join("db")).await;
        run(&database, SCHEMA).await;
        let objects = Arc::new(MemoryObjects::default());
        let log = ChangeLog::new(database.clone(), Segments(objects.clone()), mpsc::channel(1).0, || true);
        Scene { folder, database, objects, log: Arc::new(log) }
    }

    async fn back_up(&self) -> Position {
        let position = self.log.begin_backup("space", vault()).await.unwrap().unwrap();
        let file = self.folder.path().join("backup");
        let _ = std::fs::remove_file(&file);
        self.database.copy_to(&file).await.unwrap();
        self.log.end_backup().await;
        position
    }

    async fn sync(&self) -> Result<()> {
        let synced = self.log.clone().sync().await;
        self.log.trim().await.unwrap();
        synced
    }

    async fn restore(&self, position: &Position) -> Result<Database> {
        let file = self.folder.path().join(format!("restored-{}", Timestamp::now().0));
        std::fs::copy(self.folder.path().join("backup"), &file).unwrap();
        let copy = open(file).await;
        self.log.segments.replay(&copy, &vault(), position.clone()).await.map(|()| copy)
    }

    async fn assert_restores(&self, position: &Position) {
        self.sync().await.unwrap();
        assert_eq!(contents(&self.restore(position).await.unwrap()).await, contents(&self.database).await);
    }
}

#[tokio::test]
async fn every_kind_of_change_is_replayed_once() {
    let scene = Scene::new().await;
    let position = scene.back_up().await;
    let other_process = open(scene.folder.path().join("db")).await;
    for sql in [
        "INSERT INTO volume_objects VALUES ('b'), ('it''s; $1 ?')",
        "INSERT INTO notes VALUES ('b', 'same'), ('b', 'same'), ('b', ''), ('b', 'x' || char(0) || 'é')",
        "UPDATE notes SET note = 'one' WHERE rowid = (SELECT rowid FROM notes WHERE note = 'same')",
        "INSERT INTO volume_objects VALUES ('b') ON CONFLICT DO UPDATE SET disk = 'b'",
        "DELETE FROM volume_objects WHERE disk = 'b'",
        "DELETE FROM notes",
    ] {
        run(&other_process, sql).await;
        scene.assert_restores(&position).await;
    }

    run(&scene.database, "INSERT INTO notes VALUES ('a', 'in the backup and in the log')").await;
    scene.objects.fail_puts(true);
    assert!(scene.sync().await.is_err() && scene.log.is_failing());
    scene.objects.fail_puts(false);
    let position = scene.back_up().await;
    run(&scene.database, "INSERT INTO notes VALUES ('a', 'later')").await;
    scene.sync().await.unwrap();
    scene.log.prune(&position).await;
    assert_eq!(scene.objects.names().len(), 2);
    scene.assert_restores(&position).await;
}

#[tokio::test]
async fn half_a_transaction_is_left_out_and_a_gap_is_an_error() {
    let scene = Scene::new().await;
    let position = scene.back_up().await;
    let before = contents(&scene.database).await;
    run(&scene.database, THREE_SEGMENTS).await;
    scene.assert_restores(&position).await;

    scene.objects.delete(&Position { number: 2, ..position.clone() }.name()).await.unwrap();
    assert_eq!(contents(&scene.restore(&position).await.unwrap()).await, before);
    scene.objects.delete(&position.name()).await.unwrap();
    assert!(scene.restore(&position).await.is_err());
}

#[tokio::test]
async fn a_new_schema_needs_a_new_backup() {
    let scene = Scene::new().await;
    assert!(scene.sync().await.is_err());
    scene.back_up().await;
    let migration =
        kodiak_service::db::Migration { version: 1, sql: "ALTER TABLE notes ADD COLUMN more TEXT" };
    scene.database.migrate("test", &[migration]).await.unwrap();
    assert!(scene.sync().await.is_err());

    let position = scene.back_up().await;
    run(&scene.database, "INSERT INTO notes VALUES ('a', 'b', 'c')").await;
    scene.assert_restores(&position).await;
}

#[tokio::test]
async fn a_fold_that_the_log_lacks_frees_neither_chunks_nor_the_journal() {
    let scene = Scene::new().await;
    let store = Arc::new(MemoryObjects::default());
    store.set_here(true);
    let settings = ChunkSettings { free_after: 0, ..Default::default() };
    let chunks = Chunks::open(settings.clone(), scene.database.clone(), store.clone()).await.unwrap();
    chunks.set_database_replica(scene.log.clone());
    let position = scene.back_up().await;

    let blank = chunks.blank(4096, 4096).await.unwrap();
    let mut db = scene.database.write().await.unwrap();
    blank.keep(&mut db).await.unwrap();
    db.commit().await.unwrap();
    let disk = chunks.edit_with_log(&blank.id, scene.folder.path()).await.unwrap();
    disk.keep_unflushed().await.unwrap();
    // Any earlier, it would start a fold in the background.
    store.allow_journals();
    disk.write(0, "folded ".into()).await.unwrap();
    disk.settle().await.unwrap();
    disk.write(7, "flushed".into()).await.unwrap();
    disk.flush().await.unwrap();

    scene.objects.fail_puts(true);
    assert!(disk.settle().await.is_err());
    assert!(chunks.sweep(Timestamp::now().after(INTERVAL)).await.is_err());
    drop(disk);
    scene.objects.fail_puts(false);

    let restored = Chunks::open(settings, scene.restore(&position).await.unwrap(), store).await.unwrap();
    restored.sweep(Timestamp::now().after(INTERVAL)).await.unwrap();
    let disk = restored.edit(&blank.id).await.unwrap();
    assert_eq!(disk.read(0..14).await.unwrap().concat(), b"folded flushed");
}

#[tokio::test]
async fn a_full_store_frees_deleted_volumes_and_keeps_the_others_restorable() {
    let scene = Scene::new().await;
    let store = Arc::new(MemoryObjects::default());
    store.set_here(true);
    let settings = ChunkSettings { free_after: 0, ..Default::default() };
    let start = async || {
        let chunks = Chunks::open(settings.clone(), scene.database.clone(), store.clone()).await.unwrap();
        chunks.set_database_replica(scene.log.clone());
        chunks
    };
    let chunks = start().await;
    let position = scene.back_up().await;

    let mut volumes = Vec::new();
    for _ in 0..2 {
        let blank = chunks.blank(4096, 4096).await.unwrap();
        let mut db = scene.database.write().await.unwrap();
        blank.keep(&mut db).await.unwrap();
        db.commit().await.unwrap();
        let disk = chunks.edit_with_log(&blank.id, scene.folder.path()).await.unwrap();
        disk.keep_unflushed().await.unwrap();
        volumes.push((blank.id.clone(), disk));
    }
    // Any earlier, it would start a fold in the background, which could reach the log with the second write.
    store.allow_journals();
    // Each volume ends with a fold that the log lacks.
    for ((_, disk), content) in volumes.iter().zip(["kept    ", "deleted "]) {
        disk.write(0, content.into()).await.unwrap();
        disk.settle().await.unwrap();
        disk.write(8, "flushed".into()).await.unwrap();
        disk.flush().await.unwrap();
    }
    scene.objects.set_full(true);
    let mut ids = Vec::new();
    for (id, disk) in volumes {
        assert!(disk.settle().await.is_err());
        ids.push(id);
    }
    let mut db = scene.database.write().await.unwrap();
    kodiak_service::chunks::release(&mut db, &ids[1]).await.unwrap();
    db.commit().await.unwrap();

    let restarted = start().await;
    let count_chunks = || store.names().iter().filter(|name| !name.contains("/journals/")).count();
    assert_eq!(count_chunks(), 4);
    restarted.sweep(Timestamp::now().after(INTERVAL)).await.unwrap();
    assert_eq!(count_chunks(), 2);

    let database = scene.restore(&position).await.unwrap();
    let restored = Chunks::open(settings.clone(), database, store.clone()).await.unwrap();
    let disk = restored.edit(&ids[0]).await.unwrap();
    assert_eq!(disk.read(0..15).await.unwrap().concat(), b"kept    flushed");

    scene.objects.set_full(false);
    restarted.sweep(Timestamp::now().after(INTERVAL)).await.unwrap();
    let left = "SELECT id FROM chunks WHERE freed > 0 UNION ALL SELECT chunk FROM replaced_chunks";
    assert!(rows(&mut scene.database.read().await.unwrap(), left, values![]).await.unwrap().is_empty());
}
