//! Repairs the blocks in which a read has rejected a fragment that its device takes for intact.
//!
//! No device knows of such a fragment, so neither repair nor `kodiak status` would. The proxy therefore keeps the block
//! as a *suspect* until the fragment is deleted. From then on it is an ordinary missing fragment.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kodiak_storage_api::{BlockKey, ObjectPath, Partition, Tree};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::decoding::Decoding;
use crate::store::{Store, StoreError};

/// Further blocks are left to their next read.
const MAX_SUSPECTS: usize = 4096;
/// The shortest time between two attempts at a block.
const RETRY: Duration = Duration::from_secs(5);
/// A round of retries is followed by a rest this many times as long.
const REST_FACTOR: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    /// A device that may hold the wrong fragment has not responded.
    Undecided,
    /// Too few other fragments are proven right.
    Unrepairable,
}

#[derive(Clone)]
struct Suspect {
    owner: ObjectPath,
    /// Bytes of the block.
    len: usize,
    state: State,
}

/// A bounded set of blocks with one consumer.
#[derive(Default)]
pub(in crate::store) struct Suspects {
    blocks: Mutex<BTreeMap<BlockKey, Suspect>>,
    added: Notify,
}

impl Suspects {
    /// Does not block.
    pub(in crate::store) fn add(&self, owner: &ObjectPath, key: BlockKey, len: usize) {
        let mut blocks = self.blocks.lock();
        if blocks.len() < MAX_SUSPECTS && !blocks.contains_key(&key) {
            blocks.insert(key, Suspect { owner: owner.clone(), len, state: State::New });
            self.added.notify_one();
        }
    }

    pub(super) fn contains(&self, key: BlockKey) -> bool {
        self.blocks.lock().contains_key(&key)
    }

    fn matching(&self, is_due: impl Fn(State) -> bool) -> Vec<(BlockKey, Suspect)> {
        let blocks = self.blocks.lock();
        blocks.iter().filter(|(_, it)| is_due(it.state)).map(|(key, it)| (*key, it.clone())).collect()
    }
}

impl Store {
    /// The partitions in which a read of this proxy has found a wrong fragment that may still be stored.
    pub fn suspect_partitions(&self) -> Vec<(Tree, Partition)> {
        let map = self.current_map();
        let partition_of = |key: &BlockKey| {
            let tree = Tree::Blocks(key.policy);
            Some((tree, map.partition_of(tree, key.place).ok()?))
        };
        let mut partitions: Vec<_> = self.suspects().blocks.lock().keys().filter_map(partition_of).collect();
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    /// Deletes the wrong fragments that reads find, one block at a time, so that repair computes them again. Calls
    /// `on_unrepairable` for each block that has to keep them. [`Store::inspect`] then names its object.
    pub async fn repair_wrong_fragments(&self, on_unrepairable: impl Fn()) -> Infallible {
        let suspects = self.suspects();
        let mut next_retry = Instant::now() + RETRY;
        loop {
            // Either a new block or the time for a retry ends the wait.
            let _ = timeout_at(next_retry, suspects.added.notified()).await;
            let begun = Instant::now();
            let retries = begun >= next_retry;

            for (key, suspect) in suspects.matching(|state| retries || state == State::New) {
                let state = self.repair_suspect(key, &suspect).await.unwrap_or_else(|error| {
                    tracing::debug!(object = %suspect.owner, %error, "failed to check a block's fragments");
                    Some(State::Undecided)
                });
                if state == Some(State::Unrepairable) && suspect.state != State::Unrepairable {
                    on_unrepairable();
                }
                match state {
                    Some(state) => suspects.blocks.lock().insert(key, Suspect { state, ..suspect }),
                    None => suspects.blocks.lock().remove(&key),
                };
            }

            if retries {
                next_retry = Instant::now() + RETRY.max(begun.elapsed() * REST_FACTOR);
            }
        }
    }

    pub(super) fn suspects(&self) -> &Suspects {
        &self.read_faults.suspects
    }

    /// Returns the block's new state, or `None` if it has no wrong fragment any more.
    async fn repair_suspect(&self, key: BlockKey, suspect: &Suspect) -> Result<Option<State>, StoreError> {
        let Some(fragments) = self.fragments(&suspect.owner, key, suspect.len)? else { return Ok(None) };
        let mut decoding = Decoding::new(&fragments).await;
        let copies = self.block_copies(key, decoding.needed(), true, Some(&mut decoding)).await?;

        if copies.are_fewer_than(decoding.needed())? {
            // The block may have been freed since. The devices themselves report missing and quarantined fragments.
            return Ok(decoding.has_wrong().then_some(State::Unrepairable));
        }
        if !decoding.is_consistent() {
            return Ok(Some(State::Unrepairable));
        }
        if !decoding.has_wrong() {
            return Ok(copies.has_failure().then_some(State::Undecided));
        }
        Ok((!decoding.delete_wrong().await?).then_some(State::Unrepairable))
    }
}
