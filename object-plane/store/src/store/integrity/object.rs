//! Checks the record and the blocks of one object on their devices.

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    BlockKey, ItemKey, Layout, ListQuery, NodeError, ObjectPath, ObjectRecord, PolicyIndex, Replica,
    StoredVersion, Tree,
};

use super::Finding;
use super::decoding::Decoding;
use crate::store::{KeyError, Store, StoreError};

const CONTRADICTION: &str =
    "its fragments contradict each other, so a read can return wrong bytes. Upload it again";

/// Which of the two looks at an object this is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Look {
    First,
    /// It may remove the cause of the finding, which is reported all the same.
    Second,
}

/// The condition of a block, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Intact,
    Damaged,
    /// A fragment is wrong, and nothing says which.
    Contradictory,
    Lost,
}

/// What the devices say about the copies of a record or a block.
#[derive(Default)]
pub(super) struct Copies {
    intact: usize,
    is_damaged: bool,
    failure: Option<NodeError>,
}

impl Copies {
    fn add<T>(&mut self, read: Result<Option<T>, NodeError>) -> Option<T> {
        match read {
            Ok(copy) => return copy.inspect(|_| self.intact += 1),
            Err(NodeError::NoBlock) => {}
            Err(NodeError::Corrupt(_)) => self.is_damaged = true,
            Err(error) => self.failure = Some(error),
        }
        None
    }

    pub(super) fn has_failure(&self) -> bool {
        self.failure.is_some()
    }

    /// Fails if a device that did not respond could change the answer.
    pub(super) fn are_fewer_than(&self, needed: usize) -> Result<bool, NodeError> {
        self.failure.clone().filter(|_| self.intact < needed).map_or(Ok(self.intact < needed), Err)
    }
}

impl Store {
    /// A finding counts only if it repeats, because a client or a rebalance may move things between two reads.
    pub(super) async fn inspect_object(
        &self,
        path: &ObjectPath,
        reads_data: bool,
    ) -> Result<Option<Finding>, StoreError> {
        match self.inspect_once(path, reads_data, Look::First).await? {
            Some(_) => self.inspect_once(path, reads_data, Look::Second).await,
            None => Ok(None),
        }
    }

    async fn has_lost_its_bucket(&self, path: &ObjectPath) -> bool {
        let is_internal = path.account().starts_with('\0');
        !is_internal && self.container_is_unknown(path.container_path()).await.unwrap_or(false)
    }

    /// Why the master key of an encrypted object is unavailable, if it is.
    async fn missing_key(&self, record: &ObjectRecord) -> Result<Option<String>, StoreError> {
        match self.data_key(record, None).await {
            Err(KeyError::Unavailable(reason)) => Ok(Some(reason)),
            Err(KeyError::Store(error)) => Err(error),
            _ => Ok(None),
        }
    }

    /// Whether a record cannot be read, and no listing leads the search to it.
    pub(super) async fn is_unlisted_loss(
        &self,
        path: &ObjectPath,
        record: &ObjectRecord,
    ) -> Result<bool, StoreError> {
        Ok(self.has_lost_its_bucket(path).await
            || self.missing_key(record).await?.is_some() && !self.has_listing_entry(path).await?)
    }

    async fn inspect_once(
        &self,
        path: &ObjectPath,
        reads_data: bool,
        look: Look,
    ) -> Result<Option<Finding>, StoreError> {
        let (copies, newest) = self.record_copies(path, reads_data).await?;
        let lost = |reason: &str| Ok(Some(Finding::new(path, true, reason)));
        if copies.are_fewer_than(1)? {
            return match copies.is_damaged {
                true => lost("every copy of its record is damaged"),
                false if self.has_listing_entry(path).await? => lost("its record is gone"),
                false => Ok(None),
            };
        }
        let Some((policy, stored)) = newest else { return Ok(None) };
        let Some(record) = stored.version.live() else { return Ok(None) };
        if let Some(reason) = self.missing_key(record).await? {
            return lost(&format!("{reason}. Do not delete it while the key can be put back"));
        }
        if self.has_lost_its_bucket(path).await {
            return lost("its bucket is gone. Create the bucket again to read it by name");
        }
        let extents = if let Layout::Extents(extents) = &record.layout { &extents[..] } else { &[] };
        let policy = record.block_policy().unwrap_or(policy);
        let mut worst = if copies.is_damaged { Condition::Damaged } else { Condition::Intact };
        for extent in extents {
            for index in 0..extent.blocks() {
                let key = self.map().block(policy, extent.data, index)?;
                worst = worst
                    .max(self.inspect_block(path, (key, extent.block_len(index)), reads_data, look).await?);
                if worst == Condition::Lost {
                    let now = self.record_copies(path, false).await?.1;
                    let is_replaced = now.is_none_or(|(_, now)| now.stamp.origin != stored.stamp.origin);
                    return if is_replaced { Ok(None) } else { lost("part of its data is gone or damaged") };
                }
            }
        }
        let reason = if worst == Condition::Contradictory { CONTRADICTION } else { "a copy is damaged" };
        Ok((worst != Condition::Intact).then(|| Finding::new(path, false, reason)))
    }

    async fn inspect_block(
        &self,
        path: &ObjectPath,
        (key, len): (BlockKey, usize),
        reads_data: bool,
        look: Look,
    ) -> Result<Condition, StoreError> {
        let reads_data = reads_data || self.suspects().contains(key);
        let fragments = self.fragments(path, key, len)?;
        let mut needed = fragments.as_ref().map_or(1, |fragments| fragments.codec.code().data());
        let mut decoding = None;
        if let Some(fragments) = fragments.filter(|_| reads_data) {
            needed = decoding.insert(Decoding::new(&fragments).await).needed();
        }

        let copies = self.block_copies(key, needed, reads_data, decoding.as_mut()).await?;
        if copies.are_fewer_than(needed)? {
            return Ok(Condition::Lost);
        }
        match decoding {
            Some(decoding) if !decoding.is_consistent() => return Ok(Condition::Contradictory),
            // The block is reported as damaged even if that fails.
            Some(decoding) if look == Look::Second => drop(decoding.delete_wrong().await),
            _ => {}
        }
        Ok(if copies.is_damaged { Condition::Damaged } else { Condition::Intact })
    }

    pub(in crate::store) async fn has_listing_entry(&self, path: &ObjectPath) -> Result<bool, StoreError> {
        let query = ListQuery { prefix: path.object().to_owned(), limit: 1, ..ListQuery::default() };
        match self.list_stored(path.account(), path.container(), query).await {
            Err(StoreError::NoContainer) => Ok(false),
            page => Ok(page?.entries.first().is_some_and(|entry| entry.name() == path.object())),
        }
    }

    /// Asks in every policy, because internal containers hold objects of all. Handoffs are asked last.
    async fn record_copies(
        &self,
        path: &ObjectPath,
        data: bool,
    ) -> Result<(Copies, Option<(PolicyIndex, StoredVersion)>), StoreError> {
        let (map, mut copies, mut versions) = (self.current_map(), Copies::default(), Vec::new());
        for everywhere in [false, true] {
            for tree in map.trees() {
                let Tree::Objects(policy) = tree else { continue };
                let key = map.object(path, policy)?;
                let replicas = match everywhere {
                    false => map.object_replicas(policy, key.place())?,
                    true => map.devices(tree)?.cloned().collect(),
                };
                // An only replica returns the metadata of a quarantined record.
                let data = data || map.object_replicas(policy, key.place())?.len() == 1;
                for replica in replicas {
                    let read = replica.node.read_object(replica.device, key, data).await;
                    if matches!(read, Err(NodeError::Corrupt(_))) {
                        quarantine(&replica, ItemKey::Object(key)).await;
                    }
                    versions.extend(copies.add(read).map(|stored| (policy, stored)));
                }
            }
            if copies.intact > 0 {
                break;
            }
        }
        Ok((copies, versions.into_iter().max_by_key(|(_, stored)| stored.stamp.ballot)))
    }

    pub(super) async fn block_copies(
        &self,
        key: BlockKey,
        needed: usize,
        data: bool,
        mut decoding: Option<&mut Decoding>,
    ) -> Result<Copies, StoreError> {
        let (mut copies, mut absent) = (Copies::default(), Vec::new());
        for (replica, key) in self.copies(key)? {
            if copies.add(probe(&replica, key, data, decoding.as_deref_mut()).await).is_none()
                && !absent.contains(&key)
            {
                absent.push(key);
            }
        }
        let map = self.current_map();
        let devices: Vec<&Replica> = map.devices(Tree::Blocks(key.policy))?.collect();
        for key in absent {
            for device in &devices {
                if copies.intact >= needed
                    || copies.add(probe(device, key, data, decoding.as_deref_mut()).await).is_some()
                {
                    break;
                }
            }
        }
        Ok(copies)
    }
}

async fn probe(
    replica: &Replica,
    key: BlockKey,
    data: bool,
    decoding: Option<&mut Decoding>,
) -> Result<Option<()>, NodeError> {
    let info = replica.node.block_infos(replica.device, vec![key]).await?.pop().flatten();
    let len = info.map(|info| info.len);
    if len.is_none() || data {
        // A read also tells a quarantined block from one that is absent.
        let read = replica.node.read_block(replica.device, key, 0..len.unwrap_or(1)).await;
        if matches!(read, Err(NodeError::Corrupt(_))) {
            quarantine(replica, ItemKey::Block(key)).await;
        }
        let bytes = read?;
        if let Some(decoding) = decoding {
            // Without its length only one byte was read. The fragment has just arrived, or is still on another device.
            len.ok_or_else(|| NodeError::Unavailable("a fragment is being moved".into()))?;
            decoding.add(replica, key, bytes)?;
        }
    }
    Ok(Some(()))
}

/// Makes a damaged copy known to repair and to `kodiak status`. A device audits each item that fails a repair read.
async fn quarantine(replica: &Replica, key: ItemKey) {
    if let Err(error) = yielding(|| replica.node.read_items(replica.device, vec![key.clone()])).await {
        tracing::warn!(%error, "failed to quarantine a damaged copy");
    }
}
