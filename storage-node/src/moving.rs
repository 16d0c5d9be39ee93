//! What a call does first if its partition is still being backfilled. Otherwise each check is one atomic load.

use std::ops::Range;
use std::sync::Arc;

use kodiak_storage_api::{
    BlockKey, DeviceIndex, DirectoryInfo, DirectoryKey, DirectoryWrite, FragmentRead, NodeError, ObjectKey,
    Share, StorageNode, Tree,
};

use crate::engine::device::Device;
use crate::engine::group::Request;
use crate::node::Node;
use crate::object::{block, read};

/// A key does not say whether it names an account or a container.
pub(crate) const DIRECTORIES: [Tree; 2] = [Tree::Accounts, Tree::Containers];

/// The largest replica count at which a call needs every replica's vote.
#[derive(Clone, Copy)]
pub(crate) enum Quorum {
    /// Reads, listing entries and creation succeed with one vote out of two.
    Read = 1,
    /// Updating or deleting a record needs both.
    Majority = 2,
}

impl Node {
    /// Whether the device has every acknowledged version of the object, after fetching it if necessary.
    ///
    /// An only replica fails if it cannot fetch. It must not accept a write, which could be older than the version that
    /// it lacks.
    pub(crate) async fn has_object(
        &self,
        index: DeviceIndex,
        device: &Arc<Device>,
        key: ObjectKey,
    ) -> Result<bool, NodeError> {
        // Not even a promise, which would show the coordinator a version that may have been deleted.
        if device.rollback.hides(Tree::Objects(key.policy), key.place()) {
            return Err(Share::no_vote());
        }
        if !device.held.is_missing(&[Tree::Objects(key.policy)], key.place()) {
            return Ok(true);
        }
        let Some(on_demand) = self.on_demand.read().clone() else { return Ok(false) };
        Box::pin(async {
            let own = async { Ok(read::object(device, key, false).await?.map(|own| own.stamp.ballot)) };
            on_demand.fetch_object(index, key, own).await
        })
        .await
    }

    /// Whether the device has the account or container with all its entries, after a backfill if the call needs one.
    pub(crate) async fn has_directory(&self, index: DeviceIndex, key: DirectoryKey, quorum: Quorum) -> bool {
        let Ok(device) = self.at(index) else { return true };
        if !device.held.is_missing(&DIRECTORIES, key.place()) {
            return true;
        }
        // A missing account partition must not cost a container its vote, or the reverse.
        let stored = Box::pin(device.blocking(move |device| device.shared.directories.read(&key))).await;
        let trees = match stored {
            Ok(Some(info)) => vec![Tree::of_directory(&info.directory.name)],
            _ => DIRECTORIES.to_vec(),
        };
        let is_missing = |tree: &Tree| device.held.is_missing(&[*tree], key.place());
        // Without a record, the device may be a complete replica whose vote is needed. Account partitions are small.
        let may_be_complete =
            trees.iter().any(|tree| !is_missing(tree) && device.held.is_replica(*tree, key.place()));
        let max_replicas = |tree| match tree {
            _ if !may_be_complete => quorum as usize,
            Tree::Accounts => usize::MAX,
            _ => Quorum::Majority as usize,
        };
        let on_demand = self.on_demand.read().clone();
        if let Some(on_demand) = on_demand {
            let backfill = |tree| on_demand.clone().backfill(index, tree, key.place(), max_replicas(tree));
            let backfills: Vec<_> = trees.iter().copied().filter(is_missing).map(backfill).collect();
            Box::pin(futures_util::future::join_all(backfills)).await;
        }
        !trees.iter().any(is_missing)
    }

    /// Updates or deletes an account or container after backfilling its partition.
    pub(crate) async fn change_moving_directory(
        &self,
        index: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        let (key, timestamp) = (write.key, write.timestamp);
        if !self.has_directory(index, key, Quorum::Majority).await {
            return Err(Share::no_vote());
        }
        let written = self.at(index)?.ask(|done| Request::Directory(write, done)).await;
        if !matches!(written, Err(NodeError::NoDirectory)) {
            return written;
        }
        // The backfill may have copied this very deletion from the other replica.
        let stored = self.read_directory(index, key).await?;
        let deleted = stored.filter(|info| info.directory.deleted == timestamp);
        deleted.map(|info| (info, false)).ok_or(NodeError::NoDirectory)
    }

    /// Reads a block that the device did not have a moment ago, while its partition was being backfilled.
    pub(crate) async fn read_moving_block(
        &self,
        index: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        let on_demand = self.on_demand.read().clone().ok_or_else(Share::no_vote)?;
        if let Some(read) = on_demand.read_block(index, key, range.clone()).await {
            return Ok(read);
        }
        // It may have moved here in the meantime.
        match block::block(&self.at(index)?, key, range).await {
            Err(NodeError::NoBlock) => Err(Share::no_vote()),
            read => read,
        }
    }
}
