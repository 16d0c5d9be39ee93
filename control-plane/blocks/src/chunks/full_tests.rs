//! A volume on a store that runs out of space.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::db::rows;
use kodiak_sql::error::{Error, Result};
use kodiak_sql::testing::on_each_database;
use kodiak_sql::values;

use super::editor_tests::{all, make};
use super::tests::content;
use super::{ChunkSettings, Chunks};
use crate::nbd::Device;
use crate::objects::Objects;
use crate::testing::MemoryObjects;

/// As in the real store, overwriting an object needs free space too.
#[derive(Default)]
struct Limited {
    inner: MemoryObjects,
    puts_left: AtomicUsize,
}

#[async_trait]
impl Objects for Limited {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let taken = self.puts_left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        taken.map_err(|_| Error::Full("in the object store"))?;
        self.inner.put(name, bytes).await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        self.inner.get(name, range).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.inner.delete(name).await
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        self.inner.list(prefix, after, limit).await
    }
}

#[tokio::test]
async fn a_refused_fold_is_cheap_to_repeat_and_continues_where_it_stopped() {
    on_each_database(async |db| {
        let objects = Arc::new(Limited::default());
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), objects.clone()).await.unwrap();
        let id = make(&db, &chunks).await;
        let editor = chunks.edit(&id).await.unwrap();
        editor.write(0, content("abcde")).await.unwrap();

        objects.puts_left.store(3, Relaxed);
        for _ in 0..50 {
            assert!(matches!(editor.flush().await, Err(Error::Full(_))));
        }
        let manifests = rows(&mut db.read().await.unwrap(), "SELECT id FROM manifests", values![]).await;
        assert!(manifests.unwrap().len() < 5, "each refused flush has left a manifest");

        objects.puts_left.store(2, Relaxed);
        editor.settle().await.unwrap();

        let reopened = chunks.edit(&id).await.unwrap();
        assert!(all(&reopened).await.starts_with(&content("abcde")));
    })
    .await;
}
