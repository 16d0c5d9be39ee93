//! Images that are kept near.
//!
//! Who administrates the cloud asks for it. Then a job copies an image's bytes from a store elsewhere, or from web servers, into
//! the cloud's own store, and whoever reads the image has them from there (`near.rs`). They belong to an entry of the cache and
//! not to the image: no project is charged for them, and they leave when others need the room. Of an image that lies in the
//! cloud's own store the chunks are named once more.

use std::time::Duration;

use kodiak_service::chunks::{Written, release};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, Write};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::Images;
use super::images::load;
use crate::model::{Cached, Image, STORE, Status};

/// The queue's topic. It is not that of imports: these do not wait until large images have come.
pub const CACHE: &str = "image.cache";

/// Some entries of the cache.
#[derive(Clone, Debug)]
pub enum Entries {
    /// That of an image.
    Of(String),
    /// Those that have bytes.
    Filled,
    /// Those whose bytes are still to come.
    Queued,
    /// All of them.
    All,
}

impl Entries {
    pub(super) fn select(&self) -> Select<Cached> {
        let all = Select::new().order("last_modified, id".into());
        match self {
            Entries::Of(image) => all.equal("image_id", image),
            Entries::Filled => all.and("manifest IS NOT NULL", values![]),
            Entries::Queued => all.and("manifest IS NULL", values![]),
            Entries::All => all,
        }
    }
}

/// The job that brings an image's bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Caching {
    /// What they are for.
    entry: String,
    /// Bytes that there is room for.
    room: u64,
    /// What has come; none: nobody wants it any more, or there is no room for it.
    written: Option<Written>,
}

/// Its steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The bytes come into the cloud's own store.
    Bring,
}

impl Task for Caching {
    const NAME: &'static str = "image.cache";
    const STEPS: &'static [Step] = &[Step::Bring];
    const DEADLINE: Duration = Duration::from_secs(24 * 3600);
    /// A store may be away for some minutes.
    const ATTEMPTS: u32 = 10;
    type Step = Step;
    type Service = Images;

    async fn act(&mut self, _: Step, images: &Images) -> Result<()> {
        self.room = images.settings.cache.size;
        // What a worker before this one has written, nothing names: it is freed by itself.
        self.written = match images.wanted(&self.entry).await? {
            Some(image) if fits(&image, self.room) => Some(images.bring_near(&image).await?),
            _ => None,
        };
        Ok(())
    }

    async fn undo(&mut self, _: Step, _: &Images) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let entry = Cached::get(db, &self.entry).await?;
        let Some(mut entry) = entry.filter(|entry| entry.manifest.is_none()) else { return Ok(()) };
        match (event, &self.written) {
            (Event::Acted(_), Some(written)) => {
                written.keep(db).await?;
                entry.fill(written, Timestamp::now());
                entry.update(db).await?;
                shrink(db, self.room).await
            }
            // Nothing has come.
            (Event::Done | Event::Failed(_), _) => remove(db, &entry).await,
            (Event::Acted(_) | Event::Undone(_), _) => Ok(()),
        }
    }
}

fn fits(image: &Image, room: u64) -> bool {
    image.size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0) <= room
}

async fn remove(db: &mut Write, entry: &Cached) -> Result<()> {
    if let Some(manifest) = &entry.manifest {
        release(db, manifest).await?;
    }
    Cached::delete(db, &entry.id).await?;
    Ok(())
}

/// Lets go of what was read the longest ago, until the others have at most so many bytes together.
pub(super) async fn shrink(db: &mut Write, room: u64) -> Result<()> {
    let mut size = 0_u64;
    for entry in Entries::Filled.select().order("last_accessed DESC, id".into()).all(db).await? {
        size = size.saturating_add(u64::try_from(entry.size).unwrap_or(0));
        if size > room {
            remove(db, &entry).await?;
        }
    }
    Ok(())
}

impl Images {
    /// Refuses what is about the cache if there is none.
    fn check_cache(&self) -> Result<()> {
        match self.settings.cache.size {
            0 => Err(Error::not_found("image cache", "image.cache.size is 0 in the configuration")),
            _ => Ok(()),
        }
    }

    /// Has an image's bytes brought near, if they are not. That it will be done is on stable storage when this returns.
    pub async fn cache(&self, id: &str) -> Result<()> {
        self.check_cache()?;
        let queued = self.db.group((self.clone(), id.to_owned()), |(images, id), db| {
            Box::pin(async move {
                let image = load(db, id).await?;
                if image.status != Status::Active {
                    return Err(Error::invalid(
                        "Only images with status active can be targeted for queueing",
                    ));
                }
                let room = images.settings.cache.size;
                if !fits(&image, room) {
                    let message =
                        format!("The image is larger than the cache ({room} bytes, image.cache.size).");
                    return Err(Error::invalid(message));
                }
                if Entries::Of(id.clone()).select().first(db).await?.is_some() {
                    return Ok(());
                }
                let mut entry = Cached::new(id, Timestamp::now());
                let caching = Caching { entry: entry.id.clone(), room, written: None };
                entry.job = images.queue.cast(db, CACHE, &caching)?;
                entry.insert(db).await
            })
        });
        queued.await
    }

    /// What is in the cache, or waits to be there.
    pub async fn cached(&self, which: &Entries) -> Result<Vec<Cached>> {
        self.check_cache()?;
        Ok(which.select().all(&mut *self.db.read().await?).await?)
    }

    /// Takes images out of the cache. Who is reading them goes on where the images themselves have their bytes.
    pub async fn uncache(&self, which: Entries) -> Result<()> {
        self.check_cache()?;
        let removed = self.db.group((self.clone(), which), |(images, which), db| {
            Box::pin(async move { images.forget(db, which).await })
        });
        removed.await
    }

    /// The same in a transaction with something else.
    pub(super) async fn forget(&self, db: &mut Write, which: &Entries) -> Result<()> {
        for entry in which.select().all(db).await? {
            if entry.manifest.is_none() {
                self.queue.cancel(db, &entry.job).await?;
            }
            remove(db, &entry).await?;
        }
        Ok(())
    }

    /// The image of an entry, if somebody still wants it near.
    async fn wanted(&self, entry: &str) -> Result<Option<Image>> {
        let mut db = self.db.read().await?;
        let Some(entry) = Cached::get(&mut db, entry).await? else { return Ok(None) };
        Ok(Image::get(&mut db, &entry.image_id).await?.filter(Image::has_data))
    }

    /// Copies an image's bytes into the cloud's own store. Nobody's until something names them.
    async fn bring_near(&self, image: &Image) -> Result<Written> {
        match &image.manifest {
            Some(manifest) if image.store == STORE => self.chunks.copy(manifest).await,
            Some(_) => self.copy_to(image, STORE).await,
            None => {
                // They are not its project's.
                let image = Image { owner: None, store: STORE.into(), ..image.clone() };
                Ok(self.bring(&image).await?.written)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use futures_util::{TryStreamExt, stream};
    use kodiak_service::chunks::{ChunkSettings, Chunks};
    use kodiak_service::db::Database;
    use kodiak_service::elsewhere::StoreSettings;
    use kodiak_service::queue::{Queue, QueueSettings};
    use kodiak_service::testing::{MemoryObjects, on_each_database, torment, until};
    use kodiak_service::vault::Vault;
    use tokio::sync::watch;

    use super::*;
    use crate::drivers::regions::Regions;
    use crate::manager::Dependencies;
    use crate::manager::locations::Data;
    use crate::settings::{CacheSettings, Settings};
    use crate::store;

    const CHUNK: usize = 4 << 10;
    const SIZE: usize = 20 * CHUNK;

    /// One with a store elsewhere, and an image in it whose bytes differ from chunk to chunk.
    async fn begin(db: &Database, nas: &Path) -> (Images, Image) {
        let stores = [("nas".into(), StoreSettings::Folder { path: nas.into() })].into();
        let settings = ChunkSettings { size: CHUNK, free_after: 0, stores, ..Default::default() };
        let chunks = Chunks::open(settings, db.clone(), Arc::new(MemoryObjects::default())).await.unwrap();
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let (vault, regions) = (Vault::new(&[7; 32]), Regions::new("http://127.0.0.1:1/v3", None).unwrap());
        let dependencies = Dependencies { db: db.clone(), queue, chunks, vault, regions };
        let settings = Settings { cache: CacheSettings { size: 1 << 30 }, ..Default::default() };
        let images = Images::open(settings, dependencies).await.unwrap();

        let mut image = Image::new(None, Timestamp::now());
        (image.disk_format, image.container_format) = (Some("raw".into()), Some("bare".into()));
        let mut write = db.write().await.unwrap();
        store::insert(&mut write, &image).await.unwrap();
        write.commit().await.unwrap();
        let begun = images.begin(&image.id, (Status::Saving, "nas"), (0, SIZE as u64)).await.unwrap();
        images.upload((begun, None), stream::iter([Ok(bytes().into())])).await.unwrap();
        let image = Image::get(&mut db.read().await.unwrap(), &image.id).await.unwrap().unwrap();
        (images, image)
    }

    fn bytes() -> Vec<u8> {
        (0..SIZE).map(|at| (at / CHUNK + 1) as u8).collect()
    }

    /// Frees what nothing names; the bytes in the own store.
    async fn stored(images: &Images) -> u64 {
        images.chunks.sweep(Timestamp::now().after(Duration::from_secs(7200))).await.unwrap();
        images.chunks.stored().await.unwrap()
    }

    /// How many images are in the cache and how many wait, and the bytes that are there; then the image is deleted.
    async fn end(images: &Images) -> (usize, usize, u64) {
        let left = stored(images).await;
        let filled = images.cached(&Entries::Filled).await.unwrap().len();
        let queued = images.cached(&Entries::Queued).await.unwrap().len();
        let all = Select::<Image>::new().all(&mut images.db.read().await.unwrap()).await.unwrap();
        for image in all {
            images.delete(&image.id).await.unwrap();
        }
        assert_eq!(stored(images).await, 0);
        assert!(images.cached(&Entries::All).await.unwrap().is_empty());
        (filled, queued, left)
    }

    #[tokio::test]
    async fn an_image_is_in_the_cache_or_does_not_wait_whatever_dies() {
        let nas = tempfile::tempdir().unwrap();
        on_each_database(async |db| {
            let begin = async || {
                let (images, image) = begin(&db, nas.path()).await;
                let entry = Cached::new(&image.id, Timestamp::now());
                let caching = Caching { entry: entry.id.clone(), room: 0, written: None };
                let mut write = db.write().await.unwrap();
                entry.insert(&mut write).await.unwrap();
                write.commit().await.unwrap();
                (images, caching)
            };
            torment(&db, begin, end).await;
        })
        .await;
    }

    #[tokio::test]
    async fn who_is_taken_off_the_queue_can_wait_again() {
        let nas = tempfile::tempdir().unwrap();
        on_each_database(async |db| {
            let (images, image) = begin(&db, nas.path()).await;
            let count = async |which| images.cached(&which).await.unwrap().len();
            for _ in 0..2 {
                images.cache(&image.id).await.unwrap();
                assert_eq!(count(Entries::Queued).await, 1);
            }
            images.uncache(Entries::Filled).await.unwrap();
            assert_eq!(count(Entries::All).await, 1);
            images.uncache(Entries::Queued).await.unwrap();
            assert_eq!(count(Entries::All).await, 0);
            // The job of the first time is still there, and takes nothing from the second one.
            images.cache(&image.id).await.unwrap();
            let (_stop, stopped) = watch::channel(false);
            tokio::spawn(images.clone().background(stopped));
            until(async || count(Entries::Filled).await, |count| *count == 1).await;
            assert_eq!(stored(&images).await, SIZE as u64);
        })
        .await;
    }

    #[tokio::test]
    async fn who_reads_goes_on_when_an_image_leaves_the_cache() {
        let nas = tempfile::tempdir().unwrap();
        on_each_database(async |db| {
            let (images, image) = begin(&db, nas.path()).await;
            let (_stop, stopped) = watch::channel(false);
            tokio::spawn(images.clone().background(stopped));
            images.cache(&image.id).await.unwrap();
            let filled = async || images.cached(&Entries::Filled).await.unwrap();
            until(filled, |filled| filled.len() == 1).await;

            let data = async || images.data(&image).await.unwrap().unwrap();
            assert!(matches!(data().await, Data::Near(_)));
            let mut pieces = data().await.read(10..SIZE as u64).await.unwrap();
            let disk = data().await.device().await.unwrap();
            let mut read = pieces.try_next().await.unwrap().unwrap().to_vec();
            assert_eq!(disk.read(0..2).await.unwrap().concat(), [1, 1]);
            images.uncache(Entries::All).await.unwrap();
            assert_eq!(stored(&images).await, 0);
            while let Some(piece) = pieces.try_next().await.unwrap() {
                read.extend(piece);
            }
            assert!(read == bytes()[10..]);
            for _ in 0..2 {
                let range = 10 * CHUNK - 1..10 * CHUNK + 1;
                assert_eq!(disk.read(range.start as u64..range.end as u64).await.unwrap().concat(), [10, 11]);
            }
        })
        .await;
    }
}
