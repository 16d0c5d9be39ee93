//! Where an image's bytes are read: in the cache, in a store, or on the web servers where they stay.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::Reader;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};

use super::near::Near;
use super::{BARE, Images};
use crate::convert::{Disk, FORMATS};
use crate::drivers::web::Pieces;
use crate::inspect::{Format, inspect};
use crate::model::{Content, Image, Location, Status, few};
use crate::packing::{SIGNATURE, refuse_packed};

/// The bytes of an image.
pub enum Data {
    /// Chunks in a store.
    Stored(Reader),
    /// The cache has them.
    Near(Near),
    /// They have not come here.
    Elsewhere(Elsewhere),
}

/// Bytes on web servers, of which the first one is asked that answers.
pub struct Elsewhere {
    images: Images,
    image: String,
    addresses: Vec<String>,
    size: u64,
}

impl Data {
    /// How many there are.
    pub fn size(&self) -> u64 {
        match self {
            Data::Stored(reader) => reader.size(),
            Data::Near(near) => near.size(),
            Data::Elsewhere(elsewhere) => elsewhere.size,
        }
    }

    /// Those of a range. Ends with an error rather than too early. An image says what its bytes hash to, and its clients check it.
    pub async fn read(&self, range: Range<u64>) -> Result<Pieces> {
        match self {
            Data::Stored(reader) => Ok(reader.read_unhashed(range)),
            Data::Near(near) => Ok(near.read(range)),
            Data::Elsewhere(elsewhere) => elsewhere.ask(range).await,
        }
    }

    /// To be read at any place, again and again.
    pub async fn device(self) -> Result<Arc<dyn Device>> {
        match self {
            Data::Stored(reader) => Ok(Arc::new(reader.random().await?)),
            Data::Near(near) => near.device().await,
            Data::Elsewhere(elsewhere) => Ok(Arc::new(elsewhere)),
        }
    }
}

impl Elsewhere {
    async fn ask(&self, range: Range<u64>) -> Result<Pieces> {
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        for (location, address) in self.addresses.iter().enumerate() {
            // Addresses may have passwords in them.
            match self.images.web.read(address, range.clone()).await {
                Ok((size, pieces)) if size == self.size => return Ok(pieces),
                Ok((size, _)) => {
                    tracing::warn!(image = self.image, location, size, "image location has changed size");
                }
                Err(error) => {
                    tracing::warn!(image = self.image, location, %error, "failed to read image location");
                }
            }
        }
        Err(Error::Unavailable("The image data is unavailable at all of its locations.".into()))
    }
}

#[async_trait]
impl Device for Elsewhere {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.ask(range).await?.try_collect().await
    }
}

impl Images {
    /// The bytes of an image; none if it has not got any yet.
    pub async fn data(&self, image: &Image) -> Result<Option<Data>> {
        if !image.has_data() {
            return Ok(None);
        }
        match self.near(image).await? {
            Some(near) => Ok(Some(Data::Near(near))),
            None => self.original(image).await.map(Some),
        }
    }

    /// The size and the content of the disk that an inspected image holds.
    pub(crate) async fn raw_disk(&self, image: &Image) -> Result<(u64, Pieces)> {
        let format = image.disk_format.as_deref().and_then(Format::called);
        let format = format.filter(|format| FORMATS.contains(format));
        let is_inspected = image.has_data() && image.container_format.as_deref() == Some(BARE);
        let (Some(format), Some(manifest), true) = (format, &image.manifest, is_inspected) else {
            let message = "Only a stored, bare qcow2, VMDK, VHDX, VHD or VDI image can be converted to raw.";
            return Err(Error::invalid(message));
        };
        let stored = self.chunks.read(manifest).await?.random().await?;
        if inspect(&stored, format.word()).await? > self.settings.max_size {
            return Err(Error::invalid(
                "The image's virtual size exceeds image.max_size. Use a root volume.",
            ));
        }
        let disk = Disk::open(&stored, format).await?;
        let size = disk.size;
        let mut pieces = disk.read(stored);
        Ok((size, stream::poll_fn(move |context| pieces.poll_recv(context)).boxed()))
    }

    /// Those bytes where the image itself has them.
    pub(super) async fn original(&self, image: &Image) -> Result<Data> {
        if let Some(manifest) = &image.manifest {
            return Ok(Data::Stored(self.chunks.read(manifest).await?));
        }
        let size = image.size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0);
        let (image, addresses) = (image.id.clone(), image.locations.clone());
        Ok(Data::Elsewhere(Elsewhere { images: self.clone(), image, addresses, size }))
    }

    /// Asks the servers of those locations that are new to an image how many bytes they have.
    pub async fn measure(&self, image: &Image, locations: &mut [Location]) -> Result<()> {
        few(locations.len())?;
        let known = image.whereabouts();
        let is_new = |location: &&mut Location| known.iter().all(|(url, _)| *url != location.url);
        for location in locations.iter_mut().filter(is_new) {
            // Those of others have to be the image's own.
            if image.status == Status::Queued {
                location.validation_data.check()?;
            }
            self.web.check(&location.url).await?;
            let (size, head) = self.web.read(&location.url, 0..SIGNATURE as u64).await?;
            location.size = size;
            if location.size > self.settings.max_size {
                return Err(self.too_large());
            }
            if image.status == Status::Queued && image.is_disk() {
                refuse_packed(&head.try_collect::<Vec<Bytes>>().await?.concat())?;
            }
        }
        Ok(())
    }

    /// Takes the bytes of an image from where they are into its store. Nobody's until something names them.
    pub(super) async fn bring(&self, image: &Image) -> Result<Content> {
        let data = self.data(image).await?.ok_or_else(|| Error::not_found("image data", &image.id))?;
        let mut pieces = data.read(0..data.size()).await?;
        let content = self.receive(image, false, &mut pieces).await?;
        image.believes(&content.checksum, &content.hash)?;
        Ok(content)
    }
}
