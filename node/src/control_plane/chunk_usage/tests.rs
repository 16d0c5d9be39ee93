use kodiak_service::db::{DatabaseSettings, execute};

use super::*;

/// Chunk N has 10^(N-1) bytes. The services' tables have only the columns that a count reads.
const CLOUD: &[&str] = &[
    "CREATE TABLE volumes (id TEXT, name TEXT, project_id TEXT)",
    "CREATE TABLE volume_snapshots (id TEXT, name TEXT, project_id TEXT)",
    "CREATE TABLE volume_objects (disk TEXT, manifest TEXT)",
    "INSERT INTO volumes VALUES ('v', 'data', 'p'), ('empty', NULL, 'p')",
    "INSERT INTO volume_snapshots VALUES ('s', '', 'p')",
    "INSERT INTO volume_objects VALUES ('b/volume-v', 'mv'), ('b/snapshot-s', 'ms'), ('spare:ms', 'spare')",
    "INSERT INTO manifests (id, size, chunk_size, until, parent) VALUES
        ('mv', 0, 0, NULL, 'deleted'), ('deleted', 0, 0, 0, NULL), ('flush', 0, 0, 9, NULL)",
    "INSERT INTO chunks (id, digest, size, stored, store) VALUES (1, '', 1, 1, ''), (2, '', 10, 1, 'policy:1'),
        (3, '', 100, 1, ''), (4, '', 1000, 1, ''), (5, '', 10000, 1, ''), (6, '', 100000, 1, 'external')",
    "INSERT INTO manifest_chunks VALUES ('mv', 0, 1), ('mv', 1, 1), ('flush', 0, 1), ('mv', 2, 2), ('ms', 0, 2),
        ('spare', 0, 2), ('ms', 1, 3), ('spare', 1, 3), ('deleted', 0, 4), ('flush', 1, 5), ('mv', 3, 6)",
];

#[tokio::test]
async fn every_byte_counts_once_wherever_the_pages_end() {
    let folder = tempfile::tempdir().unwrap();
    let settings = DatabaseSettings { file: folder.path().join("control.db"), ..Default::default() };
    let database = Database::open(&settings).await.unwrap();
    let mut db = database.write().await.unwrap();
    for statement in CLOUD {
        execute(&mut db, *statement, values![]).await.unwrap();
    }
    db.commit().await.unwrap();

    for page in [0, 1, 2, 5, PAGE] {
        let usage = count(&database, page).await.unwrap();
        let owners = Vec::from_iter(usage.owners.iter().map(|it| (&*it.kind, it.bytes, it.unshared_bytes)));
        assert_eq!(owners, [("base", 1000, 0), ("snapshot", 110, 100), ("volume", 11, 1)]);
        assert_eq!((usage.total_bytes, usage.other_bytes), (11_111, 10_000));
    }
}
