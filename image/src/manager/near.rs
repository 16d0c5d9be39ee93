//! Bytes that the cache has. It may lose them while somebody reads: then the rest comes from where the image has them.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::Result;
use kodiak_service::chunks::{Random, Reader};
use kodiak_service::clock::Timestamp;
use kodiak_service::nbd::Device;
use tokio::sync::OnceCell;

use super::Images;
use super::cache::Entries;
use crate::drivers::web::Pieces;
use crate::model::Image;
use crate::store;

/// The bytes of an image that is in the cache.
#[derive(Clone)]
pub struct Near {
    images: Images,
    image: Arc<Image>,
    reader: Reader,
}

impl Near {
    /// How many there are.
    pub fn size(&self) -> u64 {
        self.reader.size()
    }

    /// Those of a range.
    pub fn read(&self, range: Range<u64>) -> Pieces {
        let state = (self.reader.read(range.clone()), range, Some(self.clone()));
        let pieces = stream::try_unfold(state, async |(mut pieces, mut left, mut near)| {
            loop {
                match pieces.try_next().await {
                    Ok(None) => return Ok(None),
                    Ok(Some(piece)) => {
                        left.start += piece.len() as u64;
                        return Ok(Some((piece, (pieces, left, near))));
                    }
                    Err(error) => {
                        let Some(Near { images, image, .. }) = near.take() else { return Err(error) };
                        tracing::warn!(image = image.id, %error, "failed to read image from the cache");
                        pieces = images.original(&image).await?.read(left.clone()).await?;
                    }
                }
            }
        });
        pieces.boxed()
    }

    /// To be read at any place, again and again.
    pub async fn device(self) -> Result<Arc<dyn Device>> {
        let disk = self.reader.clone().random().await?;
        Ok(Arc::new(Disk { disk, near: self, original: OnceCell::new() }))
    }
}

struct Disk {
    disk: Random,
    near: Near,
    /// Once the cache has failed.
    original: OnceCell<Arc<dyn Device>>,
}

#[async_trait]
impl Device for Disk {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        if !self.original.initialized()
            && let Ok(pieces) = self.disk.read(range.clone()).await
        {
            return Ok(pieces);
        }
        let Near { images, image, .. } = &self.near;
        let original = async || images.original(image).await?.device().await;
        self.original.get_or_try_init(original).await?.read(range).await
    }
}

impl Images {
    /// What the cache has of an image, for somebody who reads it now.
    pub(super) async fn near(&self, image: &Image) -> Result<Option<Near>> {
        if self.settings.cache.size == 0 {
            return Ok(None);
        }
        let entry = Entries::Of(image.id.clone()).select().first(&mut *self.db.read().await?).await?;
        let Some(entry) = entry else { return Ok(None) };
        let Some(manifest) = &entry.manifest else { return Ok(None) };
        // It may have left just now.
        let Ok(reader) = self.chunks.read(manifest).await else { return Ok(None) };
        let hit = self.db.group(entry.id, |entry, db| {
            Box::pin(async move { Ok(store::hit(db, entry, Timestamp::now()).await?) })
        });
        // Whoever reads does not have to wait until there is room to write that down.
        if let Err(error) = hit.await {
            tracing::warn!(image = image.id, %error, "failed to record image cache hit");
        }
        Ok(Some(Near { images: self.clone(), image: Arc::new(image.clone()), reader }))
    }
}
