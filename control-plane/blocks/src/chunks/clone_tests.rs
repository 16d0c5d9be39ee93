//! Clones of one image share their reads from the store, also once the cache is full.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use kodiak_sql::db::Database;
use kodiak_sql::error::Result;
use kodiak_sql::testing::on_each_database;

use super::{ChunkSettings, Chunks, Random};
use crate::nbd::Device;
use crate::objects::Objects;
use crate::testing::MemoryObjects;

const CHUNK: u64 = 16 << 10;
/// The image is twice the size of the cache.
const CHUNKS: u64 = 256;
const CLONES: usize = 20;

#[derive(Default)]
struct Counted {
    inner: MemoryObjects,
    sent: AtomicU64,
    reads: AtomicU64,
}

#[async_trait]
impl Objects for Counted {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.inner.put(name, bytes).await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        tokio::task::yield_now().await;
        let bytes = self.inner.get(name, range).await?;
        self.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.reads.fetch_add(1, Ordering::Relaxed);
        Ok(bytes)
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.inner.delete(name).await
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        self.inner.list(prefix, after, limit).await
    }
}

/// Returns the store, the image's bytes, and a reader for each clone. Other data fills the cache.
async fn clones(db: &Database) -> (Arc<Counted>, Vec<u8>, Vec<Random>) {
    let objects = Arc::new(Counted::default());
    let settings = ChunkSettings { size: CHUNK as usize, memory: CHUNKS / 2 * CHUNK, ..Default::default() };
    let chunks = Chunks::open(settings, db.clone(), objects.clone()).await.unwrap();
    let mut image = vec![0; (CHUNKS * CHUNK) as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut image);

    let mut writer = chunks.write().await.unwrap();
    writer.push(image.clone().into()).await.unwrap();
    let written = writer.finish().await.unwrap();
    let mut change = db.write().await.unwrap();
    written.keep(&mut change).await.unwrap();
    change.commit().await.unwrap();

    for other in 1..=CHUNKS {
        chunks.0.kept.insert(-other.cast_signed(), vec![0; CHUNK as usize].into());
    }
    let mut readers = Vec::new();
    for _ in 0..CLONES {
        readers.push(chunks.read(&written.id).await.unwrap().random().await.unwrap());
    }
    objects.sent.store(0, Ordering::Relaxed);
    (objects, image, readers)
}

/// Each clone reads all ranges in order. The last ones are nine ranges behind the first.
async fn read_staggered(readers: &[Random], image: &[u8], ranges: &[Range<u64>]) {
    for step in 0..ranges.len() + 9 {
        let reads = readers.iter().zip((0..10).cycle()).map(async |(reader, lag)| {
            if let Some(range) = step.checked_sub(lag).and_then(|index| ranges.get(index)) {
                let found = reader.read(range.clone()).await.unwrap().concat();
                assert!(found == image[range.start as usize..range.end as usize], "{range:?}");
            }
        });
        join_all(reads).await;
    }
}

#[tokio::test]
async fn sequential_reads_fetch_each_chunk_once() {
    on_each_database(async |db| {
        let (objects, image, readers) = clones(&db).await;
        let ranges: Vec<_> = (0..CHUNKS).map(|position| position * CHUNK..(position + 1) * CHUNK).collect();
        read_staggered(&readers, &image, &ranges).await;
        assert_eq!(objects.sent.load(Ordering::Relaxed), CHUNKS * CHUNK);
    })
    .await;
}

#[tokio::test]
async fn scattered_small_reads_are_fetched_once() {
    on_each_database(async |db| {
        let (objects, image, readers) = clones(&db).await;
        let starts = (0..CHUNKS).map(|number| number * 37 % CHUNKS * CHUNK + number);
        let ranges: Vec<_> = starts.map(|start| start..start + 512).collect();
        read_staggered(&readers, &image, &ranges).await;
        assert_eq!(objects.sent.load(Ordering::Relaxed), CHUNKS * 512);
    })
    .await;
}

#[tokio::test]
async fn small_reads_of_a_volume_rarely_fetch_a_whole_chunk_and_a_busy_one_is_cached() {
    on_each_database(async |db| {
        let objects = Arc::new(Counted::default());
        let settings = ChunkSettings { memory: 8 * CHUNK, ..Default::default() };
        let chunks = Chunks::open(settings, db.clone(), objects.clone()).await.unwrap();
        let volume = chunks.blank(CHUNKS * CHUNK, CHUNK).await.unwrap();
        super::editor_tests::keep(&db, &volume).await;
        let mut data = vec![0; (CHUNKS * CHUNK) as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut data);
        let editor = chunks.edit(&volume.id).await.unwrap();
        editor.write(0, data.clone().into()).await.unwrap();
        editor.settle().await.unwrap();

        let fetched_by = async |positions: Vec<u64>| {
            objects.sent.store(0, Ordering::Relaxed);
            for start in positions.into_iter().map(|position| position * CHUNK + position) {
                let found = editor.read(start..start + 512).await.unwrap().concat();
                assert!(found == data[start as usize..][..512], "{start}");
            }
            objects.sent.load(Ordering::Relaxed)
        };
        assert!(fetched_by((0..CHUNKS).collect()).await < CHUNKS * CHUNK / 8);
        fetched_by(vec![100; 32]).await;
        assert_eq!(fetched_by(vec![100; 32]).await, 0);

        chunks.0.kept.clear();
        (1..=8).for_each(|other| chunks.0.kept.insert(-other, vec![0; CHUNK as usize].into()));
        let before = objects.reads.load(Ordering::Relaxed);
        for start in (0..CHUNK).step_by(512) {
            editor.read(start..start + 512).await.unwrap();
        }
        assert!(
            objects.reads.load(Ordering::Relaxed) - before <= 2,
            "sequential reads fetch the whole chunk"
        );
    })
    .await;
}

#[tokio::test]
async fn a_part_of_a_chunk_that_another_process_has_compressed_is_decompressed() {
    on_each_database(async |db| {
        let objects = Arc::new(MemoryObjects::default());
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects.clone()).await.unwrap();
        let text = Bytes::from(b"the same again, ".repeat(1000));
        let mut writer = chunks.write().await.unwrap();
        writer.push(text.clone()).await.unwrap();
        let written = writer.finish().await.unwrap();
        super::editor_tests::keep(&db, &written).await;
        let [name] = &objects.names()[..] else { panic!("there is one chunk") };
        objects.damage(name, super::codec::pack(text.clone()));

        let mut part = chunks.read(&written.id).await.unwrap().read_unhashed(3..13);
        assert_eq!(part.next().await.unwrap().unwrap(), text[3..13]);
    })
    .await;
}
