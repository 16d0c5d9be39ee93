//! Copies an object's blocks to another policy, and verifies the copy.
//!
//! Unlike an upload, a copy uses no handoffs and leaves no replica behind. The old blocks are deleted afterwards, so it
//! must have the full redundancy of its policy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, ready};
use futures_util::{StreamExt, stream};
use kodiak_storage_api::jobs::{Pace, yielding};
use kodiak_storage_api::{
    BLOCK_SIZE, BlockChecksums, BlockKey, BlockWrite, DataId, Extent, NodeError, ObjectPath, PolicyIndex,
    Replica, Tree,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::Moves;
use super::admission::{Failures, Needs};
use super::location::IdMask;
use crate::boxed;
use crate::store::download::Piece;
use crate::store::{Store, StoreError, garbage};

/// Blocks of one object in flight.
const BLOCKS_AT_ONCE: usize = 8;
/// Objects in flight. An object counts once for each of its blocks, so a large one is copied alone.
const OBJECTS_AT_ONCE: u32 = 16;
/// A copy that takes longer than [`garbage::MAX_UPLOAD`] cannot be committed, so the rate limit stretches none beyond this.
const MAX_THROTTLED: Duration = Duration::from_secs(6 * 3600);

/// Limits the rate and the concurrency of one job's copies.
pub struct Throttle {
    /// The bytes a second that this job can count on.
    rate: u64,
    pace: Arc<Pace>,
    objects: Semaphore,
    pub(super) failures: Arc<Failures>,
}

impl Throttle {
    pub fn new(rate: u64) -> Throttle {
        Throttle::sharing(Arc::new(Pace::new(rate)), rate)
    }

    /// For one of several jobs with a common rate limit, of which each gets at least `share` bytes a second.
    pub fn sharing(pace: Arc<Pace>, share: u64) -> Throttle {
        Throttle {
            rate: share,
            pace,
            objects: Semaphore::new(OBJECTS_AT_ONCE as usize),
            failures: Arc::default(),
        }
    }

    pub(super) fn remembering(self, failures: Arc<Failures>) -> Throttle {
        Throttle { failures, ..self }
    }

    pub(super) async fn admit(&self, size: u64) -> Result<SemaphorePermit<'_>, StoreError> {
        let weight = size.div_ceil(BLOCK_SIZE as u64).clamp(1, OBJECTS_AT_ONCE.into());
        self.objects.acquire_many(weight as u32).await.map_err(|_| StoreError::Overloaded)
    }

    /// Waits until `bytes` of an object of `size` bytes may go.
    pub async fn take(&self, bytes: usize, size: u64) {
        let allowed = self.rate.saturating_mul(MAX_THROTTLED.as_secs());
        let share = if size > allowed { allowed as f64 / size as f64 } else { 1.0 };
        self.pace.take((bytes as f64 * share) as usize).await;
    }
}

/// The blocks to copy.
pub(super) struct Source<'a> {
    /// The record that will name the copy: a key's head, or a version record.
    pub(super) record: &'a ObjectPath,
    pub(super) record_policy: PolicyIndex,
    pub(super) policy: PolicyIndex,
    pub(super) extents: &'a [Extent],
    /// The only block, if the record has held the content so far.
    pub(super) inline: Option<Bytes>,
}

/// The blocks are deleted when this is dropped, unless a record may have taken them over.
pub(super) struct CopiedBlocks {
    store: Arc<Store>,
    policy: PolicyIndex,
    /// Each attempt has its own IDs. Otherwise the deletion of an earlier attempt could take this one's blocks.
    pub(super) mask: IdMask,
    since: Instant,
    /// The blocks whose write has begun.
    begun: Mutex<Vec<Extent>>,
    /// Whether a block was decoded without checksums.
    pub(super) needs_digest: bool,
}

/// Whether a block that was read is known to be the one that was uploaded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Verified,
    /// It was decoded from the fragments of an earlier release.
    Unverified,
}

impl CopiedBlocks {
    /// Call it before each attempt to store a record that names the blocks.
    pub(super) fn hand_over(&self) -> Result<(), StoreError> {
        garbage::still_in_time(self.since, self.store.max_upload)?;
        self.begun.lock().clear();
        Ok(())
    }

    fn note_begun(&self, data: DataId, block: u32) {
        let len = u64::from(block + 1) * BLOCK_SIZE as u64;
        let mut begun = self.begun.lock();
        begun.pop_if(|last| last.data == data);
        begun.push(Extent { data, len });
    }
}

impl Drop for CopiedBlocks {
    fn drop(&mut self) {
        let extents = std::mem::take(self.begun.get_mut());
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if extents.is_empty() {
            return;
        }

        let store = self.store.clone();
        let policy = self.policy;
        runtime.spawn(async move {
            if let Err(error) = store.delete_extents(policy, &extents).await {
                tracing::debug!(%error, "failed to delete an unused copy; the garbage collector will");
            }
        });
    }
}

fn blocks_of(extents: Vec<Extent>) -> Box<dyn Iterator<Item = (Extent, u32)> + Send> {
    Box::new(extents.into_iter().flat_map(|extent| (0..extent.blocks()).map(move |block| (extent, block))))
}

impl Moves {
    /// Returns once every device of every block has stored its part, and has returned the same bytes.
    pub(super) async fn copy_blocks(
        &self,
        source: Source<'_>,
        to: PolicyIndex,
        throttle: &Throttle,
    ) -> Result<CopiedBlocks, StoreError> {
        // The first ID gets the mark of checksums. So do the others, unless an earlier release has chosen them.
        let first = source.extents.first().map_or(DataId([0; 16]), |extent| extent.data);
        let new_id = DataId(self.store.random_id()).with_checksums();
        let mut copy = CopiedBlocks {
            store: self.store.clone(),
            policy: to,
            mask: IdMask(IdMask(first.0).id(new_id).0),
            since: Instant::now(),
            begun: Mutex::default(),
            needs_digest: false,
        };
        let extents = copy.mask.extents(source.extents);
        let _reservation =
            self.store.by_newest_map(|| self.store.admit_blocks(to, &extents, Needs::EveryDevice)).await?;
        let owner = garbage::stored_owner(source.record, source.record_policy, to);
        let size = source.extents.iter().map(|extent| extent.len).sum();

        // After a failure, the writes in flight end before their blocks are deleted.
        let has_failed = AtomicBool::new(false);
        let copy_block = |(extent, block): (Extent, u32)| {
            let source = &source;
            let owner = &owner;
            let has_failed = &has_failed;
            let id = (copy.mask.id(extent.data), block);
            copy.note_begun(id.0, block);
            async move {
                let len = extent.block_len(block);
                throttle.take(len, size).await;
                let piece = Piece { data: extent.data, block, block_len: len, range: 0..len as u32 };
                let copied = self.copy_block(source, piece, owner, (to, id.0)).await;
                copied.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))
            }
        };
        let blocks = stream::iter(blocks_of(source.extents.to_vec()));
        let blocks = blocks.take_while(|_| ready(!has_failed.load(Ordering::Relaxed)));
        let copied = blocks.map(copy_block).buffer_unordered(BLOCKS_AT_ONCE);
        let add = |so_far: Result<bool, StoreError>, next: Result<Content, StoreError>| {
            ready(so_far.and_then(|so_far| Ok(next? == Content::Unverified || so_far)))
        };
        let needs_digest = copied.fold(Ok(false), add).await?;
        copy.needs_digest = needs_digest;
        self.store.note_first_block(to).await?;
        Ok(copy)
    }

    #[boxed]
    async fn copy_block(
        &self,
        source: &Source<'_>,
        piece: Piece,
        owner: &ObjectPath,
        (to, data): (PolicyIndex, DataId),
    ) -> Result<Content, StoreError> {
        let len = piece.block_len;
        let block = piece.block;
        let _memory = self.store.moves.memory.acquire_many(len as u32).await;
        let (content, state) = self.read_source(source, piece).await?;
        if content.len() != len {
            return Err(StoreError::Corrupt(format!("block {block} has {} of {len} bytes", content.len())));
        }

        self.store
            .by_newest_map(|| async {
                let key = self.store.map().block(to, data, block)?;
                let (writes, checksums) = self.writes_of(owner, key, content.clone()).await?;
                // Clients may have taken the space since the admission.
                let admit = |(replica, write): &(Replica, BlockWrite)| {
                    let (replica, bytes) =
                        (replica.clone(), write.data.iter().map(|it| it.len() as u64).sum());
                    async move {
                        self.store
                            .require_headroom(Tree::Blocks(to), &replica, bytes, Needs::EveryDevice)
                            .await
                    }
                };
                let admissions: Vec<_> = writes.iter().map(admit).collect();
                join_all(admissions).await.into_iter().collect::<Result<(), StoreError>>()?;

                let stores: Vec<_> = writes
                    .iter()
                    .map(|(replica, write)| self.store_verified(replica, write, checksums.as_ref()))
                    .collect();
                join_all(stores).await.into_iter().collect::<Result<(), StoreError>>()
            })
            .await?;
        Ok(state)
    }

    /// Reads a whole block. Unlike a download, it hashes the fragments, because the copy outlives them.
    async fn read_source(&self, source: &Source<'_>, piece: Piece) -> Result<(Bytes, Content), StoreError> {
        if let Some(content) = &source.inline {
            return Ok((content.clone(), Content::Verified));
        }
        let read = || async {
            let key = self.store.map().block(source.policy, piece.data, piece.block)?;
            let Some(fragments) = self.store.fragments(source.record, key, piece.block_len)? else {
                return Ok((
                    self.store.read_copy(source.record, key, piece.range.clone()).await?,
                    Content::Verified,
                ));
            };
            match fragments.read_verified().await? {
                Some(block) => Ok((block, Content::Verified)),
                None => Ok((fragments.read(piece.range.clone()).await?, Content::Unverified)),
            }
        };
        self.store.by_newest_map(read).await.map_err(|error| error.about(source.record))
    }

    /// What each primary of a block must store, and the checksums that go with fragments.
    async fn writes_of(
        &self,
        owner: &ObjectPath,
        key: BlockKey,
        content: Bytes,
    ) -> Result<(Vec<(Replica, BlockWrite)>, Option<BlockChecksums>), StoreError> {
        if let Some(fragments) = self.store.fragments(owner, key, content.len())? {
            fragments.require_devices()?;
            let writes = fragments.encode(owner.clone(), content, &self.store.encoders).await?;
            let checksums = fragments.checksums_of(&writes);
            return Ok((fragments.replicas.into_iter().zip(writes).collect(), Some(checksums)));
        }

        let digest = *blake3::hash(&content).as_bytes();
        let write = BlockWrite { key, owner: owner.clone(), digest, data: vec![content] };
        let replicas = self.store.map().block_replicas(key.policy, key.place)?;
        Ok((replicas.into_iter().map(|replica| (replica, write.clone())).collect(), None))
    }

    async fn store_verified(
        &self,
        replica: &Replica,
        write: &BlockWrite,
        checksums: Option<&BlockChecksums>,
    ) -> Result<(), StoreError> {
        let Replica { node, device } = replica;
        let sent = write.data.first().cloned().unwrap_or_default();
        let verify = async {
            yielding(|| match checksums {
                Some(checksums) => node.write_fragment(*device, write.clone(), checksums.clone()),
                None => node.write_block(*device, write.clone()),
            })
            .await?;
            let stored = yielding(|| node.read_block(*device, write.key, 0..sent.len() as u32)).await?;
            if stored == sent { Ok(()) } else { Err(NodeError::Corrupt("it returned other bytes".into())) }
        };

        verify.await.map_err(|error| self.store.not_stored(Tree::Blocks(write.key.policy), replica, error))
    }
}
