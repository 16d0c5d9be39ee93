//! The background job that scans a device for orphaned blocks: its schedule, rate limit and saved position.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::jobs::{Cursor, Job, JobKind, Jobs, LocalDevice, Pace, Tally, yielding};
use kodiak_storage_api::{BucketSet, Digest, ItemKey, Partition, Replica, ScanQuery, StorageNode, Tree};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::brake::DeviceBrake;
use super::review::Review;
use super::{GRACE, Owners, PAGE, Window};
use crate::store::{Store, StoreError};

/// From the end of a round to the next, and from the start to the first.
const REST: Duration = Duration::from_secs(3600);
/// Rest before each round, however long ago the last one was.
const PAUSE: Duration = Duration::from_secs(60);
/// How often a round keeps where it is.
const KEEP_EVERY: Duration = Duration::from_secs(30);

/// How often old blocks are checked again. One becomes an orphan only if its deletion was in doubt, or was lost.
const FULL_CHECK_EVERY: Duration = Duration::from_secs(30 * 24 * 3600);

/// The last collection in a partition. Times are in microseconds.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Checked {
    at: u64,
    /// The last collection that included old blocks.
    full_at: u64,
    /// Every block written before this was in use.
    decided: u64,
    /// The partition's digest, if no block was left undecided.
    digest: Option<Digest>,
}

/// A list, because JSON has no structured keys.
type History = Vec<((Tree, Partition), Checked)>;

/// What a scan does with the orphans that it finds.
#[derive(Clone, Copy)]
enum Action<'a> {
    Mark(&'a DeviceBrake),
    Delete,
}

/// Where a collection goes on, and when the last one ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GarbageCursor {
    /// The last partition that was looked at by the collection under way; none between two.
    after: Option<(Tree, Partition)>,
    /// Second since 1970.
    ended: u64,
}

/// Who collects the garbage of a device.
pub struct Collector {
    store: Arc<Store>,
    local: Replica,
    job: Arc<Job>,
    pace: Pace,
    cursor: Cursor<GarbageCursor>,
    history: Cursor<History>,
}

impl Store {
    /// Collects garbage on devices of the node in this process until `stop` changes, each looking at no more than
    /// `rate` blocks a second.
    pub fn run_garbage_collection(
        self: &Arc<Self>,
        node: &Arc<dyn StorageNode>,
        devices: &[LocalDevice],
        (jobs, rate): (&Jobs, u64),
        stop: &watch::Receiver<bool>,
    ) {
        for device in devices {
            let (collector, mut stop) = (self.collector(node, device, (jobs, rate)), stop.clone());
            let device = device.clone();
            tokio::spawn(async move {
                tokio::select! {
                    _ = stop.changed() => {}
                    () = collector.keep(&device) => {}
                }
            });
        }
    }

    /// Who collects the garbage of a device.
    pub fn collector(
        self: &Arc<Self>,
        node: &Arc<dyn StorageNode>,
        device: &LocalDevice,
        (jobs, rate): (&Jobs, u64),
    ) -> Collector {
        Collector {
            store: self.clone(),
            local: Replica { node: node.clone(), device: device.index },
            job: jobs.job(JobKind::Garbage, &device.name, rate),
            pace: Pace::new(rate),
            cursor: Cursor::new(device.folder.as_deref(), "garbage"),
            history: Cursor::new(device.folder.as_deref(), "garbage-checked"),
        }
    }
}

impl Collector {
    async fn keep(&self, device: &LocalDevice) {
        let (kept, mut history) =
            (self.cursor.load(), HashMap::from_iter(self.history.load().unwrap_or_default()));
        let mut rest = match kept {
            // A restart has interrupted it.
            Some(GarbageCursor { after: Some(_), .. }) => Duration::ZERO,
            Some(kept) => {
                REST.saturating_sub(Duration::from_secs(self.store.now().saturating_sub(kept.ended)))
            }
            None => REST,
        };
        let mut at = GarbageCursor { after: None, ended: kept.map_or(0, |kept| kept.ended) };
        let brake = self.store.open_brake(device, at.ended);
        loop {
            tokio::select! {
                () = tokio::time::sleep(std::mem::replace(&mut rest, REST).max(PAUSE)) => {}
                () = brake.wake.notified() => {}
            }
            let collected = self.pass(&brake, &mut at, &mut history).await;
            match collected {
                Ok(0) => {}
                Ok(blocks) => tracing::info!(blocks, "deleted orphaned blocks of interrupted uploads"),
                Err(error) => {
                    tracing::warn!(%error, "garbage collection interrupted; will resume later")
                }
            }
        }
    }

    /// Marks new orphans and deletes those that are due. Returns how many blocks were deleted.
    async fn pass(
        &self,
        brake: &DeviceBrake,
        at: &mut GarbageCursor,
        history: &mut HashMap<(Tree, Partition), Checked>,
    ) -> Result<u64, StoreError> {
        let mut review = Review {
            store: &self.store,
            local: &self.local,
            brake,
            pace: &self.pace,
            owners: Owners::new(Some(self.local.clone())),
            now: 0,
            deleted: 0,
            fault: self.probe().await,
        };
        self.job.begin(None);
        let mut result = Ok(());
        if review.fault.is_none() {
            let scanned = self.collect_all(GRACE, Action::Mark(brake), *at, history).await;
            review.now = self.store.clock.confirmed_micros();
            result = scanned.and(Box::pin(review.run()).await);
        }

        let Review { deleted, fault, .. } = review;
        self.count(deleted);
        self.job.end(fault.clone().or(result.as_ref().err().map(ToString::to_string)));
        *brake.fault.lock() = fault;
        // The marks come first, because a cursor that is newer makes them count as outdated.
        at.ended = self.store.now();
        brake.save(at.ended).await;
        self.keep_at(at, history).await;
        result.map(|()| deleted)
    }

    /// Describes a policy whose records on this device the node fails to find. Each check of a block probes again for itself.
    async fn probe(&self) -> Option<String> {
        for (policy, label) in self.store.policies().iter() {
            if Box::pin(self.store.finds_records(policy, std::slice::from_ref(&self.local))).await
                == Some(false)
            {
                return Some(format!("this node cannot find the stored objects of policy {}", label.name));
            }
        }
        None
    }

    /// Deletes the device's orphans at once, from where the last collection was interrupted, if it was. Returns how many
    /// blocks were deleted. Unlike the background job, it does not wait, judge their share or ask another node.
    ///
    /// # Errors
    /// When a partition cannot be read. The others are still collected.
    pub async fn collect(&self, grace: Duration) -> Result<u64, StoreError> {
        let mut history = HashMap::new();
        let at = self.cursor.load().unwrap_or_default();
        let collected = self.collect_all(grace, Action::Delete, at, &mut history).await;
        self.keep_at(&GarbageCursor { after: None, ended: self.store.now() }, &history).await;
        self.job.end(collected.as_ref().err().map(ToString::to_string));
        collected
    }

    /// Looks only at partitions that have changed since their `history`, and at each at most once per `grace`.
    async fn collect_all(
        &self,
        grace: Duration,
        action: Action<'_>,
        mut at: GarbageCursor,
        history: &mut HashMap<(Tree, Partition), Checked>,
    ) -> Result<u64, StoreError> {
        let (map, local) = (self.store.current_map(), &self.local);
        let mut places = Vec::new();
        for tree in map.trees().into_iter().filter(|tree| matches!(tree, Tree::Blocks(_))) {
            let held = local.node.digests(local.device, tree, map.partitions(tree)?).await?;
            places.extend(held.into_iter().map(|(partition, digest)| ((tree, partition), digest)));
        }
        places.sort_unstable_by_key(|(place, _)| *place);
        history.retain(|known, _| places.binary_search_by_key(known, |(place, _)| *place).is_ok());
        let left = places.partition_point(|(place, _)| at.after.is_some_and(|after| *place <= after));
        self.job.begin(Some(places.len() as u64));
        self.job.advance(left as u64);
        let mut owners = Owners::new(Some(local.clone()));
        let (mut deleted, mut kept) = (0, Instant::now());
        let (now, grace, mut failure) = (self.store.clock.confirmed_micros(), grace.as_micros() as u64, None);
        for (place, digest) in places.into_iter().skip(left).filter(|_| now > 0) {
            self.job.advance(1);
            let is_recent = |last: &Checked| {
                last.at <= now && now.saturating_sub(last.full_at) < FULL_CHECK_EVERY.as_micros() as u64
            };
            let last = history.get(&place).copied().filter(is_recent);
            if last.is_some_and(|last| last.digest == Some(digest) || now - last.at < grace) {
                continue;
            }
            let written = last.map_or(0, |last| last.decided)..now.saturating_sub(grace);
            let mut window = Window { written, undecided: u64::MAX };
            match self.partition(place, action, &mut window, &mut owners).await {
                Ok(found) => deleted += found,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            }
            history.insert(
                place,
                Checked {
                    at: now,
                    full_at: last.map_or(now, |last| last.full_at),
                    decided: window.undecided.min(window.written.end),
                    digest: (window.undecided == u64::MAX).then_some(digest),
                },
            );
            at.after = Some(place);
            if kept.elapsed() >= KEEP_EVERY {
                kept = Instant::now();
                self.keep_at(&at, history).await;
            }
        }
        failure.map_or(Ok(deleted), Err)
    }

    fn count(&self, deleted: u64) {
        metrics::counter!("kodiak_garbage_blocks_total").increment(deleted);
        self.job.count(Tally { changed: deleted, ..Tally::default() });
    }

    async fn keep_at(&self, at: &GarbageCursor, history: &HashMap<(Tree, Partition), Checked>) {
        if let Err(error) =
            self.history.save(&Vec::from_iter(history.clone())).await.and(self.cursor.save(at).await)
        {
            tracing::warn!(%error, "failed to save the garbage collection position");
        }
    }

    async fn partition(
        &self,
        (tree, partition): (Tree, Partition),
        action: Action<'_>,
        window: &mut Window,
        owners: &mut Owners,
    ) -> Result<u64, StoreError> {
        let mut deleted = 0;
        let mut query = ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit: PAGE };
        loop {
            let page = yielding(|| self.local.node.scan(self.local.device, query.clone())).await?;
            self.pace.take(page.items.len()).await;
            let blocks = page.items.into_iter().filter_map(|item| match item.key {
                ItemKey::Block(key) => Some(key),
                _ => None,
            });
            let blocks = Vec::from_iter(blocks);
            let orphans = self.store.find_orphans(&self.local, &blocks, window, owners).await?;
            match action {
                Action::Mark(brake) => {
                    let now = self.store.clock.confirmed_micros();
                    // A mark needs a confirmed time. The next scan finds the block again.
                    if now > 0 {
                        let mut marks = brake.marks.lock();
                        orphans.into_iter().for_each(|(key, len)| marks.add(key, len, now));
                    }
                }
                Action::Delete => {
                    let keys = orphans.into_iter().map(|(key, _)| key).collect();
                    let gone = self.store.delete_orphans(&self.local, keys).await?.len() as u64;
                    self.count(gone);
                    deleted += gone;
                }
            }
            match page.next {
                Some(next) => query.after = Some(next),
                None => return Ok(deleted),
            }
        }
    }
}

#[cfg(test)]
mod tests;
