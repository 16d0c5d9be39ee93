//! Blocks of policies with an erasure code: a fragment on each device of the partition.
//!
//! A fragment's key names the upload that wrote it, and no upload is ever repeated: fragments of two
//! writes cannot meet. Each is verified by its own checksums on its device, and against those of its block in `verify`.

#[cfg(test)]
mod tests;
mod verify;
mod write;

use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{Either, select, try_join_all};
use kodiak_storage_api::{
    BlockChecksums, BlockKey, Codec, Health, Map, NodeError, ObjectPath, Replica, Tree,
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::integrity::Suspects;
use super::{Store, StoreError, hedge};
use crate::boxed;
use crate::observe::record::Timer;
use verify::Digests;

/// What reads have noted about fragments that they could not use. A healthy read notes nothing.
#[derive(Default)]
pub(super) struct ReadFaults {
    last_reconstruction: Mutex<Option<Instant>>,
    pub(super) suspects: Suspects,
}

impl ReadFaults {
    pub(super) fn has_recent_reconstruction(&self) -> bool {
        self.last_reconstruction.lock().is_some_and(|at| at.elapsed().as_secs() < 10)
    }
}

/// A block, and who keeps its fragments.
#[derive(Clone)]
pub(super) struct Fragments {
    /// The object or part that the block belongs to.
    owner: ObjectPath,
    map: Arc<Map>,
    faults: Arc<ReadFaults>,
    pub(super) codec: Arc<Codec>,
    pub(super) key: BlockKey,
    /// By fragment.
    pub(super) replicas: Vec<Replica>,
    /// Bytes of the block.
    pub(super) len: usize,
    /// Set once a device has returned them.
    checksums: OnceLock<BlockChecksums>,
    digests: Digests,
}

impl Fragments {
    /// Verified bytes of a range of the block: from the fragments that hold it, and what cannot be read
    /// from the same range of others.
    #[boxed]
    pub(super) async fn read(&self, range: Range<u32>) -> Result<Bytes, StoreError> {
        match self.read_range(range.clone()).await {
            // The block may have another code, or a fragment that its device could not vouch for may be wrong.
            Err(error) if matches!(error, StoreError::Corrupt(_)) || self.has_other_code() => {
                let block = Box::pin(self.read_verified()).await?.ok_or(error)?;
                Ok(block.slice(range.start as usize..range.end as usize))
            }
            read => read,
        }
    }

    async fn read_range(&self, range: Range<u32>) -> Result<Bytes, StoreError> {
        let len = self.codec.code().fragment_len(self.len);
        let range = range.start as usize..range.end as usize;
        let fragments = range.start / len..range.end.div_ceil(len);
        if fragments.len() == self.codec.code().data() {
            return Ok(self.read_whole(len).await?.slice(range));
        }
        let within = |fragment: usize| {
            let (begin, end) = (fragment * len, (fragment + 1) * len);
            (range.start.max(begin) - begin) as u32..(range.end.min(end) - begin) as u32
        };
        let parts = fragments.map(|fragment| self.read_fragment(fragment, within(fragment)));
        let mut parts = try_join_all(parts).await?;
        if parts.len() == 1 {
            return parts.pop().ok_or_else(|| StoreError::Corrupt("no fragment".into()));
        }
        Ok(parts.concat().into())
    }

    /// The block with its padding. Reads each fragment at most once, even if some have to be reconstructed.
    async fn read_whole(&self, len: usize) -> Result<Bytes, NodeError> {
        let (found, needed) = (self.gather(None, 0..len as u32).await?, self.codec.code().data());
        let mut block = Vec::with_capacity(len * needed);
        for fragment in 0..needed {
            block.extend_from_slice(&self.decode(&found, fragment)?);
        }
        Ok(block.into())
    }

    /// The fragment itself; or, if it cannot be read or is late, from the same range of others.
    async fn read_fragment(&self, fragment: usize, range: Range<u32>) -> Result<Bytes, NodeError> {
        if self.is_slow(fragment) {
            return self.decode(&self.gather(None, range).await?, fragment);
        }
        let mut direct = pin!(self.fetch(fragment, range.clone()));
        let read = match hedge::late(self.health(fragment)) {
            Some(late) => timeout(late + hedge::PIECE_SLACK, direct.as_mut()).await,
            None => Ok(direct.as_mut().await),
        };
        let late = match read {
            Ok(Ok(bytes)) => return Ok(bytes),
            Ok(Err(_)) => false,
            Err(_) => true,
        };
        let rebuilt = pin!(async { self.decode(&self.gather(Some(fragment), range).await?, fragment) });
        if !late {
            return rebuilt.await;
        }
        match select(direct, rebuilt).await {
            Either::Left((Err(_), rebuilt)) => rebuilt.await,
            Either::Right((Err(_), direct)) => direct.await,
            Either::Left((bytes, _)) | Either::Right((bytes, _)) => bytes,
        }
    }

    /// The same range of enough fragments to decode, by fragment. The primary of `failed` is not asked again.
    #[boxed]
    async fn gather(
        &self,
        failed: Option<usize>,
        range: Range<u32>,
    ) -> Result<Vec<Option<Bytes>>, NodeError> {
        let (all, needed) = (self.codec.code().fragments(), self.codec.code().data());
        let (slow, mut others): (Vec<usize>, Vec<usize>) =
            (0..all).filter(|other| Some(*other) != failed).partition(|other| self.is_slow(*other));
        others.extend(&slow);
        // Ranks parity after the data, even if it is nearer, and slow devices last.
        let rank = |other: &usize| {
            if *other < needed && !slow.contains(other) { self.health(*other) } else { Health::Down }
        };
        let health: Vec<Health> = others.iter().map(rank).collect();
        let fetch = |index: usize| self.fetch(others[index], range.clone());
        let (answers, mut errors) = hedge::ask(&health, needed, hedge::PIECE_SLACK, fetch).await;
        let mut found = vec![None; all];
        answers.into_iter().for_each(|(index, bytes)| found[others[index]] = Some(bytes));
        let suffice = |found: &[Option<Bytes>]| found.iter().flatten().count() >= needed;
        // A ring that lists the same devices in another order leaves each fragment on another fragment's primary.
        for on_primaries in [false, true] {
            for fragment in 0..all {
                if found[fragment].is_none() && !suffice(&found) {
                    let devices = if on_primaries { self.other_primaries(fragment) } else { self.handoffs() };
                    let (mut answers, failures) = self.search(&devices, fragment, &range).await;
                    found[fragment] = answers.pop().map(|(_, bytes)| bytes);
                    errors.extend(failures);
                }
            }
        }
        if suffice(&found) { Ok(found) } else { Err(super::error::unread(errors)) }
    }

    async fn search(
        &self,
        devices: &[Replica],
        fragment: usize,
        range: &Range<u32>,
    ) -> hedge::Answers<Bytes> {
        let key = self.key.of_fragment(fragment);
        let health = hedge::health_of(devices);
        let read = |index: usize| {
            let read = devices[index].node.read_fragment(devices[index].device, key, range.clone());
            async move { self.accept(fragment, read.await?).await }
        };
        hedge::ask(&health, 1, hedge::PIECE_SLACK, read).await
    }

    /// Leaves out those that are down, whose failure the read has met already.
    fn other_primaries(&self, fragment: usize) -> Vec<Replica> {
        let others = (0..self.replicas.len())
            .filter(|other| *other != fragment && self.health(*other) != Health::Down);
        others.map(|other| self.replicas[other].clone()).collect()
    }

    fn handoffs(&self) -> Vec<Replica> {
        let seats = self.map.near_seats(Tree::Blocks(self.key.policy), self.key.place).into_iter().flatten();
        seats.filter(|seat| !seat.primary).map(|seat| seat.replica).collect()
    }

    fn decode(&self, found: &[Option<Bytes>], fragment: usize) -> Result<Bytes, NodeError> {
        if let Some(bytes) = &found[fragment] {
            return Ok(bytes.clone());
        }
        metrics::counter!("kodiak_fragments_rebuilt_total").increment(1);
        *self.faults.last_reconstruction.lock() = Some(Instant::now());
        let rebuilt = self.codec.rebuild(found, fragment)?;
        // A part of a fragment has no checksum. It is right if its sources and the code are, and those were checked.
        if rebuilt.len() == self.codec.code().fragment_len(self.len) {
            self.check_bytes(fragment, &rebuilt).inspect_err(|_| self.suspect())?;
        }
        Ok(rebuilt)
    }

    fn is_slow(&self, fragment: usize) -> bool {
        self.replicas.get(fragment).is_some_and(Replica::is_slow)
    }

    fn health(&self, fragment: usize) -> Health {
        self.replicas.get(fragment).map_or(Health::Down, |replica| replica.node.health())
    }

    async fn fetch(&self, fragment: usize, range: Range<u32>) -> Result<Bytes, NodeError> {
        let missing = || NodeError::Unavailable(format!("no device holds fragment {fragment}"));
        let replica = self.replicas.get(fragment).ok_or_else(missing)?;
        let read = Timer::read(replica)
            .time(replica.node.read_fragment(replica.device, self.key.of_fragment(fragment), range))
            .await;
        let read = match read {
            Ok(read) => self.accept(fragment, read).await,
            Err(error) => Err(error),
        };
        read.inspect_err(|error| match error {
            NodeError::Corrupt(_) => {
                let node = self.map.node_name(replica);
                tracing::warn!(node, object = %self.owner, block = self.key.number(), fragment, %error, "fragment is damaged");
            }
            _ => tracing::debug!(key = ?self.key, fragment, %error, "fragment read failed"),
        })
    }
}

impl Store {
    /// The fragments of a block of `len` bytes; none if its policy replicates.
    pub(super) fn fragments(
        &self,
        owner: &ObjectPath,
        key: BlockKey,
        len: usize,
    ) -> Result<Option<Fragments>, StoreError> {
        let map = self.map();
        let Some(codec) = map.codec(key.policy)? else { return Ok(None) };
        let replicas = map.block_replicas(key.policy, key.place)?;
        Ok(Some(Fragments {
            owner: owner.clone(),
            map: Arc::clone(&map),
            faults: self.read_faults.clone(),
            codec,
            key,
            replicas,
            len,
            checksums: OnceLock::new(),
            digests: Digests::Stored,
        }))
    }
}
