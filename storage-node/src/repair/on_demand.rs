//! Serves a partition that is being backfilled and has no other replica to respond in its place.
//!
//! Objects and blocks are fetched one at a time from the devices that held them before. An account or container needs
//! all its listing entries, so its partition is backfilled ahead of the others while the call waits.
//! `docs/design/rings.md` explains why this is safe.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{select_ok, try_join_all};
use kodiak_storage_api::jobs::{Job, JobKind, Jobs, Pace};
use kodiak_storage_api::{
    BlockKey, Clock, DeviceIndex, FragmentRead, ItemKey, NodeError, ObjectKey, Place, Replica, Share,
    Timestamp, Tree,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::heal::{Healer, Slice};
use super::{CurrentMap, Repairer, fill};
use crate::node::Node;

/// The longest that a call waits. A call from another node times out after five seconds.
///
/// Every wait needs this limit. A new map waits for running calls, and blocks the calls that they make in turn.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Partitions that are backfilled on demand at the same time.
const CONCURRENT_BACKFILLS: usize = 8;

impl Repairer {
    /// Until `stop` changes, lets `node` serve partitions with one replica while they move to it.
    pub fn serve_moving_partitions(&self, node: &Arc<Node>, stop: &watch::Receiver<bool>) {
        *node.on_demand.write() = Some(Arc::new(OnDemand {
            node: self.node.clone(),
            map: self.map.clone(),
            clock: self.clock.clone(),
            // Progress is reported by the regular pass.
            job: Jobs::new(self.clock.clone()).job(JobKind::Heal, "", 0),
            backfills: Mutex::default(),
            slots: Semaphore::new(CONCURRENT_BACKFILLS),
            stop: stop.clone(),
        }));
        let (node, mut stop) = (node.clone(), stop.clone());
        tokio::spawn(async move {
            let _ = stop.changed().await;
            // The map refers to the node, which would otherwise never be dropped.
            node.on_demand.write().take();
        });
    }
}

/// Fetches data for the local devices of one node.
pub struct OnDemand {
    node: String,
    map: CurrentMap,
    clock: Arc<Clock>,
    job: Arc<Job>,
    /// Running backfills. Each channel closes when its backfill ends.
    backfills: Mutex<HashMap<(DeviceIndex, Slice), watch::Receiver<()>>>,
    slots: Semaphore,
    stop: watch::Receiver<bool>,
}

/// A partition of a local device, under the current map.
struct Target {
    healer: Healer,
    local: Replica,
    slice: Slice,
}

impl Target {
    fn other_devices(&self) -> Result<impl Iterator<Item = &Replica>, NodeError> {
        Ok(self.healer.map.devices(self.slice.tree)?.filter(|device| !device.is(&self.local)))
    }

    /// Makes sure that the device has a version at least as new as that of every other device.
    async fn copy_object(&self, key: ObjectKey, own: Option<Timestamp>) -> Result<(), NodeError> {
        let Slice { tree, partition } = self.slice;
        // This fails unless the node uses the same map. Under an older one, the previous device may still accept writes.
        self.local.node.digests(self.local.device, tree, partition.into()).await?;
        let reads = self.other_devices()?.map(|device| async move {
            let version = device.node.read_object(device.device, key, false).await?;
            Ok::<_, NodeError>(version.map(|version| (version.stamp.ballot, device)))
        });
        let versions = try_join_all(reads).await?.into_iter().flatten();
        match versions.max_by_key(|(ballot, _)| *ballot).filter(|(ballot, _)| Some(*ballot) > own) {
            Some((_, source)) => {
                self.healer.copy(source, &self.local, vec![ItemKey::Object(key)]).await.map(drop)
            }
            None => Ok(()),
        }
    }
}

impl OnDemand {
    /// `None` unless the device is one of at most `max_replicas` replicas of the place.
    fn target(&self, device: DeviceIndex, tree: Tree, place: Place, max_replicas: usize) -> Option<Target> {
        let map = (self.map)();
        let local = Replica { node: map.node(&self.node)?.clone(), device };
        let partition = map.partition_of(tree, place).ok()?;
        let replicas = map.replicas(tree, partition).ok()?;
        if replicas.len() > max_replicas || !replicas.iter().any(|replica| replica.is(&local)) {
            return None;
        }
        let healer = Healer {
            map,
            clock: self.clock.clone(),
            // A client is waiting, so the repair rate does not apply.
            pace: Arc::new(Pace::new(u64::MAX)),
            // Only the regular pass completes unfinished writes.
            quiet: Duration::from_secs(u32::MAX.into()),
            turn: None,
            many: tokio::sync::Mutex::default(),
        };
        Some(Target { healer, local, slice: Slice { tree, partition } })
    }

    /// Copies an object's newest version to the device. `own` reads the ballot of the version that it has. Returns
    /// `false` if other replicas serve the object instead.
    pub async fn fetch_object(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        own: impl Future<Output = Result<Option<Timestamp>, NodeError>>,
    ) -> Result<bool, NodeError> {
        let Some(target) = self.target(device, Tree::Objects(key.policy), key.place(), 1) else {
            return Ok(false);
        };
        match timeout(TIMEOUT, target.copy_object(key, own.await?)).await {
            Ok(Ok(())) => Ok(true),
            result => {
                tracing::debug!(?key, ?result, "failed to fetch an object of a moving partition");
                Err(Share::no_vote())
            }
        }
    }

    /// Reads a block from any other device.
    pub async fn read_block(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Option<FragmentRead> {
        let target = self.target(device, Tree::Blocks(key.policy), key.place, 1)?;
        let reads = target
            .other_devices()
            .ok()?
            .map(|other| other.node.read_fragment(other.device, key, range.clone()));
        let reads: Vec<_> = reads.collect();
        if reads.is_empty() {
            return None;
        }
        timeout(TIMEOUT, select_ok(reads)).await.ok()?.ok().map(|(read, _)| read)
    }

    /// Backfills the partition of an account or container if it has at most `max_replicas`, and waits for that. After
    /// the timeout, the backfill continues in the background.
    pub async fn backfill(
        self: Arc<Self>,
        device: DeviceIndex,
        tree: Tree,
        place: Place,
        max_replicas: usize,
    ) {
        let Some(target) = self.target(device, tree, place, max_replicas) else { return };
        let mut running = {
            let mut backfills = self.backfills.lock();
            backfills.entry((device, target.slice)).or_insert_with(|| self.clone().spawn(target)).clone()
        };
        let _ = timeout(TIMEOUT, running.changed()).await;
    }

    fn spawn(self: Arc<Self>, target: Target) -> watch::Receiver<()> {
        let (running, receiver) = watch::channel(());
        tokio::spawn(async move {
            let (Target { healer, local, slice }, mut stop) = (target, self.stop.clone());
            let backfill = async {
                let _slot = self.slots.acquire().await;
                fill::one(&healer, &local, slice, &self.job).await
            };
            let result = tokio::select! {
                result = backfill => result,
                _ = stop.changed() => Err(Share::no_vote()),
            };
            if let Err(error) = result {
                tracing::debug!(?slice, %error, "failed to backfill a partition on demand");
            }
            self.backfills.lock().remove(&(local.device, slice));
            drop(running);
        });
        receiver
    }
}
