//! Nothing in use goes, nothing is left for ever, and what is read is what was written, whatever dies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Database, execute, row, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::testing::on_each_database;
use kodiak_sql::values;

use super::{ChunkSettings, Chunks, release};
use crate::objects::Objects;
use crate::testing::MemoryObjects;

pub const CHUNK: usize = 4096;

pub async fn open(db: &Database) -> (Chunks, Arc<MemoryObjects>) {
    let objects = Arc::new(MemoryObjects::default());
    let settings = ChunkSettings { size: CHUNK, free_after: 0, ..Default::default() };
    (Chunks::open(settings, db.clone(), objects.clone()).await.unwrap(), objects)
}

/// Chunks that are each filled with a letter; `0` is zeros.
pub fn content(letters: &str) -> Bytes {
    letters.bytes().flat_map(|letter| vec![if letter == b'0' { 0 } else { letter }; CHUNK]).collect()
}

async fn read(chunks: &Chunks, id: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>> {
    let pieces: Vec<Bytes> = chunks.read(id).await?.read(range).try_collect().await?;
    Ok(pieces.concat())
}

/// Writes something that a row names: `things` says what has to be there.
async fn add(chunks: &Chunks, objects: &MemoryObjects, letters: &str) -> Result<()> {
    let mut writer = chunks.write().await?;
    for piece in content(letters).chunks(3000) {
        writer.push(Bytes::copy_from_slice(piece)).await?;
    }
    let written = writer.finish().await?;
    objects.moment().await;
    let mut db = chunks.0.db.write().await?;
    written.keep(&mut db).await?;
    execute(&mut db, "INSERT INTO things (id, content) VALUES ($1, $2)", values![written.id, letters])
        .await?;
    db.commit().await?;
    objects.moment().await;
    Ok(())
}

async fn remove(chunks: &Chunks, objects: &MemoryObjects, letters: &str) -> Result<()> {
    let mut db = chunks.0.db.write().await?;
    let thing = row(&mut db, "SELECT id FROM things WHERE content = $1", values![letters]).await?;
    let id: String = thing.ok_or_else(|| Error::not_found("thing", letters))?.get("id")?;
    execute(&mut db, "DELETE FROM things WHERE id = $1", values![id]).await?;
    release(&mut db, &id).await?;
    db.commit().await?;
    objects.moment().await;
    Ok(())
}

/// Marks released chunks as freed, so that a concurrent write cannot reuse them and races with their deletion.
async fn mark_freed(chunks: &Chunks) -> Result<()> {
    chunks.unname_all(Timestamp::now()).await.map(drop)
}

/// What a life is made of: equal chunks come and go, one after the other and side by side.
async fn live(chunks: &Chunks, objects: &MemoryObjects) -> Result<()> {
    add(chunks, objects, "ab0c").await?;
    add(chunks, objects, "ad").await?;
    remove(chunks, objects, "ab0c").await?;
    mark_freed(chunks).await?;
    let (swept, added, also) = tokio::join!(
        chunks.sweep(Timestamp::now()),
        add(chunks, objects, "bcb"),
        add(chunks, objects, "cbe"),
    );
    swept.and(added).and(also)?;
    remove(chunks, objects, "ad").await?;
    remove(chunks, objects, "bcb").await?;
    mark_freed(chunks).await?;
    let (swept, added) = tokio::join!(chunks.sweep(Timestamp::now()), add(chunks, objects, "dab"));
    swept.and(added)
}

/// After the leases of the dead have ended, the store has what things need, and nothing else.
async fn check(chunks: &Chunks, objects: &MemoryObjects, moment: i64) {
    chunks.sweep(Timestamp::now().after(2 * super::LEASE)).await.unwrap();
    chunks.audit().await.unwrap();
    let db = &mut *chunks.0.db.read().await.unwrap();
    let mut used = BTreeSet::new();
    for thing in rows(db, "SELECT id, content FROM things", values![]).await.unwrap() {
        let (id, letters): (String, String) = (thing.get("id").unwrap(), thing.get("content").unwrap());
        let found = read(chunks, &id, 0..u64::MAX).await.unwrap_or_else(|error| panic!("{moment}: {error}"));
        assert_eq!(found, content(&letters), "killed at {moment}: {letters}");
        used.extend(letters.bytes().filter(|letter| *letter != b'0'));
    }
    assert_eq!(objects.names().len(), used.len(), "killed at {moment}");
    assert_eq!(chunks.stored().await.unwrap(), (used.len() * CHUNK) as u64);
}

#[tokio::test]
async fn whenever_it_is_killed_nothing_in_use_goes_and_nothing_is_left() {
    on_each_database(async |db| {
        let mut write = db.write().await.unwrap();
        execute(&mut write, "CREATE TABLE things (id TEXT, content TEXT)", values![]).await.unwrap();
        write.commit().await.unwrap();
        let (chunks, objects) = open(&db).await;
        let mut moment = 1;
        loop {
            let lived = objects.killed_at(moment, live(&chunks, &objects)).await;
            check(&chunks, &objects, moment).await;
            let things = rows(&mut db.read().await.unwrap(), "SELECT content FROM things", values![]).await;
            for thing in things.unwrap() {
                remove(&chunks, &objects, &thing.get::<String>("content").unwrap()).await.unwrap();
            }
            check(&chunks, &objects, moment).await;
            assert_eq!(objects.names(), Vec::<String>::new(), "killed at {moment}");
            if let Some(lived) = lived {
                lived.unwrap();
                break;
            }
            moment += 1;
        }
        // Each add has three chunks or so with two moments each, and as many when they go.
        assert!(moment > 30, "it lived for {moment} moments only");
    })
    .await;
}

#[tokio::test]
async fn any_range_is_read_and_zeros_take_no_room() {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        let mut writer = chunks.write().await.unwrap();
        writer.push(content("a0b").slice(..CHUNK * 2 + 10)).await.unwrap();
        writer.push_zeros(5 * CHUNK as u64).await.unwrap();
        writer.push(content("ab")).await.unwrap();
        let written = writer.finish().await.unwrap();
        let whole = [&content("a0b")[..CHUNK * 2 + 10], &vec![0; 5 * CHUNK], &content("ab")].concat();
        assert_eq!(written.size, whole.len() as u64);
        assert!(matches!(chunks.read(&written.id).await, Err(Error::NotFound { .. })));
        let mut write = db.write().await.unwrap();
        written.keep(&mut write).await.unwrap();
        write.commit().await.unwrap();
        let size = whole.len();
        let random = chunks.read(&written.id).await.unwrap().random().await.unwrap();
        for range in [0..size, 0..1, CHUNK - 1..CHUNK * 2 + 11, size - 1..size, size..size, 5000..5000] {
            let found = read(&chunks, &written.id, range.start as u64..range.end as u64).await.unwrap();
            assert_eq!(found, whole[range.clone()], "{range:?}");
            // Twice: from the store, and from memory.
            for _ in 0..2 {
                let found = random.read(range.start as u64..range.end as u64).await.unwrap().concat();
                assert_eq!(found, whole[range.clone()], "{range:?}");
            }
        }
        // The beginning, the place where zeros begin, and the mixed ones at the end.
        assert_eq!(objects.names().len(), 5);
        objects.damage(&objects.names()[0], Bytes::from(vec![7; CHUNK]));
        assert!(read(&chunks, &written.id, 0..size as u64).await.is_err());
    })
    .await;
}

#[tokio::test]
async fn a_writer_that_was_silent_for_too_long_is_refused_and_leaves_nothing() {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        let mut writer = chunks.write().await.unwrap();
        writer.push(content("ab")).await.unwrap();
        let written = writer.finish().await.unwrap();
        let mut late = chunks.write().await.unwrap();
        late.push(content("c")).await.unwrap();
        // It sleeps while its chunk is freed, and then the store does what it was asked for long ago.
        chunks.sweep(Timestamp::now().after(super::LEASE + Duration::from_secs(60))).await.unwrap();
        objects.damage(&format!("{}/x.00000000000000ff", chunks.0.space), content("c"));
        assert!(matches!(written.keep(&mut db.write().await.unwrap()).await, Err(Error::Conflict(_))));
        late.push(content("d")).await.unwrap();
        assert!(matches!(late.finish().await, Err(Error::Conflict(_))));
        assert_eq!(chunks.audit().await.unwrap(), 1);
        assert_eq!(objects.names(), Vec::<String>::new());
    })
    .await;
}

#[tokio::test]
async fn a_chunk_that_the_store_has_lost_comes_back_with_whoever_writes_the_same() {
    on_each_database(async |db| {
        let mut write = db.write().await.unwrap();
        execute(&mut write, "CREATE TABLE things (id TEXT, content TEXT)", values![]).await.unwrap();
        write.commit().await.unwrap();
        let (chunks, objects) = open(&db).await;
        add(&chunks, &objects, "ab").await.unwrap();
        for name in objects.names() {
            objects.delete(&name).await.unwrap();
        }
        add(&chunks, &objects, "ba").await.unwrap();
        check(&chunks, &objects, 0).await;
    })
    .await;
}
