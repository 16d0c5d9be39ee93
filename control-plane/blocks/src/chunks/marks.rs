//! Finds again what was made of the same bytes, so that nobody has to read them.
//!
//! Who makes something may give it a mark. Whoever has the same mark has the same bytes, wants them in the same store, and
//! seals them with the same key: that is up to those who give marks.

use futures_util::future::ready;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::db::{Connection, execute};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;

use super::{Chunks, reader, store};

/// Positions whose chunks are looked up at once.
const PAGE: i64 = 4096;
/// Chunks that the store is asked for at once.
const AT_ONCE: usize = 32;

/// Gives something a mark. It is not changed any more.
pub async fn mark(db: &mut Connection, id: &str, mark: &str) -> Result<()> {
    execute(db, "UPDATE manifests SET mark = $1 WHERE id = $2", values![mark, id]).await?;
    Ok(())
}

impl Chunks {
    /// Something that is kept and has this mark. The store has all of it: a database that was restored from a copy knows chunks
    /// that have been freed since.
    pub async fn find(&self, mark: &str) -> Result<Option<String>> {
        let marked = store::marked(&mut *self.0.db.read().await?, mark).await?;
        for id in marked {
            match self.is_whole(&id).await {
                Ok(true) => return Ok(Some(id)),
                // It was let go meanwhile.
                Ok(false) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Fails with [`Error::Unavailable`] unless the store has every chunk of a manifest. It reads no data.
    pub async fn check_complete(&self, id: &str) -> Result<()> {
        if self.is_whole(id).await? { Ok(()) } else { Err(reader::incomplete()) }
    }

    /// Whether the store has all its chunks.
    pub async fn is_whole(&self, id: &str) -> Result<bool> {
        let mut from = 0;
        loop {
            let mut db = self.0.db.read().await?;
            let Some(first) = store::next(&mut db, id, from).await? else { return Ok(true) };
            from = first + PAGE;
            let chunks = store::chunks(&mut db, id, first..from).await?;
            drop(db);
            let there = stream::iter(chunks).map(|(_, chunk)| async move { self.holds(&chunk).await });
            if !there.buffer_unordered(AT_ONCE).try_all(ready).await? {
                return Ok(false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::tests::{CHUNK, open};
    use super::super::{Written, release};
    use super::*;
    use crate::objects::Objects;
    use kodiak_sql::clock::Timestamp;
    use kodiak_sql::db::Database;
    use kodiak_sql::testing::on_each_database;

    /// Of chunks that are each filled with a letter, with zeros behind them.
    async fn make(db: &Database, chunks: &Chunks, letters: &[u8]) -> Written {
        let mut writer = chunks.write().await.unwrap();
        for letter in letters {
            writer.push(Bytes::from(vec![*letter; CHUNK])).await.unwrap();
        }
        writer.push_zeros(3 * PAGE as u64 * CHUNK as u64).await.unwrap();
        writer.push(Bytes::from(vec![b'z'; CHUNK])).await.unwrap();
        let written = writer.finish().await.unwrap();
        let mut db = db.write().await.unwrap();
        written.keep(&mut db).await.unwrap();
        mark(&mut db, &written.id, "same").await.unwrap();
        db.commit().await.unwrap();
        written
    }

    #[tokio::test]
    async fn what_has_the_same_mark_is_found_while_it_is_kept_and_whole() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            assert_eq!(chunks.find("same").await.unwrap(), None);
            let first = make(&db, &chunks, b"ab").await;
            assert_eq!(chunks.find("same").await.unwrap().as_ref(), Some(&first.id));
            assert_eq!(chunks.find("other").await.unwrap(), None);
            // A copy is nobody's yet, and has no mark.
            let copy = chunks.copy(&first.id).await.unwrap();
            assert_eq!(copy.size, first.size);
            // The store loses the last one of its chunks, behind a long hole.
            let last = objects
                .names()
                .into_iter()
                .find(|name| name.contains(&super::super::codec::digest(&[b'z'; CHUNK], None)));
            objects.delete(&last.unwrap()).await.unwrap();
            assert_eq!(chunks.find("same").await.unwrap(), None);
            // Whoever writes the same brings it back.
            let second = make(&db, &chunks, b"c").await;
            assert!(chunks.find("same").await.unwrap().is_some());
            let mut write = db.write().await.unwrap();
            release(&mut write, &first.id).await.unwrap();
            write.commit().await.unwrap();
            assert_eq!(chunks.find("same").await.unwrap(), Some(second.id.clone()));
            chunks.sweep(Timestamp::now()).await.unwrap();
            assert_eq!(chunks.find("same").await.unwrap(), Some(second.id));
        })
        .await;
    }

    #[tokio::test]
    async fn what_has_not_changed_is_shared_with_what_is_whole() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            let first = make(&db, &chunks, b"abcd").await;
            let size = CHUNK as u64;
            // All but the second and the third chunk.
            let same = [0..size, 3 * size..first.size];
            let begin = async |id: &str| chunks.write_with((id, &same), (None, None)).await.unwrap();
            let mut writer = begin(&first.id).await.unwrap();
            writer.push_zeros(size).await.unwrap();
            writer.push(Bytes::from(vec![b'x'; CHUNK])).await.unwrap();
            writer.push_zeros(first.size - 2 * size).await.unwrap();
            let second = writer.finish().await.unwrap();
            assert_eq!(second.size, first.size);
            let mut db = db.write().await.unwrap();
            second.keep(&mut db).await.unwrap();
            release(&mut db, &first.id).await.unwrap();
            db.commit().await.unwrap();
            chunks.sweep(Timestamp::now()).await.unwrap();
            let reader = chunks.read(&second.id).await.unwrap();
            let pieces: Vec<Bytes> = reader.read(0..second.size).try_collect().await.unwrap();
            let begins: Vec<u8> = pieces.iter().map(|piece| piece[0]).collect();
            assert_eq!(begins[..5], [b'a', b'x', 0, b'd', 0]);
            assert!(begins[5..begins.len() - 1].iter().all(|byte| *byte == 0));
            assert_eq!(begins.last(), Some(&b'z'));
            // One that is gone, and one that the store has lost a part of.
            assert!(begin(&first.id).await.is_none());
            let last = super::super::codec::digest(&[b'z'; CHUNK], None);
            let last = objects.names().into_iter().find(|name| name.contains(&last));
            objects.delete(&last.unwrap()).await.unwrap();
            assert!(begin(&second.id).await.is_none());
        })
        .await;
    }
}
