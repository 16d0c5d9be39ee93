//! Reads: the newest version at a majority, and its bytes from any intact replica.

mod decrypt;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::{
    Extent, Layout, Mode, ObjectPath, ObjectRecord, PolicyIndex, StoredVersion, Timestamp, Version, VersionId,
};

use super::commit::written_at;
use super::download::{self, DownloadMemory, Piece, Pieces};
use super::encryption::DataKey;
use super::readers::Reading;
use super::register::Register;
use super::transfer::{is_stub, may_be_imported};
use super::versions::{KeyState, WhichVersion, is_versioned_head};
use super::{ByteStream, DataLocation, Store, StoreError};
use crate::boxed;

/// An object that is being read. Its bytes are those of one version, whatever happens meanwhile.
pub struct OpenObject {
    store: Arc<Store>,
    policy: PolicyIndex,
    path: ObjectPath,
    pub(super) record: ObjectRecord,
    inline: Option<Bytes>,
    reading: Option<Arc<Reading>>,
    /// Set once an encrypted object is unlocked. From then on `inline` holds plaintext.
    key: Option<Arc<DataKey>>,
    /// Which version it is, if it has an id.
    pub(super) version: Option<VersionId>,
    /// The expiry of the current version if it was opened by its id. Its record then has none.
    pub(super) link_expiry: Option<u64>,
}

impl Store {
    /// The newest version's record, without its bytes; expired ones are [`StoreError::NoObject`].
    pub async fn head(&self, path: &ObjectPath, policy: PolicyIndex) -> Result<ObjectRecord, StoreError> {
        let mut stored = Register::read_newest(self, path, policy, false).await?;
        if may_be_imported(stored.as_ref()) && self.import_key(path).await? {
            stored = Box::pin(Register::read_newest(self, path, policy, false)).await?;
        }
        if is_versioned_head(stored.as_ref()) {
            let key = KeyState::decode(path, policy, stored)?;
            return Ok(Box::pin(self.find(key, WhichVersion::Current, false)).await?.record);
        }
        Ok(self.visible(stored)?.0)
    }

    /// The newest version, ready to be read.
    pub async fn open(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<OpenObject, StoreError> {
        crate::stages::next().await;
        let mut stored = Register::read_newest(self, path, policy, true).await?;
        if may_be_imported(stored.as_ref()) && self.import_key(path).await? {
            stored = Box::pin(Register::read_newest(self, path, policy, true)).await?;
        }
        crate::stages::next().await;
        if is_versioned_head(stored.as_ref()) {
            let key = KeyState::decode(path, policy, stored)?;
            return Box::pin(self.open_found(key, WhichVersion::Current)).await;
        }
        let (record, inline) = self.visible(stored)?;
        Ok(self.opened(path, policy, record, inline))
    }

    /// Keeps the blocks of a record that was just read while it is being read.
    pub(super) fn opened(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        record: ObjectRecord,
        inline: Option<Bytes>,
    ) -> OpenObject {
        let reading = match &record.layout {
            Layout::Inline | Layout::Version(_) => None,
            Layout::Extents(extents) => {
                Some(Reading::new(self, path, policy, record.block_policy(), extents))
            }
        };
        let (store, path) = (self.clone(), path.clone());
        OpenObject {
            store,
            policy,
            path,
            record,
            inline,
            reading,
            key: None,
            version: None,
            link_expiry: None,
        }
    }

    /// When the name was last written or deleted, if it ever was.
    pub async fn last_write(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Option<Timestamp>, StoreError> {
        self.import_key(path).await?;
        Ok(self.newest(path, policy, false).await?.map(|stored| stored.version.timestamp()))
    }

    /// As [`Store::last_write`], where changes of metadata do not count.
    pub async fn last_content(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Option<Timestamp>, StoreError> {
        let newest = self.newest(path, policy, false).await?;
        Ok(newest.map(|stored| stored.version.live().map_or(stored.version.timestamp(), written_at)))
    }

    pub(super) fn visible(
        &self,
        stored: Option<StoredVersion>,
    ) -> Result<(ObjectRecord, Option<Bytes>), StoreError> {
        match stored {
            Some(StoredVersion { version: Version::Live(record), inline, .. })
                if record.expires_at.is_none() || !record.expired(self.expiry_now()) =>
            {
                let inline = inline.filter(|_| matches!(record.layout, Layout::Inline));
                Ok((record, inline))
            }
            _ => Err(StoreError::NoObject),
        }
    }

    /// The newest version; see [`Register::read`]. A journal record is returned as the head that it commits.
    #[doc(hidden)]
    pub async fn newest(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        data: bool,
    ) -> Result<Option<StoredVersion>, StoreError> {
        let stored =
            Register::read_newest(self, path, policy, data).await.map_err(|error| error.about(path))?;
        if is_versioned_head(stored.as_ref()) {
            return Ok(KeyState::decode(path, policy, stored)?.into_stored());
        }
        Ok(stored)
    }

    /// The newest version of all that there may be: for whoever deletes what it does not name. In a policy that
    /// is `available`, an error unless every device answers that may have one.
    pub(super) async fn newest_of_all(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Option<StoredVersion>, StoreError> {
        let register = Register::of(self, path, policy)?;
        match self.map().mode(policy)? {
            Mode::Strict => register.read(false).await,
            Mode::Available => register.read_everywhere().await,
        }
    }

    /// A verified piece of a block from the first replica that has it intact.
    #[boxed]
    pub(super) async fn read_piece(
        &self,
        object: &ObjectPath,
        policy: PolicyIndex,
        piece: Piece,
    ) -> Result<Bytes, StoreError> {
        self.by_newest_map(|| async {
            let key = self.map().block(policy, piece.data, piece.block)?;
            match self.fragments(object, key, piece.block_len)? {
                Some(fragments) => fragments.read(piece.range.clone()).await,
                None => self.read_copy(object, key, piece.range.clone()).await,
            }
        })
        .await
        .map_err(|error| error.about(object))
    }
}

impl OpenObject {
    /// The content as its record stores it, encrypted or not. Call it before [`OpenObject::unlock`].
    pub(super) fn stored_inline(&self) -> Option<Bytes> {
        self.inline.clone().filter(|_| self.record.layout == Layout::Inline)
    }

    /// The object's name.
    pub fn path(&self) -> &ObjectPath {
        &self.path
    }

    /// The storage policy of its container.
    pub fn policy(&self) -> PolicyIndex {
        self.policy
    }

    /// The version that it is, if it has an id.
    pub fn version(&self) -> Option<VersionId> {
        self.version
    }

    /// The expiry of the current version, if it was opened by its id.
    #[doc(hidden)]
    pub fn link_expiry(&self) -> Option<u64> {
        self.link_expiry
    }

    /// Everything about the object but its bytes.
    pub fn record(&self) -> &ObjectRecord {
        &self.record
    }

    /// The bytes of `range` if they are in memory already.
    pub fn inline(&self, range: Range<u64>) -> Option<Bytes> {
        let bytes = self.inline.as_ref().filter(|_| !self.is_locked())?;
        Some(bytes.slice(range.start as usize..range.end as usize))
    }

    /// The bytes of `range`, which lies within the object. Small objects come in one piece.
    ///
    /// The pieces are outside the download budget, so the caller may keep them. [`Payload::stream`] is for
    /// pieces that are passed on to a client.
    pub fn read(&self, range: Range<u64>) -> ByteStream {
        self.read_with(range, None)
    }

    fn read_with(&self, range: Range<u64>, memory: Option<&DownloadMemory>) -> ByteStream {
        if self.is_locked() {
            return self.unlock_and_read(range, memory.cloned());
        }
        let extents = match &self.record.layout {
            Layout::Inline | Layout::Version(_) => {
                let missing = || StoreError::Corrupt("inline object data is missing".into());
                let bytes = self.inline(range).ok_or_else(missing);
                return stream::iter([bytes]).boxed();
            }
            Layout::Extents(_) if is_stub(&self.record) => {
                return self.store.read_stub(&self.path, &self.record, range);
            }
            Layout::Extents(extents) => extents,
        };
        match self.key {
            None => self.read_extents(extents, range, memory),
            Some(_) => self.read_chunks(extents, range, memory),
        }
    }

    /// Reads a range of the stored bytes. For an encrypted object it must consist of whole chunks.
    fn read_extents(
        &self,
        extents: &[Extent],
        range: Range<u64>,
        memory: Option<&DownloadMemory>,
    ) -> ByteStream {
        let blocks = self.record.block_policy();
        let begin = || Reading::new(&self.store, &self.path, self.policy, blocks, extents);
        let reading = self.reading.clone().unwrap_or_else(begin);
        let key = self.key.clone();
        let mask = DataLocation::of(&self.record.listing).mask;
        let read = move |piece: Piece| {
            let reading = reading.clone();
            let decode = decrypt::decoder(key.clone(), mask, &piece);
            async move { reading.read(piece).await.and_then(decode) }
        };
        let mut pieces = Pieces::new(extents.to_vec(), range);
        if matches!(self.store.map().codec(blocks.unwrap_or(self.policy)), Ok(Some(_))) {
            pieces = pieces.of_fragments(self.store.read_faults.has_recent_reconstruction());
        }
        match memory {
            Some(memory) => memory.stream(pieces, read),
            None => stream::iter(pieces)
                .map(read)
                .map(download::unattended)
                .buffered(download::READ_AHEAD)
                .boxed(),
        }
    }
}

/// Bytes that can be read by range: an object, or the segments of a large one.
pub trait Payload: Send + Sync {
    /// Bytes in all.
    fn length(&self) -> u64;
    /// The bytes of a range, if they are in memory.
    fn in_memory(&self, range: Range<u64>) -> Option<Bytes>;
    /// The bytes of a range.
    fn stream(&self, range: Range<u64>) -> ByteStream;
}

impl Payload for OpenObject {
    fn length(&self) -> u64 {
        self.record.size
    }

    fn in_memory(&self, range: Range<u64>) -> Option<Bytes> {
        self.inline(range)
    }

    fn stream(&self, range: Range<u64>) -> ByteStream {
        self.read_with(range, Some(&self.store.download_memory))
    }
}
