//! Decides before a background copy whether it may begin. `docs/design/repair.md` states the rule.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_storage_api::{
    DataId, DeviceIndex, Extent, NodeError, Note, NoteReply, ObjectPath, PolicyIndex, Replica, Tree,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::store::{Store, StoreError};

/// A larger object is judged by a sample of its blocks.
const MAX_SAMPLED_BLOCKS: u64 = 4096;
/// A write that does not need every device does not wait longer for a device's response.
const LENIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// A failed copy is repeated after this many times the time that it took.
const BACKOFF_FACTOR: u32 = 10;
const MAX_BACKOFF: Duration = Duration::from_secs(3600);
const MAX_FAILURES: usize = 1024;

/// The name of a node, and a device of it.
type DeviceId = (String, DeviceIndex);

/// The bytes that each device is about to get from the copies in progress.
#[derive(Default)]
pub(in crate::store) struct Reserved(Mutex<HashMap<DeviceId, u64>>);

/// A copy's share of [`Reserved`], until it is dropped.
pub(in crate::store) struct Reservation {
    all: Arc<Reserved>,
    tree: Tree,
    demands: BTreeMap<DeviceId, (Replica, u64)>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for (device, (_, bytes)) in &self.demands {
            all.entry(device.clone()).and_modify(|total| *total -= bytes);
        }
    }
}

/// What a copy does about a device that does not respond.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Needs {
    EveryDevice,
    /// The write itself decides, as a client's does, unless it is sure to fail.
    Quorum,
}

impl Store {
    /// Fails unless the devices can take these blocks and keep the clients' headroom.
    pub(in crate::store) async fn admit_blocks(
        &self,
        policy: PolicyIndex,
        extents: &[Extent],
        needs: Needs,
    ) -> Result<Reservation, StoreError> {
        let map = self.current_map();
        let code = map.codec(policy)?.map(|codec| codec.code());
        let count: u64 = extents.iter().map(|extent| u64::from(extent.blocks())).sum();
        let step = count.div_ceil(MAX_SAMPLED_BLOCKS).max(1);

        let mut writes = Vec::new();
        let blocks = extents.iter().flat_map(|extent| (0..extent.blocks()).map(move |block| (extent, block)));
        for (extent, block) in blocks.step_by(step as usize) {
            let len = extent.block_len(block);
            let bytes = code.map_or(len, |code| code.fragment_len(len)) as u64 * step;
            let replicas = map.block_replicas(policy, map.block(policy, extent.data, block)?.place)?;
            writes.extend(replicas.into_iter().map(|replica| (replica, bytes)));
        }
        self.admit(Tree::Blocks(policy), writes, needs).await
    }

    /// Like [`Store::admit_blocks`], for content that is stored in its record.
    pub(in crate::store) async fn admit_inline(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        bytes: u64,
    ) -> Result<Reservation, StoreError> {
        let map = self.current_map();
        let replicas = map.object_replicas(policy, map.object(path, policy)?.place())?;
        let writes = replicas.into_iter().map(|replica| (replica, bytes)).collect();
        self.admit(Tree::Objects(policy), writes, Needs::Quorum).await
    }

    async fn admit(
        &self,
        tree: Tree,
        writes: Vec<(Replica, u64)>,
        needs: Needs,
    ) -> Result<Reservation, StoreError> {
        let map = self.current_map();
        let mut demands = BTreeMap::new();
        for (replica, bytes) in writes {
            let id = (map.node_name(&replica).unwrap_or_default().to_owned(), replica.device);
            demands.entry(id).or_insert((replica, 0)).1 += bytes;
        }

        let mut totals = Vec::new();
        for (device, (_, bytes)) in &demands {
            let mut all = self.moves.reserved.0.lock();
            let total = all.entry(device.clone()).or_default();
            *total += bytes;
            totals.push(*total);
        }
        let reservation = Reservation { all: self.moves.reserved.clone(), tree, demands };

        let questions: Vec<_> = (reservation.demands.values().zip(totals))
            .map(|((replica, _), total)| self.require_headroom(reservation.tree, replica, total, needs))
            .collect();
        let mut failed = Vec::new();
        let mut cause = None;
        for ((replica, _), result) in reservation.demands.values().zip(join_all(questions).await) {
            match result {
                Err(error @ StoreError::Unavailable(_)) if needs == Needs::Quorum => {
                    failed.push(replica);
                    cause = Some(error);
                }
                other => other?,
            }
        }
        match cause {
            Some(error) if self.lacks_devices_for_fragments(tree, &failed)? => Err(error),
            _ => Ok(reservation),
        }
    }

    /// Whether no erasure-coded write to this ring can succeed without the `failed` devices.
    fn lacks_devices_for_fragments(&self, tree: Tree, failed: &[&Replica]) -> Result<bool, StoreError> {
        let map = self.current_map();
        let Tree::Blocks(policy) = tree else { return Ok(false) };
        let Some(code) = map.codec(policy)?.map(|codec| codec.code()) else { return Ok(false) };

        let working: Vec<&Replica> =
            map.devices(tree)?.filter(|device| !failed.iter().any(|it| it.is(device))).collect();
        // A write goes on without one device or one whole node.
        let is_one_failure = match failed {
            [] | [_] => true,
            [first, ..] => {
                failed.iter().all(|it| it.shares_node(first))
                    && !working.iter().any(|it| it.shares_node(first))
            }
        };
        Ok(working.len() < if is_one_failure { code.data() } else { code.write_quorum() })
    }

    /// Fails unless one device can take `bytes` more of a copy. A node of release 0.4.0 cannot tell, and passes.
    pub(super) async fn require_headroom(
        &self,
        tree: Tree,
        replica: &Replica,
        bytes: u64,
        needs: Needs,
    ) -> Result<(), StoreError> {
        let question = replica.node.note(replica.device, Note::HasSpaceForCopy(bytes));
        let reply = match needs {
            Needs::EveryDevice => question.await,
            Needs::Quorum if replica.is_slow() => return Ok(()),
            Needs::Quorum => match timeout(LENIENT_TIMEOUT, question).await {
                // The write fetches a newer map itself.
                Ok(Err(NodeError::OldMap)) | Err(_) => return Ok(()),
                Ok(reply) => reply,
            },
        };
        match reply {
            Ok(NoteReply::No) => Err(StoreError::Full),
            // The write waits for a busy device.
            Ok(_) | Err(NodeError::Overloaded) => Ok(()),
            Err(error) => Err(self.not_stored(tree, replica, error)),
        }
    }

    /// The error of a copy that a device has not taken.
    pub(super) fn not_stored(&self, tree: Tree, replica: &Replica, error: NodeError) -> StoreError {
        if matches!(error, NodeError::OldMap | NodeError::Full) {
            return error.into();
        }
        let map = self.map();
        let device = map.device_name(tree, replica).unwrap_or("?");
        let node = map.node_name(replica).unwrap_or("?");
        // Not `Corrupt`, because the object is intact.
        StoreError::Unavailable(format!("device {device} of node {node} did not store a block ({error})"))
    }
}

/// The copies of one job that have failed halfway, by the ID of their source. They are not repeated at once.
#[derive(Default)]
pub(super) struct Failures(Mutex<HashMap<DataId, (Instant, StoreError)>>);

impl Failures {
    /// Returns the last error of a copy that must still wait.
    pub(super) fn check(&self, source: DataId) -> Result<(), StoreError> {
        match self.0.lock().get(&source) {
            Some((retry, error)) if Instant::now() < *retry => Err(error.clone()),
            _ => Ok(()),
        }
    }

    pub(super) fn note(&self, source: DataId, begun: Instant, error: &StoreError) {
        let now = Instant::now();
        let mut failures = self.0.lock();
        failures.retain(|_, (retry, _)| now < *retry);
        // The next admission shows whether there is space again.
        if failures.len() < MAX_FAILURES && !matches!(error, StoreError::Full | StoreError::OldMap) {
            failures.insert(source, (now + MAX_BACKOFF.min((now - begun) * BACKOFF_FACTOR), error.clone()));
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}
