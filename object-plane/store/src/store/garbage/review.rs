//! What a pass does with a device's marks after its scan: it drops the wrong ones, judges their share, and deletes the blocks
//! that are due. [`super::brake`] has the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use kodiak_storage_api::jobs::{Pace, yielding};
use kodiak_storage_api::{
    BlockInfo, BlockKey, BucketSet, ItemKey, ObjectPath, PolicyIndex, Replica, ScanQuery, Tree,
};

use super::brake::{CleanupHost, DeviceBrake, PeerState, WAIT, WAIT_WHEN_FULL};
use super::marks::{Proportion, State};
use super::{GRACE, Owners, PAGE, Window};
use crate::store::{Store, StoreError};

/// Blocks from which a share is estimated. Their order is that of a hash, so the first ones are a random sample.
const SAMPLE: usize = 256;

pub(super) struct Review<'a> {
    pub store: &'a Store,
    pub local: &'a Replica,
    pub brake: &'a DeviceBrake,
    pub pace: &'a Pace,
    pub owners: Owners,
    /// The confirmed time in microseconds, or 0 if there is none.
    pub now: u64,
    pub deleted: u64,
    /// Set if another node finds an owner that this one does not.
    pub fault: Option<String>,
}

impl Review<'_> {
    pub async fn run(&mut self) -> Result<(), StoreError> {
        if self.now == 0 {
            return Ok(());
        }
        let unreferenced = Vec::from_iter(self.store.brake.unreferenced.lock().iter().copied());
        self.mark(&unreferenced, u64::MAX).await?;
        self.unmark().await?;

        let marked = self.brake.marks.lock().older_than(State::Marked, Duration::ZERO, self.now);
        for policy in BTreeSet::from_iter(marked.iter().map(|key| key.policy)) {
            let sample = self.sample(policy).await?;
            let node_has_few = self.store.brake.has_few_orphans();
            self.brake.marks.lock().judge(sample, node_has_few);
        }
        self.delete_due().await
    }

    /// Marks the orphans among the blocks that were written before a time.
    async fn mark(&mut self, keys: &[BlockKey], before: u64) -> Result<(), StoreError> {
        let mut window = Window { written: 0..before, undecided: u64::MAX };
        for page in keys.chunks(PAGE) {
            self.pace.take(page.len()).await;
            let orphans = self.store.find_orphans(self.local, page, &mut window, &mut self.owners).await?;
            let mut marks = self.brake.marks.lock();
            orphans.into_iter().for_each(|(key, len)| marks.add(key, len, self.now));
        }
        Ok(())
    }

    /// Drops the marks of blocks that are gone, or that have an owner after all.
    async fn unmark(&mut self) -> Result<(), StoreError> {
        let keys = self.brake.marks.lock().keys();
        for page in keys.chunks(PAGE) {
            for (key, info) in self.infos(page).await? {
                let is_wrong = match info {
                    Some(info) => self.store.is_in_use(&key, info.owner, &mut self.owners).await,
                    None => true,
                };
                if is_wrong {
                    self.brake.marks.lock().remove(&key);
                }
            }
        }
        Ok(())
    }

    /// Checks a sample of the device's blocks, whenever the scan is due to reach them. Those in doubt do not count.
    async fn sample(&mut self, policy: PolicyIndex) -> Result<Proportion, StoreError> {
        let keys = self.first_blocks(policy).await?;
        self.mark(&keys, self.now.saturating_sub(GRACE.as_micros() as u64)).await?;

        let mut sample = Proportion::default();
        for (key, info) in self.infos(&keys).await? {
            let state = self.brake.marks.lock().state(&key);
            match (state, info) {
                (Some(State::Marked | State::Held), _) => sample.orphaned += 1,
                (None, Some(info)) => {
                    sample.in_use +=
                        usize::from(self.store.is_in_use(&key, info.owner, &mut self.owners).await);
                }
                (Some(State::Confirmed), _) | (None, None) => {}
            }
        }
        Ok(sample)
    }

    async fn first_blocks(&self, policy: PolicyIndex) -> Result<Vec<BlockKey>, StoreError> {
        let Replica { node, device } = self.local;
        let tree = Tree::Blocks(policy);
        let partitions = self.store.map().partitions(tree)?;
        let mut keys = Vec::new();
        for (partition, _) in node.digests(*device, tree, partitions).await? {
            let limit = SAMPLE - keys.len();
            let query = ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit };
            let page = yielding(|| node.scan(*device, query.clone())).await?;
            keys.extend(page.items.into_iter().filter_map(|item| match item.key {
                ItemKey::Block(key) => Some(key),
                _ => None,
            }));
            if keys.len() >= SAMPLE {
                break;
            }
        }
        Ok(keys)
    }

    async fn delete_due(&mut self) -> Result<(), StoreError> {
        let store = self.store;
        let host = store.brake.host.get().map(|host| &**host);
        let is_full = host.is_some_and(|host| host.is_full(&self.brake.name));
        let wait = if is_full { WAIT_WHEN_FULL } else { WAIT };
        let mut due = self.brake.marks.lock().older_than(State::Confirmed, wait, self.now);
        let unconfirmed = self.brake.marks.lock().older_than(State::Marked, wait, self.now);
        if due.is_empty() && unconfirmed.is_empty() {
            return Ok(());
        }

        let mut peers = match host {
            Some(host) => host.peers().await,
            None => Vec::new(),
        };
        if !store.holds_blocks() && peers.iter().all(|(_, state)| *state != PeerState::Holding) {
            due.extend(unconfirmed);
        }
        peers.retain(|(_, state)| *state != PeerState::Older);
        let checkers = host.filter(|_| !peers.is_empty()).map(|host| Checkers { host, peers });

        due.sort_unstable_by_key(|key| key.data);
        for blocks in due.chunk_by(|a, b| a.data == b.data).flat_map(|upload| upload.chunks(PAGE)) {
            self.delete_upload(blocks, checkers.as_ref()).await?;
            if self.fault.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Checks blocks of one upload for the second time, and deletes them with their copies.
    async fn delete_upload(
        &mut self,
        blocks: &[BlockKey],
        checkers: Option<&Checkers<'_>>,
    ) -> Result<(), StoreError> {
        let mut orphans = Vec::new();
        let mut owner = None;
        for (key, info) in self.infos(blocks).await? {
            let Some(info) = info else { continue };
            if self.store.is_garbage(&key, info.owner.clone(), &mut self.owners).await == Some(true) {
                orphans.push(key);
                owner = Some(info.owner);
            }
        }
        let Some(owner) = owner else { return Ok(()) };

        if let Some(checkers) = checkers {
            let Some((peer, is_orphan)) = checkers.ask(orphans[0], &owner).await else { return Ok(()) };
            if !is_orphan {
                self.fault = Some(format!("node {peer} finds the owner of a block, and this node does not"));
                return Ok(());
            }
        }

        for key in self.store.delete_orphans(self.local, orphans).await? {
            self.brake.marks.lock().remove(&key);
            self.store.brake.unreferenced.lock().remove(&key);
            self.deleted += 1;
        }
        Ok(())
    }

    async fn infos(&self, keys: &[BlockKey]) -> Result<Vec<(BlockKey, Option<BlockInfo>)>, StoreError> {
        self.pace.take(keys.len()).await;
        let infos = self.local.node.block_infos(self.local.device, keys.to_vec()).await?;
        Ok(keys.iter().copied().zip(infos).collect())
    }
}

/// The other members, of which one must agree to each deletion.
struct Checkers<'a> {
    host: &'a dyn CleanupHost,
    peers: Vec<(String, PeerState)>,
}

impl Checkers<'_> {
    /// The first member that is certain, and whether the block is an orphan.
    async fn ask(&self, block: BlockKey, owner: &ObjectPath) -> Option<(&str, bool)> {
        for (peer, state) in &self.peers {
            if *state != PeerState::Down
                && let Some(is_orphan) = self.host.is_orphan(peer, block, owner).await
            {
                return Some((peer, is_orphan));
            }
        }
        None
    }
}
