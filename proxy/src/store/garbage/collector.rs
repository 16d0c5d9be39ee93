//! The background job that scans a device for orphaned blocks: its schedule, rate limit and saved position.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::jobs::{Cursor, Job, JobKind, Jobs, LocalDevice, Pace, Tally, yielding};
use kodiak_storage_api::{BucketSet, Digest, ItemKey, Partition, Replica, ScanQuery, StorageNode, Tree};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{GRACE, Owners, Window};
use crate::store::{Store, StoreError};

/// From the end of a round to the next, and from the start to the first.
const REST: Duration = Duration::from_secs(3600);
/// Blocks of one page.
const PAGE: usize = 500;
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
            tokio::spawn(async move {
                tokio::select! {
                    _ = stop.changed() => {}
                    () = collector.keep() => {}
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
    async fn keep(&self) {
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
        loop {
            tokio::time::sleep(std::mem::replace(&mut rest, REST).max(PAUSE)).await;
            let collected = self.collect_all(GRACE, GarbageCursor::default(), &mut history).await;
            self.job.end(collected.as_ref().err().map(ToString::to_string));
            match collected {
                Ok(0) => {}
                Ok(blocks) => tracing::info!(blocks, "deleted orphaned blocks of interrupted uploads"),
                Err(error) => {
                    tracing::warn!(%error, "garbage collection interrupted; will resume later")
                }
            }
        }
    }

    /// Goes over the device, from where the last collection was interrupted, if it was; how many blocks were
    /// deleted.
    ///
    /// # Errors
    /// When a partition cannot be read. The others are still collected.
    pub async fn collect(&self, grace: Duration) -> Result<u64, StoreError> {
        let collected =
            self.collect_all(grace, self.cursor.load().unwrap_or_default(), &mut HashMap::new()).await;
        self.job.end(collected.as_ref().err().map(ToString::to_string));
        collected
    }

    /// Looks only at partitions that have changed since their `history`, and at each at most once per `grace`.
    async fn collect_all(
        &self,
        grace: Duration,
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
        let mut owners = Owners { known: HashMap::new(), since: Instant::now() };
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
            match self.partition(place, &mut window, &mut owners).await {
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
        self.keep_at(&GarbageCursor { after: None, ended: self.store.now() }, history).await;
        failure.map_or(Ok(deleted), Err)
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
            let found = self.store.collect_page(&self.local, blocks.collect(), window, owners).await?;
            metrics::counter!("kodiak_garbage_blocks_total").increment(found);
            self.job.count(Tally { changed: found, ..Tally::default() });
            deleted += found;
            match page.next {
                Some(next) => query.after = Some(next),
                None => return Ok(deleted),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use kodiak_storage_api::{Clock, DeviceIndex, ObjectPath};

    use super::*;
    use crate::store::fixture::{Fixture, POLICY, content};
    use crate::store::{NewObject, Precondition};

    const DAY: u64 = 24 * 3600 * 1_000_000;

    #[tokio::test]
    async fn a_block_is_checked_when_it_is_a_day_old_and_then_monthly() {
        let (day, system) = (Arc::new(AtomicU64::new(0)), Arc::new(Clock::system(1)));
        let (today, wall) = (day.clone(), system.clone());
        let confirmed = move || system.wall_micros() + today.load(Ordering::Relaxed) * DAY;
        let clock = Clock::with_confirmed(1, Arc::new(move || wall.wall_micros()), Arc::new(confirmed));
        let Fixture { store, node } = Fixture::with(|store| store.clock = Arc::new(clock)).await;
        let [early, late, kept] = ["early", "late", "kept"].map(|name| ObjectPath::new("a", "c", name));
        for path in [&early, &late, &kept] {
            let mut upload = store.upload(path.clone(), POLICY, true);
            upload.write(content(1, 300_000)).await.unwrap();
            store
                .commit(upload.finish().await.unwrap(), NewObject::default(), Precondition::None)
                .await
                .unwrap();
        }
        let device = LocalDevice { index: DeviceIndex(0), name: "d1".into(), folder: None };
        let collector = store.collector(&(node as _), &device, (&Jobs::new(store.shared_clock()), 1 << 30));
        let mut history = HashMap::new();
        let mut collect_on = async |number| {
            day.store(number, Ordering::Relaxed);
            collector.collect_all(GRACE, GarbageCursor::default(), &mut history).await.unwrap()
        };
        store.forget(&early, POLICY).await.unwrap();
        assert_eq!([collect_on(0).await, collect_on(2).await], [0, 1]);
        store.forget(&late, POLICY).await.unwrap();
        assert_eq!([collect_on(4).await, collect_on(29).await, collect_on(31).await], [0, 0, 1]);

        // A link whose listing of versions is gone.
        let id = kodiak_storage_api::VersionId(store.clock.now());
        let link = move |record: &mut kodiak_storage_api::ObjectRecord| {
            record.layout = kodiak_storage_api::Layout::Version(id);
            Ok(())
        };
        store.update_object(&kept, POLICY, link).await.unwrap();
        assert_eq!(collect_on(62).await, 0);
    }
}
