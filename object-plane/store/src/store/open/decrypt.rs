//! Reads of encrypted objects.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{BLOCK_SIZE, DataId, Extent, Layout};

use super::OpenObject;
use crate::store::download::{DownloadMemory, Piece};
use crate::store::encryption::chunks::Cover;
use crate::store::encryption::{DataKey, Key, KeyError, is_encrypted};
use crate::store::moves::IdMask;
use crate::store::{ByteStream, DataLocation, StoreError};

impl OpenObject {
    /// Unwraps the data key and authenticates the layout. An SSE-C object cannot be read without this call. For
    /// other objects it is optional, and reports a missing key before a response has begun.
    #[doc(hidden)]
    pub async fn unlock(&mut self, customer: Option<&Key>) -> Result<(), KeyError> {
        if self.key.is_some() {
            return Ok(());
        }
        let Some(key) = self.store.data_key(&self.record, customer).await? else { return Ok(()) };
        match &self.record.layout {
            Layout::Extents(extents) => {
                let as_uploaded = DataLocation::of(&self.record.listing).mask.extents(extents);
                key.verify(&self.record, &as_uploaded)?;
            }
            Layout::Inline | Layout::Version(_) => self.inline = Some(self.decrypt_inline(&key)?),
        }
        self.key = Some(Arc::new(key));
        Ok(())
    }

    pub(super) fn is_locked(&self) -> bool {
        self.key.is_none() && is_encrypted(&self.record)
    }

    fn decrypt_inline(&self, key: &DataKey) -> Result<Bytes, StoreError> {
        let mut stored = self.inline.clone().unwrap_or_default();
        let Some(data) = stored.first_chunk().copied().map(DataId) else {
            return key.verify(&self.record, &[]).map(|()| Bytes::new());
        };
        stored.advance(data.0.len());
        key.verify(&self.record, &[Extent { data, len: stored.len() as u64 }])?;
        key.cipher(data).decrypt(0, stored)
    }

    /// Loads the key when the stream is first polled.
    pub(super) fn unlock_and_read(&self, range: Range<u64>, memory: Option<DownloadMemory>) -> ByteStream {
        let mut object = OpenObject {
            store: self.store.clone(),
            path: self.path.clone(),
            record: self.record.clone(),
            inline: self.inline.clone(),
            reading: self.reading.clone(),
            key: None,
            ..*self
        };
        let unlocked = async move {
            object.unlock(None).await?;
            Ok::<_, StoreError>(object.read_with(range, memory.as_ref()))
        };
        stream::once(unlocked).try_flatten().boxed()
    }

    /// Reads the chunks that cover `range`, and trims the first and the last.
    pub(super) fn read_chunks(
        &self,
        extents: &[Extent],
        range: Range<u64>,
        memory: Option<&DownloadMemory>,
    ) -> ByteStream {
        let Cover { stored, mut skip } = Cover::of(extents, &range);
        let mut remaining = range.end.saturating_sub(range.start);
        let trim = move |mut content: Bytes| {
            content.advance(std::mem::take(&mut skip).min(content.len()));
            content.truncate(remaining.min(content.len() as u64) as usize);
            remaining -= content.len() as u64;
            content
        };
        self.read_extents(extents, stored, memory).map_ok(trim).boxed()
    }
}

/// Returns the function that turns the stored bytes of a piece into content.
pub(super) fn decoder(
    key: Option<Arc<DataKey>>,
    mask: IdMask,
    piece: &Piece,
) -> impl FnOnce(Bytes) -> Result<Bytes, StoreError> + use<> {
    let (data, offset) =
        (mask.id(piece.data), u64::from(piece.block) * BLOCK_SIZE as u64 + u64::from(piece.range.start));
    let length = piece.range.len();
    move |stored| match key {
        None => Ok(stored),
        Some(_) if stored.len() != length => {
            Err(StoreError::Corrupt("an encrypted block is truncated".into()))
        }
        Some(key) => key.cipher(data).decrypt(offset, stored),
    }
}
