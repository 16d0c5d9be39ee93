//! What something before had at the same places. Bytes that are the same again are known where they are read, and go no further.
//! Ranges of their chunks are shared, so of something large that has hardly changed next to nothing is asked of the database.

use std::collections::HashMap;
use std::ops::Range;

use kodiak_sql::error::Result;

use super::store::{self, Chunk};
use super::writer::{LONGEST, Writer};
use super::{Chunks, Key, codec};
use crate::nbd::Known;

/// The chunks that are expected, each asked for once and in their order.
pub struct Expected {
    chunks: Chunks,
    key: Option<Key>,
    /// The manifest that has them.
    id: String,
    /// Positions that were looked up, …
    page: Range<i64>,
    /// … and what is there.
    found: HashMap<i64, Chunk>,
}

impl Expected {
    /// What knows the bytes of the whole chunk that begins here: nothing, if none is expected or the store has lost it.
    pub async fn at(&mut self, begin: u64) -> Result<Option<Known>> {
        let position = store::integer(begin / self.chunks.size() as u64)?;
        if !self.page.contains(&position) {
            let page = position..position + store::integer(LONGEST)?;
            let mut db = self.chunks.0.db.read().await?;
            self.found = store::chunks(&mut db, &self.id, page.clone()).await?.into_iter().collect();
            self.page = page;
        }
        let Some(chunk) = self.found.remove(&position) else { return Ok(None) };
        if !self.chunks.holds(&chunk).await? {
            return Ok(None);
        }
        let key = self.key.clone();
        Ok(Some(Box::new(move |bytes| codec::digest(bytes, key.as_ref()) == chunk.digest)))
    }
}

impl Writer {
    /// What to expect where something else has most of the bytes, and is not changed any more: nothing, if its chunks are of
    /// another size or elsewhere. If that is let go before this is finished, it fails with [`kodiak_sql::Error::NotFound`].
    pub async fn expect(&mut self, other: &str) -> Result<Option<Expected>> {
        let (chunks, id) = (self.chunks.clone(), other.to_owned());
        let mut db = chunks.0.db.read().await?;
        let fits = store::manifest(&mut db, other).await?.1 == store::integer(chunks.size() as u64)?
            && store::store_of(&mut db, other).await? == store::store_of(&mut db, &self.id).await?;
        drop(db);
        self.expected = other.to_owned();
        Ok(fits.then(|| Expected { chunks, key: self.key.clone(), id, page: 0..0, found: HashMap::new() }))
    }

    /// Takes a whole chunk that was known as the one that is expected here.
    pub async fn push_known(&mut self) -> Result<()> {
        self.renew().await?;
        self.same.push(self.position);
        self.skip();
        self.share_same(LONGEST).await
    }

    /// Shares chunks that are the same, once there are so many.
    pub(super) async fn share_same(&mut self, least: u64) -> Result<()> {
        if (self.same.len() as u64) < least.max(1) {
            return Ok(());
        }
        let same = std::mem::take(&mut self.same);
        let runs = same.chunk_by(|one, next| one + 1 == *next);
        self.share(&self.expected, runs.map(|run| run[0]..run[0] + run.len() as i64).collect()).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::TryStreamExt;

    use super::super::tests::{CHUNK, content, open};
    use super::super::{Chunks, Written, release};
    use super::*;
    use kodiak_sql::clock::Timestamp;
    use kodiak_sql::error::Error;
    use kodiak_sql::testing::on_each_database;

    async fn write(chunks: &Chunks, letters: &str, before: Option<&str>) -> Result<Written> {
        let mut writer = chunks.write().await?;
        let mut expected = match before {
            Some(before) => writer.expect(before).await?,
            None => None,
        };
        for (at, chunk) in content(letters).chunks(CHUNK).enumerate() {
            let known = match &mut expected {
                Some(expected) => expected.at((at * CHUNK) as u64).await?,
                None => None,
            };
            match known.is_some_and(|known| known(chunk)) {
                true => writer.push_known().await?,
                false => writer.push(Bytes::copy_from_slice(chunk)).await?,
            }
        }
        let written = writer.finish().await?;
        let mut db = chunks.0.db.write().await?;
        written.keep(&mut db).await?;
        db.commit().await?;
        Ok(written)
    }

    #[tokio::test]
    async fn what_is_expected_is_shared_and_outlives_whoever_had_it() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            let mut before = write(&chunks, "abc0defgh", None).await.unwrap();
            // Changed in places, moved by one, longer, shorter, and with zeros where there were none.
            for letters in ["abc0defgh", "abX0defYh", "aabc0defgh", "aabc0defghij", "0abc", "0abc", "zzzz"] {
                let after = write(&chunks, letters, Some(&before.id)).await.unwrap();
                let mut db = chunks.0.db.write().await.unwrap();
                release(&mut db, &before.id).await.unwrap();
                db.commit().await.unwrap();
                chunks.sweep(Timestamp::now().after(std::time::Duration::from_secs(7200))).await.unwrap();
                let read = chunks.read(&after.id).await.unwrap().read(0..after.size);
                let pieces: Vec<Bytes> = read.try_collect().await.unwrap();
                assert!(pieces.concat() == content(letters), "{letters}");
                before = after;
            }
            assert_eq!(objects.names().len(), 1, "four times the same");
        })
        .await;
    }

    #[tokio::test]
    async fn whoever_expects_what_is_let_go_is_told_so() {
        on_each_database(async |db| {
            let (chunks, objects) = open(&db).await;
            let before = write(&chunks, "abc", None).await.unwrap();
            let mut writer = chunks.write().await.unwrap();
            let known = writer.expect(&before.id).await.unwrap().unwrap().at(0).await.unwrap().unwrap();
            assert!(known(&content("a")));
            writer.push_known().await.unwrap();
            let mut write_db = chunks.0.db.write().await.unwrap();
            release(&mut write_db, &before.id).await.unwrap();
            write_db.commit().await.unwrap();
            assert!(matches!(writer.finish().await, Err(Error::NotFound { .. })));
            assert!(matches!(write(&chunks, "abc", Some(&before.id)).await, Err(Error::NotFound { .. })));
            // One that the store has lost is stored again.
            let before = write(&chunks, "abc", None).await.unwrap();
            for name in objects.names() {
                crate::objects::Objects::delete(&*objects, &name).await.unwrap();
            }
            let after = write(&chunks, "abc", Some(&before.id)).await.unwrap();
            let read = chunks.read(&after.id).await.unwrap().read(0..after.size);
            assert!(read.try_collect::<Vec<Bytes>>().await.unwrap().concat() == content("abc"));
        })
        .await;
    }
}
