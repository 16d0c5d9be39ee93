//! Receives a user's file, and unpacks it on the way if it is a compressed disk.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use kodiak_service::{Error, Result};
use tokio::sync::mpsc;

use super::data::{Broken, next};
use super::{BARE, Images};
use crate::digests::Digests;
use crate::inspect::{Format, HEAD};
use crate::model::{Content, Image};
use crate::packing::{Compression, SIGNATURE, refuse_packed};

/// Pieces that wait before and after the decoder.
const QUEUE: usize = 4;
/// Ends the first sector of a disk with an MBR or a GPT.
const BOOT_SIGNATURE: &[u8] = &[0x55, 0xaa];

/// What an upload holds.
#[derive(Clone, Copy)]
pub(crate) enum Payload {
    /// A file that may be compressed.
    File,
    /// A disk, which is stored unchanged even if it starts like a compressed file.
    Verbatim,
}

/// The file as it was sent. Declared sizes and published checksums describe this.
pub(super) struct Original {
    pub size: u64,
    pub checksum: String,
    pub hash: String,
}

impl Images {
    pub(super) async fn receive_file(
        &self,
        image: &Image,
        busy: bool,
        body: BoxStream<'_, Result<Bytes>>,
    ) -> Result<(Content, Original), Broken> {
        let mut body = body.fuse().boxed();
        let _place = self.upload_place().await?;
        let (head, first) = peek(&mut body, if image.is_disk() { SIGNATURE } else { 0 }).await?;
        let mut body = stream::iter(first).chain(body).boxed();
        // A signature would not match the unpacked disk.
        let is_signed = image.properties.contains_key("img_signature");
        if let Some(compression) = Compression::of(&head).filter(|_| !is_signed) {
            // This upload cannot be resumed: an offset in the disk is not one in the file.
            return Ok(self.unpack(image, busy, compression, body).await?);
        }

        refuse_packed(&head)?;
        let content = self.store_data(image, busy, &mut body).await?;
        let original = Original {
            size: content.written.size,
            checksum: content.checksum.clone(),
            hash: content.hash.clone(),
        };
        Ok((content, original))
    }

    async fn unpack(
        &self,
        image: &Image,
        busy: bool,
        compression: Compression,
        body: BoxStream<'_, Result<Bytes>>,
    ) -> Result<(Content, Original)> {
        let (to_decoder, input) = mpsc::channel(QUEUE);
        let (output, mut decoded) = mpsc::channel(QUEUE);
        let decoder = tokio::task::spawn_blocking(move || compression.decode(input, &output));
        let disk = stream::poll_fn(move |context| decoded.poll_recv(context)).boxed();
        let received =
            tokio::try_join!(self.store_unpacked(image, busy, disk), self.feed(image, body, to_decoder))?;
        // A decoder that panics ends its output early.
        decoder.await.map_err(Error::internal)?;
        Ok(received)
    }

    async fn feed(
        &self,
        image: &Image,
        mut body: BoxStream<'_, Result<Bytes>>,
        decoder: mpsc::Sender<Bytes>,
    ) -> Result<Original> {
        let mut digests = Digests::new(self.algorithm(image));
        let mut size = 0;
        while let Some(piece) = next(&mut body).await? {
            size += piece.len() as u64;
            if size > self.settings.max_size {
                return Err(self.too_large());
            }
            digests.push(piece.clone()).await?;
            // The decoder reports its own failure, and may finish before the file does.
            let _ = decoder.send(piece).await;
        }
        let (checksum, hash, _) = digests.finish().await?;
        Ok(Original { size, checksum, hash })
    }

    async fn store_unpacked(
        &self,
        image: &Image,
        busy: bool,
        mut disk: BoxStream<'_, Result<Bytes>>,
    ) -> Result<Content> {
        let (head, first) = peek(&mut disk, HEAD).await?;
        refuse_packed(&head)?;
        if head.is_empty() {
            return Err(Error::Unsupported("The compressed file is empty.".into()));
        }

        // The client could not look inside, so the content overrides the declared format.
        let found = Format::of(&head);
        let declared = image.disk_format.as_deref().filter(|declared| found.may_be(declared));
        if declared.is_none() && found == Format::Raw && head.get(510..512) != Some(BOOT_SIGNATURE) {
            let message =
                "The compressed file holds no recognisable disk. If it is a raw disk, declare it as raw.";
            return Err(Error::Unsupported(message.into()));
        }
        let disk_format = Some(declared.unwrap_or(found.word()).to_owned());
        let image = Image { disk_format, container_format: Some(BARE.into()), ..image.clone() };
        let mut disk = stream::iter(first).chain(disk).boxed();
        let content = self.store_data(&image, busy, &mut disk).await?;
        Ok(Content { unpacked_format: image.disk_format, ..content })
    }
}

/// Reads up to `length` bytes, and also returns the pieces that were taken. The stream must be fused.
async fn peek(
    body: &mut (impl Stream<Item = Result<Bytes>> + Send + Unpin),
    length: usize,
) -> Result<(Vec<u8>, Vec<Result<Bytes>>)> {
    let mut head = Vec::new();
    let mut pieces = Vec::new();
    while head.len() < length {
        let Some(piece) = next(body).await? else { break };
        head.extend_from_slice(&piece[..piece.len().min(length - head.len())]);
        pieces.push(Ok(piece));
    }
    Ok((head, pieces))
}
