//! Bytes on their way in.

mod encrypt;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use kodiak_storage_api::fair::Flow;
use kodiak_storage_api::{
    BLOCK_SIZE, BlockKey, DataId, Extent, INLINE_MAX, Layout, ObjectPath, ObjectRecord, PolicyIndex,
};
use rand::Rng;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::blocks::InFlight;
use super::commit::new_record;
use super::encryption::chunks;
use super::md5::{self, Hashers, Md5Chain, Md5Stream};
use super::moves::{Needs, Reservation};
use super::partial::{Partial, Position};
use super::{ByteStream, DataLocation, NewObject, SharedStore, Store, StoreError, UPLOADS, garbage};
use crate::boxed;
use crate::observe::record::carry;
use encrypt::Encrypting;

/// How long an aborted upload waits for its writes. The garbage collector deletes any block that arrives later.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest body that is kept with its record under an erasure code: records have more copies there than fragments have room.
pub(super) const CUT_FROM: usize = 16 << 10;
/// Pieces smaller than this are copied together: thousands of tiny ones would cost more than their bytes.
const SMALL_PIECE: usize = 4096;
/// Blocks of one upload that are hashed or written at once.
const BLOCKS_AT_ONCE: usize = 4;

/// Bytes on their way in. Nothing of it is visible before [`Store::commit`]; dropped without a
/// commit, what it has stored is deleted in the background.
pub struct Upload {
    blocks: Blocks,
    path: ObjectPath,
    /// The policy of the record.
    policy: PolicyIndex,
    location: DataLocation,
    /// What the blocks are for, told to whoever finds them without a record.
    owner: ObjectPath,
    inline_max: usize,
    /// A body that is small so far.
    pending: Vec<Bytes>,
    /// Tiny pieces that follow `pending`.
    tiny: BytesMut,
    /// Bytes of both.
    pending_len: usize,
    /// The block that is being gathered.
    partial: Option<Box<Partial>>,
    written: u64,
    md5: Option<Md5Chain>,
    encrypting: Option<Box<Encrypting>>,
}

/// Where the identities of uploads come from.
pub(super) enum DataIds {
    Random,
    /// Those of a simulation, which has to repeat them.
    Seeded {
        seed: u64,
        given: AtomicU64,
    },
}

impl DataIds {
    pub(super) fn new(seed: Option<u64>) -> DataIds {
        seed.map_or(DataIds::Random, |seed| DataIds::Seeded { seed, given: AtomicU64::new(0) })
    }

    fn next(&self) -> DataId {
        let mut data = DataId([0; 16]);
        match self {
            DataIds::Random => rand::rng().fill_bytes(&mut data.0),
            DataIds::Seeded { seed, given } => {
                let number = given.fetch_add(1, Ordering::Relaxed);
                let hash = blake3::hash(&[seed.to_be_bytes(), number.to_be_bytes()].concat());
                data.0.copy_from_slice(&hash.as_bytes()[..16]);
            }
        }
        data
    }
}

/// A complete upload.
pub struct Staged {
    pub(super) path: ObjectPath,
    /// The policy of the record.
    pub(super) policy: PolicyIndex,
    location: DataLocation,
    pub(super) blocks: Blocks,
    pub(super) inline: Vec<Bytes>,
    pub(super) layout: Layout,
    size: u64,
    md5: [u8; 16],
    /// The headers that decrypt it. Empty if it is not encrypted.
    encryption: Vec<(String, String)>,
}

/// The blocks of an upload; deletes them when it is dropped, unless a record has taken them over.
pub(super) struct Blocks {
    store: SharedStore,
    policy: PolicyIndex,
    data: DataId,
    begun: u32,
    since: Instant,
    writes: JoinSet<Result<(), StoreError>>,
    /// Created with the first block. It is closed while no replica is being written.
    in_flight: Option<watch::Sender<()>>,
}

impl Store {
    /// Random bytes for an ID, which a simulation's seed repeats.
    #[doc(hidden)]
    pub fn random_id(&self) -> [u8; 16] {
        self.data_ids.next().0
    }

    /// The largest body that a policy keeps with its record.
    pub(super) fn inline_max(&self, policy: PolicyIndex) -> usize {
        if self.map().codec(policy).is_ok_and(|codec| codec.is_some()) { CUT_FROM } else { INLINE_MAX }
    }

    /// Begins an upload. `policy` is the container's. With `always_blocks`, even a small body goes to
    /// blocks (multipart parts, which are assembled).
    pub fn upload(self: &Arc<Self>, path: ObjectPath, policy: PolicyIndex, always_blocks: bool) -> Upload {
        let blocks = Blocks::new(self, policy);
        let inline_max = if always_blocks { 0 } else { self.inline_max(policy) };
        Upload {
            blocks,
            encrypting: Encrypting::by_default(self, &path),
            owner: path.clone(),
            path,
            policy,
            location: DataLocation::default(),
            inline_max,
            pending: Vec::new(),
            tiny: BytesMut::new(),
            pending_len: 0,
            partial: None,
            written: 0,
            md5: Some(Md5Chain::Ready(Md5Stream::new())),
        }
    }
}

impl Upload {
    /// Whoever commits it says what its ETag is: no MD5 is computed.
    #[must_use]
    pub fn with_own_etag(mut self) -> Upload {
        self.md5 = Some(Md5Chain::Ready(Md5Stream::off()));
        self
    }

    /// Keeps as much with the record as a replicated policy would, because blocks take longer to free.
    pub(super) fn prefer_inline(self) -> Upload {
        Upload { inline_max: INLINE_MAX, ..self }
    }

    /// Lets full devices store the blocks in their reserves. Call it before the first write.
    pub(super) fn allow_reserve(&mut self) {
        self.blocks.data = self.blocks.data.into_urgent();
    }

    /// It is a part of this object, which may take its blocks over.
    #[must_use]
    pub fn part_of(mut self, object: &ObjectPath) -> Upload {
        self.owner = garbage::owner(&self.path, object);
        self
    }

    /// Puts the blocks where `location` says. Call it before the first write.
    #[must_use]
    #[doc(hidden)]
    pub fn at(mut self, location: DataLocation) -> Upload {
        if location != DataLocation::default() {
            self.blocks.policy = location.blocks(self.policy);
            self.inline_max = self.inline_max.min(self.blocks.store.inline_max(self.blocks.policy));
            self.location = location;
        }
        self
    }

    /// The record's path and policy.
    pub(super) fn destination(&self) -> (&ObjectPath, PolicyIndex) {
        (&self.path, self.policy)
    }

    /// For a background job: fails unless content of this size leaves the clients their headroom.
    pub(super) async fn admit_copy(&self, size: u64) -> Result<Reservation, StoreError> {
        let Blocks { store, policy, data, .. } = &self.blocks;
        if size <= self.inline_max as u64 {
            return store.admit_inline(self.destination(), size).await;
        }
        let len = size.min(u64::from(BlockKey::MAX_BLOCKS) * BLOCK_SIZE as u64);
        store.admit_blocks(*policy, &[Extent { data: *data, len }], Needs::Quorum).await
    }

    /// The owner that is stored with the blocks.
    fn stored_owner(&self) -> ObjectPath {
        garbage::stored_owner(&self.owner, self.policy, self.blocks.policy)
    }

    /// Bytes taken so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Takes the next bytes; waits while the devices are behind.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        self.written += bytes.len() as u64;
        if self.is_small() && self.pending_len + bytes.len() <= self.inline_max {
            self.keep(bytes);
            return Ok(());
        }
        for piece in self.kept() {
            self.append(&piece).await?;
        }
        self.append(&bytes).await
    }

    async fn append(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        match self.encrypting {
            None => self.fill(bytes).await,
            Some(_) => Box::pin(self.encrypt(bytes, false)).await,
        }
    }

    /// Waits for the source of the next bytes. If the source is slow, the upload releases memory that other
    /// uploads need.
    #[doc(hidden)]
    pub async fn wait_for<T>(&mut self, next: impl Future<Output = T>) -> Result<T, StoreError> {
        match &mut self.partial {
            Some(partial) => partial.wait_for(next).await,
            None => Ok(next.await),
        }
    }

    /// Takes all bytes of a stream.
    #[doc(hidden)]
    pub async fn write_all(&mut self, mut stream: ByteStream) -> Result<(), StoreError> {
        while let Some(bytes) = self.wait_for(stream.next()).await? {
            self.write(bytes?).await?;
        }
        Ok(())
    }

    fn keep(&mut self, bytes: Bytes) {
        let first = self.pending_len == 0;
        self.pending_len += bytes.len();
        if bytes.len() < SMALL_PIECE && !first {
            self.tiny.extend_from_slice(&bytes);
            return;
        }
        if !self.tiny.is_empty() {
            self.pending.push(std::mem::take(&mut self.tiny).freeze());
        }
        self.pending.push(bytes);
    }

    /// What was kept.
    fn kept(&mut self) -> Vec<Bytes> {
        let mut pieces = std::mem::take(&mut self.pending);
        if !self.tiny.is_empty() {
            pieces.push(std::mem::take(&mut self.tiny).freeze());
        }
        pieces
    }

    /// Whether nothing went to a block yet.
    fn is_small(&self) -> bool {
        self.partial.is_none() && self.blocks.begun == 0 && self.cipher().is_none()
    }

    /// Copies bytes to where the devices take them from without another copy.
    async fn fill(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        while !bytes.is_empty() {
            let partial = match &mut self.partial {
                Some(partial) => partial,
                None => {
                    let Blocks { store, policy, begun, .. } = &self.blocks;
                    let position = if *begun == 0 { Position::First } else { Position::Later };
                    let owner = self.stored_owner();
                    let partial = Box::pin(Partial::begin(store, *policy, &owner, position)).await?;
                    self.partial.insert(Box::new(partial))
                }
            };
            bytes = partial.push(bytes).await?;
            if partial.is_full() {
                self.send_block().await?;
            }
        }
        Ok(())
    }

    /// Ends the upload: all its blocks are on stable storage and its MD5 is known.
    pub async fn finish(mut self) -> Result<Staged, StoreError> {
        if self.is_small() {
            let (md5, inline) = match &self.md5 {
                Some(Md5Chain::Ready(stream)) if stream.is_off() => ([0; 16], self.kept()),
                _ => md5::md5(self.kept(), self.pending_len).await?,
            };
            return self.staged(md5, inline, Layout::Inline).await;
        }
        if self.encrypting.is_some() {
            Box::pin(self.encrypt(&[], true)).await?;
        }
        self.send_block().await?;
        let md5 = match self.md5.take() {
            Some(chain) => chain.stream().await,
            None => Err(StoreError::Unavailable("the upload already failed".into())),
        };
        // A block that failed explains a broken chain better than the chain does.
        self.blocks.drain(0).await?;
        let layout = Layout::Extents(self.extents());
        self.staged(md5?.finalize(), Vec::new(), layout).await
    }

    async fn staged(
        mut self,
        md5: [u8; 16],
        mut inline: Vec<Bytes>,
        layout: Layout,
    ) -> Result<Staged, StoreError> {
        let encryption = match self.encrypting {
            None => Vec::new(),
            Some(_) => Box::pin(self.seal(&mut inline)).await?,
        };
        // The record of a multipart upload has no blocks, but says where those of its parts go.
        let is_placed = layout != Layout::Inline || self.path.account().starts_with(UPLOADS);
        Ok(Staged {
            path: self.path,
            policy: self.policy,
            location: if is_placed { self.location } else { self.location.without_blocks() },
            blocks: self.blocks,
            inline,
            layout,
            size: self.written,
            md5,
            encryption,
        })
    }

    /// Hands the gathered block over to be hashed and written while the next one is gathered.
    #[boxed]
    async fn send_block(&mut self) -> Result<(), StoreError> {
        let Some(partial) = self.partial.take() else { return Ok(()) };
        let (digest, data) = Box::pin(partial.finish()).await?.freeze();
        let gathered = Instant::now();
        self.blocks.drain(BLOCKS_AT_ONCE - 1).await?;
        let held_up = gathered.elapsed();
        if self.blocks.begun == 0 && !self.blocks.data.is_urgent() {
            let allowed = Box::pin(self.blocks.store.require_space_for_record(&self.path, self.policy));
            // Without this block the upload must not be finished.
            allowed.await.inspect_err(|_| self.md5 = None)?;
        }
        if self.blocks.begun == BlockKey::MAX_BLOCKS {
            return Err(StoreError::Refused("an upload has too many blocks".into()));
        }
        let Some(chain) = self.md5.take() else {
            return Err(StoreError::Unavailable("the upload already failed".into()));
        };
        let md5 = match chain.stream().await {
            Ok(md5) => md5.with_slack(held_up),
            Err(broken) => return Err(self.blocks.drain(0).await.err().unwrap_or(broken)),
        };
        let (hashed, next) = oneshot::channel();
        self.md5 = Some(Md5Chain::Pending(next));
        let store = self.blocks.store.clone();
        let policy = self.blocks.policy;
        let owner = self.stored_owner();
        let id = (self.blocks.data, self.blocks.begun);
        self.blocks.begun += 1;
        let cipher = self.cipher().filter(|_| !md5.is_off()).cloned();
        let in_flight = self.blocks.track_write();
        self.blocks.writes.spawn(carry(async move {
            let next = async {
                let hashers = || store.hashers.get_or_init(Hashers::start);
                let flow = Flow::of_bucket(owner.account(), owner.container(), ());
                let md5 = match cipher {
                    // Decrypting again costs less than keeping a second copy of the block.
                    Some(cipher) => {
                        let length = chunks::content_len(data.len() as u64);
                        hashers()
                            .update_from(flow, md5, length, cipher.content_of_block(id.1, data.clone()))
                            .await?
                    }
                    None => match md5.last(&data) {
                        Ok(md5) => md5,
                        Err(md5) => hashers().update(flow, md5, data.clone()).await?,
                    },
                };
                // Nobody waits for the hash if the upload was given up.
                let _ = hashed.send(md5);
                Ok(())
            };
            let write = store.write_block(&owner, policy, id, (digest, data.clone()), &in_flight);
            let ((), ()) = tokio::try_join!(next, write)?;
            Ok(())
        }));
        Ok(())
    }
}

impl Blocks {
    pub(super) fn new(store: &SharedStore, policy: PolicyIndex) -> Blocks {
        let (since, data) = (Instant::now(), store.data_ids.next().with_checksums());
        Blocks {
            store: store.clone(),
            policy,
            data,
            begun: 0,
            since,
            writes: JoinSet::new(),
            in_flight: None,
        }
    }

    fn track_write(&mut self) -> InFlight {
        self.in_flight.get_or_insert_with(|| watch::Sender::new(())).subscribe()
    }

    /// Writes the first and only block, and returns the extent by which it is read.
    pub(super) async fn write_only(
        &mut self,
        owner: ObjectPath,
        digest: [u8; 32],
        bytes: Bytes,
    ) -> Result<Extent, StoreError> {
        let (store, policy) = (self.store.clone(), self.policy);
        let extent = Extent { data: self.data, len: bytes.len() as u64 };
        self.begun = 1;
        let in_flight = self.track_write();
        self.writes.spawn(carry(async move {
            store.write_block(&owner, policy, (extent.data, 0), (digest, bytes), &in_flight).await
        }));
        self.drain(0).await?;
        Ok(extent)
    }

    /// Waits until at most `left` writes are under way; the first error ends the upload.
    async fn drain(&mut self, left: usize) -> Result<(), StoreError> {
        while self.writes.len() > left {
            if let Some(written) = self.writes.join_next().await {
                written.unwrap_or_else(|broken| Err(StoreError::Unavailable(broken.to_string())))?;
            }
        }
        Ok(())
    }

    /// A record is about to name the blocks: from now on they are not ours to delete. Refused when they
    /// are so old that others may soon take them for garbage.
    pub(super) fn hand_over(&mut self) -> Result<(), StoreError> {
        if self.begun > 0 {
            garbage::still_in_time(self.since, self.store.max_upload)?;
            self.begun = 0;
        }
        Ok(())
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        if self.begun == 0 {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let in_flight = self.in_flight.take();
        let mut writes = std::mem::take(&mut self.writes);
        let (store, policy) = (self.store.clone(), self.policy);
        let extent = Extent { data: self.data, len: u64::from(self.begun) * BLOCK_SIZE as u64 };
        runtime.spawn(async move {
            // No write may come after the deletes.
            if let Some(in_flight) = in_flight {
                let _ = timeout(ABORT_TIMEOUT, in_flight.closed()).await;
            }
            writes.shutdown().await;
            if let Err(error) = store.delete_extents(policy, &[extent]).await {
                tracing::warn!(%error, "failed to delete the blocks of an aborted upload");
            }
        });
    }
}

impl Staged {
    /// What it will be.
    pub fn path(&self) -> &ObjectPath {
        &self.path
    }

    /// Bytes of the upload.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// MD5 of its bytes.
    pub fn md5(&self) -> [u8; 16] {
        self.md5
    }

    /// The bytes, where they are few enough to be kept with the record and are not encrypted.
    pub fn inline(&self) -> Option<&[Bytes]> {
        (matches!(self.layout, Layout::Inline) && self.encryption.is_empty()).then_some(&self.inline)
    }

    /// The record that stores this upload as `object`.
    pub(super) fn record(&self, mut object: NewObject) -> ObjectRecord {
        object.replace_encryption(self.encryption.clone());
        self.location.write(&mut object.listing);
        let etag = object.etag.take().unwrap_or_else(|| hex::encode(self.md5));
        new_record(object, etag, self.size, self.layout.clone())
    }
}
