//! Bytes of images on their way in and out.
//!
//! What comes of an upload that is cut off stays for a day, in whole chunks, and belongs to the image as its `partial`. Who goes
//! on sends the rest, and the bytes that are there are read before that as if they came again: so sums, limits and formats
//! are judged of the whole image, and chunks that the store has are not stored twice.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use http::StatusCode;
use kodiak_service::chunks::{Gather, Writer, Written, release};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Write;
use kodiak_service::quota::Usage;
use kodiak_service::{Error, Result};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::images::load;
use super::quotas::{QUOTAS, UPLOADING, charge, fits};
use super::{Images, Payload, transition};
use crate::convert::check_complete;
use crate::digests::{Algorithm, Digests};
use crate::inspect::{Format, Uncached, check_head, inspect};
use crate::model::{Content, Image, STORE, Status};
use crate::store;

/// Longest time between two pieces of a body.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a body is read that has been refused.
const DRAIN: Duration = Duration::from_secs(30);
/// After so long without a sign of life whoever takes bytes in counts as dead.
const LEASE: Duration = Duration::from_secs(180);
/// How long somebody can go on with an upload that was cut off.
const RESUMABLE: Duration = Duration::from_secs(24 * 3600);
/// How long allocation tables are searched for signs of a truncated file. The rest stay unchecked.
const TABLE_CHECK: Duration = Duration::from_secs(20);
/// What is packed in something else is not looked at.
pub const BARE: &str = "bare";

/// Why bytes did not become an image's.
pub(super) struct Broken {
    error: Error,
    /// The whole chunks before the place where they were cut off, if they were.
    came: Option<Box<Writer>>,
}

impl From<Error> for Broken {
    fn from(error: Error) -> Broken {
        Broken { error, came: None }
    }
}

impl From<Broken> for Error {
    fn from(broken: Broken) -> Error {
        broken.error
    }
}

/// The next piece of a body, which has to come in time.
pub(super) async fn next(
    body: &mut (impl Stream<Item = Result<Bytes>> + Send + Unpin),
) -> Result<Option<Bytes>> {
    let next = timeout(PATIENCE, body.next()).await;
    next.map_err(|_| Error::invalid("Timed out waiting for image data."))?.transpose()
}

/// When the rest of a refused upload is read.
#[derive(Clone, Copy)]
pub(crate) enum Drain {
    BeforeResponse,
    /// For a client that reads while it sends. Closing its connection with the response could lose the response.
    InBackground,
}

impl Drain {
    /// Reads on for a while what has been refused: clients that send everything first get the answer then.
    pub(crate) async fn discard(self, mut body: BoxStream<'static, Result<Bytes>>) {
        let reading = timeout(DRAIN, async move { while let Some(Ok(_)) = body.next().await {} });
        match self {
            Drain::BeforeResponse => reading.await.unwrap_or_default(),
            Drain::InBackground => drop(tokio::spawn(reading)),
        }
    }
}

impl Images {
    /// Says that the bytes of an image that has none are coming to a store, `length` of them at least: with `Saving` it will
    /// be active afterwards, with `Uploading` it will wait to be imported. If they begin behind the `first` ones, these have
    /// come already; otherwise what has come is forgotten.
    pub async fn begin(
        &self,
        id: &str,
        (stage, store): (Status, &str),
        (first, length): (u64, u64),
    ) -> Result<Image> {
        if length > self.settings.max_size {
            return Err(self.too_large());
        }
        let data = (id.to_owned(), store.to_owned(), stage, (first, length));
        let begun = self.db.group(data, |(id, store, stage, (first, length)), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                if image.status != Status::Queued {
                    return Err(transition(image.status, *stage));
                }
                if *first > 0 && *first != image.offset() {
                    let message = format!("The upload must resume at byte offset {}.", image.offset());
                    return Err(Error::Conflict(message));
                }
                image.check_formats()?;
                if let Some(owner) = &image.owner {
                    QUOTAS.check(db, owner, &[(UPLOADING, 1)]).await?;
                    let more = image.growth(*length);
                    QUOTAS.check(db, owner, &charge(more, *stage == Status::Uploading)).await?;
                }
                if *first == 0
                    && let Some(before) = image.begin_anew()
                {
                    release(db, &before).await?;
                }
                (image.status, image.busy_until) = (*stage, Some(Timestamp::now().after(LEASE)));
                image.upload = Some(Uuid::new_v4().to_string());
                image.store.clone_from(store);
                store::update(db, &image).await?;
                Ok(image)
            })
        });
        begun.await
    }

    /// Takes the bytes of an image that waits for them, as many as were said if somebody has. All of them are on stable
    /// storage when this returns. If it fails the image is `queued` again, and if they were cut off somebody can go on.
    pub async fn upload(
        &self,
        begun: (Image, Option<u64>),
        body: impl Stream<Item = Result<Bytes>> + Send + Unpin + 'static,
    ) -> Result<()> {
        self.upload_as(Payload::File, Drain::BeforeResponse, begun, body).await
    }

    pub(crate) async fn upload_as(
        &self,
        payload: Payload,
        drain: Drain,
        (image, said): (Image, Option<u64>),
        mut body: impl Stream<Item = Result<Bytes>> + Send + Unpin + 'static,
    ) -> Result<()> {
        let images = self.clone();
        // Whoever asked may go away: what was begun is ended all the same.
        let work = tokio::spawn(async move {
            let Err(Broken { error, came }) = images.fill(&image, payload, said, &mut body).await else {
                return Ok(());
            };
            let came = match came {
                // Without its last chunk, which was not whole.
                Some(writer) if writer.size() > image.offset() => writer.finish().await.ok(),
                _ => None,
            };
            images.give_up(&image, came).await?;
            drain.discard(body.boxed()).await;
            Err(error)
        });
        work.await.map_err(Error::internal)?
    }

    async fn fill(
        &self,
        image: &Image,
        payload: Payload,
        said: Option<u64>,
        body: &mut (impl Stream<Item = Result<Bytes>> + Send + Unpin),
    ) -> Result<(), Broken> {
        let mut whole = self.partial(image).await?.chain(body).boxed();
        let (came, content) = match payload {
            Payload::File => {
                let (content, original) = self.receive_file(image, true, whole).await?;
                (original.size, content)
            }
            Payload::Verbatim => {
                let content = self.receive(image, true, &mut whole).await?;
                (content.written.size, content)
            }
        };
        if let Some(said) = said.filter(|said| *said != came) {
            let message = format!("Size mismatch: expected {said} bytes, got {came} bytes");
            return Err(Error::invalid(message).into());
        }
        Ok(self.finish(image, content).await?)
    }

    /// The bytes that are there already of an upload that goes on.
    async fn partial(&self, image: &Image) -> Result<BoxStream<'static, Result<Bytes>>> {
        let Some(partial) = &image.partial else { return Ok(stream::empty().boxed()) };
        Ok(self.chunks.read(partial).await?.read(0..image.offset()))
    }

    /// Takes bytes and looks at them. Nobody's until something names them. With `busy` the image says meanwhile that they are
    /// coming.
    pub(super) async fn receive(
        &self,
        image: &Image,
        busy: bool,
        body: &mut (impl Stream<Item = Result<Bytes>> + Send + Unpin),
    ) -> Result<Content, Broken> {
        let _place = self.upload_place().await?;
        self.store_data(image, busy, body).await
    }

    pub(super) async fn upload_place(&self) -> Result<SemaphorePermit<'_>> {
        let place = timeout(PATIENCE, self.uploads.acquire()).await;
        let place = place.map_err(|_| Error::Unavailable("Too many uploads. Try again later.".into()))?;
        place.map_err(Error::internal)
    }

    pub(super) fn algorithm(&self, image: &Image) -> Algorithm {
        image.os_hash_algo.as_deref().and_then(Algorithm::called).unwrap_or(self.settings.hash)
    }

    /// Like [`Images::receive`], for a caller that holds an [`Images::upload_place`].
    pub(super) async fn store_data(
        &self,
        image: &Image,
        busy: bool,
        body: &mut (impl Stream<Item = Result<Bytes>> + Send + Unpin),
    ) -> Result<Content, Broken> {
        let mut digests = Digests::new(self.algorithm(image));
        let mut writer = self.write_to(&image.store).await?;
        let claimed = image.disk_format.as_deref().unwrap_or_default();
        let is_bare = image.container_format.as_deref() == Some(BARE);
        let before = self.limited_usage(image).await?;
        // Whole chunks: the store takes them without another copy.
        let mut gathered = Gather::new(self.chunks.size());
        let mut renewed = Instant::now();
        loop {
            let next = next(body).await;
            if busy && renewed.elapsed() > LEASE / 6 {
                self.renew(image).await?;
                renewed = Instant::now();
            }
            let mut bytes = match next {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(error) => return Err(Broken { error, came: Some(Box::new(writer)) }),
            };
            while let Some(chunk) = gathered.next(&mut bytes) {
                if is_bare && writer.size() == 0 {
                    check_head(&chunk, claimed).map_err(Error::Unsupported)?;
                }
                digests.push(chunk.clone()).await?;
                writer.push(chunk).await?;
            }
            self.check_size(&before, image, writer.size())?;
        }
        if let Some(rest) = gathered.rest() {
            digests.push(rest.clone()).await?;
            writer.push(rest).await?;
        }
        self.check_size(&before, image, writer.size())?;
        let written = writer.finish().await?;
        let virtual_size = if is_bare { Some(self.inspect(&written, claimed).await?) } else { None };
        let (checksum, hash, algorithm) = digests.finish().await?;
        Ok(Content {
            written,
            virtual_size,
            checksum,
            algorithm: algorithm.word().to_owned(),
            hash,
            unpacked_format: None,
        })
    }

    /// Refuses so many bytes for an image of a project that had `before`: nobody has to send the rest then.
    fn check_size(&self, before: &[Usage], image: &Image, size: u64) -> Result<()> {
        if size > self.settings.max_size {
            return Err(self.too_large());
        }
        fits(before, &charge(image.growth(size), image.is_staged()))
    }

    /// Refuses a disk that would be too large as a raw image, before there is any of it.
    pub(super) async fn check_disk(&self, image: &Image, size: u64) -> Result<()> {
        let most = self.settings.max_size;
        if size > most {
            let message = format!("The raw image would be {size} bytes, over the limit of {most} bytes.");
            return Err(Error::Unsupported(message));
        }
        self.check_size(&self.limited_usage(image).await?, image, size)
    }

    /// The usage of the image's project. Resources without a limit are not counted, because that reads all its images.
    async fn limited_usage(&self, image: &Image) -> Result<Vec<Usage>> {
        let Some(owner) = &image.owner else { return Ok(Vec::new()) };
        QUOTAS.limited_usage(&mut *self.db.read().await?, owner).await
    }

    pub(super) fn too_large(&self) -> Error {
        let message = format!("The image exceeds the size limit of {} bytes.", self.settings.max_size);
        Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message }
    }

    async fn inspect(&self, written: &Written, claimed: &str) -> Result<u64> {
        let size = inspect(&Uncached(self.chunks.peek(written)), claimed).await?;
        let most = self.settings.max_virtual_size;
        if size > most {
            let message = format!("The virtual size of {size} bytes exceeds the limit of {most} bytes.");
            return Err(Error::Unsupported(message));
        }
        if let Some(format @ (Format::Qcow2 | Format::Vdi | Format::Vhd | Format::Vhdx | Format::Vmdk)) =
            Format::called(claimed)
        {
            let file = self.chunks.peek(written).random().await?;
            timeout(TABLE_CHECK, check_complete(&file, format)).await.unwrap_or(Ok(()))?;
        }
        Ok(size)
    }

    async fn renew(&self, begun: &Image) -> Result<()> {
        let renewed = self.db.group(begun.clone(), |begun, db| {
            Box::pin(async move { Ok(store::renew(db, begun, Timestamp::now().after(LEASE)).await?) })
        });
        if renewed.await? { Ok(()) } else { Err(gone(&begun.id)) }
    }

    async fn finish(&self, begun: &Image, content: Content) -> Result<()> {
        let finished = self.db.group((begun.clone(), content), |(begun, content), db| {
            Box::pin(async move {
                let image = load(db, &begun.id).await.ok().filter(|image| image.awaits(begun));
                let mut image = image.ok_or_else(|| gone(&begun.id))?;
                if let Some(owner) = &image.owner {
                    let more = image.growth(content.written.size);
                    QUOTAS.check(db, owner, &charge(more, image.status == Status::Uploading)).await?;
                }
                if let Some(before) = image.begin_anew() {
                    release(db, &before).await?;
                }
                content.written.keep(db).await?;
                image.fill(content);
                if image.status == Status::Saving {
                    image.status = Status::Active;
                }
                image.updated_at = Timestamp::now();
                store::update(db, &image).await.map(drop)
            })
        });
        finished.await
    }

    /// Back to where another upload can begin, or go on behind what came of this one, if that is more than was there.
    async fn give_up(&self, begun: &Image, came: Option<Written>) -> Result<()> {
        let given_up = self.db.group((begun.clone(), came), |(begun, came), db| {
            Box::pin(async move {
                let image = load(db, &begun.id).await.ok().filter(|image| image.awaits(begun));
                let Some(mut image) = image else { return Ok(()) };
                let mut left = image.empty();
                if let Some(came) = came
                    && has_room(db, &image, came.size).await
                {
                    came.keep(db).await?;
                    left.extend(image.begin_with(came, Timestamp::now().after(RESUMABLE)));
                }
                for manifest in left {
                    release(db, &manifest).await?;
                }
                store::update(db, &image).await.map(drop)
            })
        });
        given_up.await
    }

    async fn write_to(&self, store: &str) -> Result<Writer> {
        self.chunks.write_to(Some(store).filter(|store| *store != STORE), None).await
    }

    /// Copies the bytes of an image to another store. Nobody's until something names them.
    pub(super) async fn copy_to(&self, image: &Image, store: &str) -> Result<Written> {
        let missing = || Error::not_found("image data", &image.id);
        let reader = self.chunks.read(image.manifest.as_deref().ok_or_else(missing)?).await?;
        let (mut writer, mut pieces) = (self.write_to(store).await?, reader.read(0..reader.size()));
        while let Some(piece) = pieces.next().await {
            writer.push(piece?).await?;
        }
        writer.finish().await
    }

    /// The stores that images can be in, as clients call them, and what they are. The first one has those of which nobody
    /// says more.
    pub fn stores(&self) -> Vec<(&str, &'static str)> {
        let others = self.chunks.stores().iter().map(|(name, store)| (name.as_str(), store.kind()));
        [(STORE, "kodiak")].into_iter().chain(others).collect()
    }

    /// Bytes of a chunk.
    pub fn chunk_size(&self) -> usize {
        self.chunks.size()
    }

    /// Bytes of all chunks in a store, those of other services included.
    pub async fn stored(&self, store: &str) -> Result<u64> {
        if store == STORE { self.chunks.stored().await } else { self.chunks.stored_in(store).await }
    }
}

/// Whether the project may have so many bytes of an image: others may have been cut off at the same time.
async fn has_room(db: &mut Write, image: &Image, size: u64) -> bool {
    match &image.owner {
        Some(owner) => QUOTAS.check(db, owner, &charge(image.growth(size), false)).await.is_ok(),
        None => true,
    }
}

fn gone(id: &str) -> Error {
    Error::Gone(format!("Image {id} could not be found after upload. It may have been deleted meanwhile."))
}
