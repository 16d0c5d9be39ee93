//! The methods of [`Store`] that lead to [`Moves`].

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, PolicyIndex, VersionId};
use tokio::sync::watch;

use super::{DataLocation, MoveReport, Moves};
use crate::store::{Store, StoreError};

impl Store {
    #[doc(hidden)]
    pub fn moves(self: &Arc<Self>) -> Moves {
        Moves { store: self.clone() }
    }

    /// The policy that gets a container's new blocks.
    #[doc(hidden)]
    pub fn block_policy_of(container: &Directory) -> PolicyIndex {
        super::data_policy(container)
    }

    /// The bucket, as `ACCOUNT/BUCKET`, and the error of the last lifecycle transition that failed on this node.
    pub fn failed_transition(&self) -> Option<(String, String)> {
        self.moves.failed_transition()
    }

    /// Gives a version the storage class `to`, as a lifecycle transition does. `None` means the current version.
    /// Returns false if it is there already, is gone, or has changed meanwhile.
    ///
    /// # Errors
    /// Also unless every device that gets a block has stored it.
    pub async fn move_object(
        self: &Arc<Self>,
        path: &ObjectPath,
        version: Option<VersionId>,
        to: PolicyIndex,
    ) -> Result<bool, StoreError> {
        self.moves().move_object(path, version, to).await
    }

    /// Makes `to` the policy of a bucket, and moves its objects there in the background, at `rate` bytes a second. It
    /// replaces a move to another policy. One to the same policy only gets the new rate.
    ///
    /// # Errors
    /// Also while the bucket's records have too few replicas to survive what `to` does.
    pub async fn start_move(
        self: &Arc<Self>,
        account: &str,
        bucket: &str,
        to: PolicyIndex,
        rate: Option<u64>,
    ) -> Result<MoveReport, StoreError> {
        self.moves().start_move(account, bucket, to, rate).await
    }

    /// The moves of all buckets that have not finished.
    pub async fn unfinished_moves(self: &Arc<Self>) -> Result<Vec<MoveReport>, StoreError> {
        self.moves().unfinished_moves().await
    }

    /// The last move of a bucket. A finished one is reported for a day.
    pub async fn move_report(
        self: &Arc<Self>,
        account: &str,
        bucket: &str,
    ) -> Result<Option<MoveReport>, StoreError> {
        self.moves().move_report(account, bucket).await
    }

    /// Runs this node's share of the bucket moves until `stop` changes. `rate` limits the bytes a second of lifecycle
    /// transitions, and of each move that has no rate of its own.
    pub fn run_moves(self: &Arc<Self>, rate: u64, stop: &watch::Receiver<bool>) {
        self.moves().run_moves(rate, stop)
    }

    /// Call it after the commit of an object and before the response. If the bucket's policy has changed since the
    /// write began, its move may have passed the object already.
    #[doc(hidden)]
    pub async fn recheck_written(
        self: &Arc<Self>,
        path: &ObjectPath,
        record: &ObjectRecord,
    ) -> Result<(), StoreError> {
        if record.owned_extents().is_empty() || self.map().policies().count() == 1 {
            return Ok(());
        }
        let moves = self.moves();
        moves.recheck_location(path, DataLocation::of(&record.listing)).await
    }
}
