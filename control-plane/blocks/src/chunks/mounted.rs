//! Detects a folder store whose file system is not mounted.
//!
//! An empty mount point looks like a healthy store. Writes to it disappear under the next mount, and deletions succeed
//! without freeing anything. The subfolder of this database's chunks tells the two apart: the first chunk creates it, and
//! nothing removes it.

use std::ops::Range;
use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::db::Database;
use kodiak_sql::error::{Error, Result};

use super::store;
use crate::elsewhere::Elsewhere;
use crate::objects::Objects;

/// A folder store that is unavailable while the chunks written to it are out of sight.
pub(super) struct Mounted {
    pub inner: Elsewhere,
    /// The store's name in the configuration.
    pub name: String,
    pub chunk_folder: PathBuf,
    pub db: Database,
}

impl Mounted {
    async fn check(&self) -> Result<()> {
        let is_visible = async || tokio::fs::try_exists(&self.chunk_folder).await.unwrap_or(false);
        if is_visible().await || !store::has_objects(&mut *self.db.read().await?, &self.name).await? {
            return Ok(());
        }
        // The store's first chunk may have been written since the first look.
        if is_visible().await {
            return Ok(());
        }
        tracing::error!(
            store = self.name,
            folder = %self.chunk_folder.display(),
            "the store's chunk folder is missing: mount its file system, or create the folder if its data is lost"
        );
        Err(Error::Unavailable(format!("Store {} is unavailable.", self.name)))
    }
}

#[async_trait]
impl Objects for Mounted {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.check().await?;
        self.inner.put(name, bytes).await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let found = self.inner.get(name, range).await;
        if matches!(found, Err(Error::NotFound { .. })) {
            self.check().await?;
        }
        found
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.check().await?;
        self.inner.delete(name).await
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        self.check().await?;
        self.inner.list(prefix, after, limit).await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use futures_util::TryStreamExt;

    use super::super::tests::{CHUNK, content};
    use super::super::{ChunkSettings, Chunks, release};
    use super::*;
    use crate::elsewhere::StoreSettings;
    use crate::testing::MemoryObjects;
    use kodiak_sql::clock::Timestamp;
    use kodiak_sql::testing::on_each_database;

    async fn write(chunks: &Chunks, letters: &str) -> Result<String> {
        let mut writer = chunks.write_to(Some("nas"), None).await?;
        writer.push(content(letters)).await?;
        let written = writer.finish().await?;
        let mut db = chunks.0.db.write().await?;
        written.keep(&mut db).await?;
        db.commit().await?;
        Ok(written.id)
    }

    async fn read(chunks: &Chunks, id: &str) -> Result<Vec<u8>> {
        let pieces: Vec<Bytes> = chunks.read(id).await?.read(0..u64::MAX).try_collect().await?;
        Ok(pieces.concat())
    }

    fn is_unavailable<T>(result: Result<T>) -> bool {
        matches!(result, Err(Error::Unavailable(_)))
    }

    #[tokio::test]
    async fn an_unmounted_folder_is_unavailable_and_stays_untouched() {
        on_each_database(async |db| {
            let root = tempfile::tempdir().unwrap();
            let (mount_point, unmounted) = (root.path().join("nas"), root.path().join("unmounted"));
            fs::create_dir(&mount_point).unwrap();
            let stores = [("nas".into(), StoreSettings::Folder { path: mount_point.clone() })].into();
            let settings = ChunkSettings { size: CHUNK, free_after: 0, stores, ..Default::default() };
            let chunks =
                Chunks::open(settings, db.clone(), Arc::new(MemoryObjects::default())).await.unwrap();
            let (kept, deleted) = (write(&chunks, "a").await.unwrap(), write(&chunks, "b").await.unwrap());
            let mut change = db.write().await.unwrap();
            release(&mut change, &deleted).await.unwrap();
            change.commit().await.unwrap();

            fs::rename(&mount_point, &unmounted).unwrap();
            fs::create_dir(&mount_point).unwrap();
            assert!(is_unavailable(read(&chunks, &kept).await));
            assert!(is_unavailable(write(&chunks, "c").await));
            assert!(is_unavailable(chunks.sweep(Timestamp::now()).await));
            assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);

            fs::rename(&unmounted, &mount_point).unwrap();
            assert_eq!(read(&chunks, &kept).await.unwrap(), content("a"));
            chunks.sweep(Timestamp::now()).await.unwrap();
            let chunk_folder = mount_point.join(chunks.space());
            assert_eq!(fs::read_dir(&chunk_folder).unwrap().count(), 1, "the deletion was postponed");

            // The operator declares the data lost by creating the folder.
            fs::remove_dir_all(&chunk_folder).unwrap();
            fs::create_dir(&chunk_folder).unwrap();
            assert!(is_unavailable(read(&chunks, &kept).await));
            assert!(is_unavailable(chunks.check_complete(&kept).await));
            let again = write(&chunks, "a").await.unwrap();
            assert_eq!(read(&chunks, &again).await.unwrap(), content("a"));
        })
        .await;
    }
}
