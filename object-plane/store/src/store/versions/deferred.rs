//! Folds the journal records of small PUTs after the response, on a standalone node.
//!
//! - A key is queued before its commit and leaves the queue after its fold, both under the key's version lock.
//! - A key is queued only while a durable list names its bucket, so the next start finds what a crash has left.
//!
//! `docs/design/versioning.md` says why a cluster cannot do this.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::{Layout, ListQuery, ObjectPath, PolicyIndex};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::fold::OnFull;
use super::is_null;
use super::journal::{KeyState, Step};
use super::list_pending::is_pending;
use crate::store::object_lock::has_object_lock;
use crate::store::transfer::{has_replication, is_importing};
use crate::store::{Store, StoreError};

/// The hidden account whose header [`BUCKETS`] lists the buckets that may have queued keys, as JSON.
const ACCOUNT: &str = "\0folds";
const BUCKETS: &str = "x-account-sysmeta-buckets";

const MAX_BUCKETS: usize = 16;
pub(super) const MAX_KEYS: usize = 128;
/// With [`MAX_KEYS`], this bounds what the queue can take from a full disk's reserve.
pub(super) const MAX_BYTES: u64 = 16 << 10;
const CONCURRENT_FOLDS: usize = 32;
const PAGE: usize = 1000;

/// Lets one client's folds share their syncs. Otherwise each commit would wait behind the previous fold.
const BATCH_DELAY: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Each attempt at recovery scans whole listings.
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(3600);
/// How long a bucket stays on the list after its last small PUT.
const IDLE: Duration = Duration::from_secs(10);
/// How long recovery may delay a start, and the queue a shutdown.
const MAX_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(in crate::store) struct DeferredFolds {
    state: RwLock<State>,
    has_work: Notify,
    worker: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct State {
    is_enabled: bool,
    /// While a queued fold fails, PUTs fold before the response, so that their clients get the error.
    is_failing: bool,
    keys: BTreeMap<ObjectPath, PolicyIndex>,
    /// By container path.
    buckets: BTreeMap<String, Bucket>,
    /// Whether the durable list may differ from `buckets`.
    needs_save: bool,
}

struct Bucket {
    last_put: Instant,
    is_saved: bool,
}

impl DeferredFolds {
    /// Whether the key's journal record may be the only copy of an acknowledged version.
    pub(in crate::store) fn contains(&self, path: &ObjectPath) -> bool {
        self.state.read().keys.contains_key(path)
    }

    /// Returns whether the key was queued.
    fn push(&self, path: &ObjectPath, policy: PolicyIndex) -> bool {
        let mut state = self.state.write();
        if !state.is_enabled || state.is_failing || state.keys.len() >= MAX_KEYS {
            return false;
        }
        self.has_work.notify_one();

        let Some(bucket) = state.buckets.get_mut(path.container_path()) else {
            if state.buckets.len() < MAX_BUCKETS {
                let bucket = Bucket { last_put: Instant::now(), is_saved: false };
                state.buckets.insert(path.container_path().to_owned(), bucket);
                state.needs_save = true;
            }
            return false;
        };
        bucket.last_put = Instant::now();
        if !bucket.is_saved {
            return false;
        }
        state.keys.insert(path.clone(), policy);
        true
    }

    fn queued(&self, is_wanted: impl Fn(&ObjectPath) -> bool) -> Vec<(ObjectPath, PolicyIndex)> {
        let state = self.state.read();
        let wanted = state.keys.iter().filter(|(path, _)| is_wanted(path));
        wanted.map(|(path, policy)| (path.clone(), *policy)).collect()
    }

    /// Drops idle buckets, and returns the list if it must be saved.
    fn changed_buckets(&self) -> Option<Vec<String>> {
        let mut state = self.state.write();
        let State { is_enabled, keys, buckets, needs_save, .. } = &mut *state;
        let before = buckets.len();
        buckets.retain(|name, bucket| {
            let is_active = *is_enabled && bucket.last_put.elapsed() < IDLE;
            is_active || keys.keys().any(|path| path.container_path() == name.as_str())
        });
        (std::mem::take(needs_save) || buckets.len() < before).then(|| buckets.keys().cloned().collect())
    }
}

impl KeyState {
    /// Whether the change only adds a current version that is small, has no blocks and does not expire.
    pub(super) fn is_small_put(&self) -> bool {
        let [Step::Add(id, record)] = &self.steps[..] else { return false };
        self.linked() == Some(*id)
            && self.expiry().is_none()
            && !is_null(record)
            && record.layout == Layout::Inline
            && record.size <= MAX_BYTES
    }
}

impl Store {
    /// Completes the versioned PUTs that a crash has interrupted, and then acknowledges small ones at their commit.
    /// Call it once, and only if no other process uses this store's devices.
    pub async fn start_deferred_folds(self: &Arc<Self>) {
        let (recovering, recovered) = oneshot::channel::<()>();
        let store = self.clone();
        let worker = tokio::spawn(async move {
            let mut result = store.recover_folds().await;
            drop(recovering);

            let mut delay = RETRY_DELAY;
            while let Err(error) = result {
                store.folds.state.write().is_failing = true;
                tracing::warn!(%error, "failed to recover journal records; will retry");
                sleep(delay).await;
                delay = MAX_RECOVERY_DELAY.min(delay * 2);
                result = store.recover_folds().await;
            }
            store.folds.state.write().is_failing = false;
            store.run_folds().await;
        });
        *self.folds.worker.lock() = Some(worker);
        let _ = timeout(MAX_WAIT, recovered).await;
    }

    /// Ends [`Store::start_deferred_folds`] and drains its queue. The next start completes what fails here.
    pub async fn stop_deferred_folds(&self) {
        let worker = self.folds.worker.lock().take();
        if let Some(worker) = worker {
            worker.abort();
            let _ = worker.await;
        }
        self.folds.state.write().is_enabled = false;
        if !matches!(timeout(MAX_WAIT, Box::pin(self.fold_queue())).await, Ok(Ok(()))) {
            tracing::info!("failed to fold all journal records; the next start completes them");
        }
    }

    /// Whether an acknowledged PUT cannot be folded now.
    pub fn has_failing_folds(&self) -> bool {
        self.folds.state.read().is_failing
    }

    /// Call this before reading a bucket's totals, which count a version twice during its fold.
    #[doc(hidden)]
    pub async fn finish_folds(&self, account: &str, container: &str) {
        let keys = self.folds.queued(|path| path.account() == account && path.container() == container);
        if let Err(error) = Box::pin(self.fold_keys(keys, OnFull::UseReserve)).await {
            tracing::debug!(%error, "failed to fold a journal record; the bucket's size may be too high");
        }
    }

    /// Returns whether the fold of `next` was queued. The caller holds the version lock until it has committed.
    pub(super) async fn defer_fold(&self, next: &KeyState) -> Result<bool, StoreError> {
        let is_enabled = self.folds.state.read().is_enabled;
        if !is_enabled || !next.is_small_put() || self.has_other_nodes() {
            return Ok(false);
        }
        let bucket = self.container_record(next.path.account(), next.path.container()).await?;
        if has_object_lock(&bucket)
            || has_replication(&bucket)
            || is_importing(&bucket)
            || self.may_have_quota(&bucket).await
        {
            return Ok(false);
        }

        // An unversioned write holds this lock. It either ends before the commit, or finds the key in the queue.
        let hash = self.map().object(&next.path, next.policy)?.hash;
        let _lock = self.locks.lock(hash).await;
        Ok(self.folds.push(&next.path, next.policy))
    }

    /// Also closes the queue. Other disks may still accept journal records, whose folds would use up this reserve.
    pub(super) async fn apply_queued_in_reserve(&self, key: &KeyState) -> Result<KeyState, StoreError> {
        let was_enabled = std::mem::take(&mut self.folds.state.write().is_enabled);
        if was_enabled {
            tracing::info!("a disk is full; small versioned PUTs are slower until a restart");
        }
        self.apply_in_reserve(&key.path, key.policy).await
    }

    async fn run_folds(&self) {
        loop {
            let _ = timeout(IDLE, self.folds.has_work.notified()).await;
            sleep(BATCH_DELAY).await;
            while let Err(error) = self.fold_queue().await {
                tracing::debug!(%error, "failed to fold queued journal records; will retry");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    pub(super) async fn fold_queue(&self) -> Result<(), StoreError> {
        let keys = self.folds.queued(|_| true);
        let folded = self.fold_keys(keys, OnFull::UseReserve).await;
        let was_failing = std::mem::replace(&mut self.folds.state.write().is_failing, folded.is_err());
        if !was_failing && let Err(error) = &folded {
            tracing::warn!(%error, "failed to complete a versioned PUT; will retry. Run `kodiak status`");
        }
        self.save_fold_buckets().await.and(folded)
    }

    async fn fold_keys(
        &self,
        keys: Vec<(ObjectPath, PolicyIndex)>,
        on_full: OnFull,
    ) -> Result<(), StoreError> {
        let folds = stream::iter(keys).map(|(path, policy)| self.fold_key(path, policy, on_full));
        let results: Vec<_> = folds.buffer_unordered(CONCURRENT_FOLDS).collect().await;
        results.into_iter().collect()
    }

    async fn fold_key(
        &self,
        path: ObjectPath,
        policy: PolicyIndex,
        on_full: OnFull,
    ) -> Result<(), StoreError> {
        let hash = self.map().object(&path, policy)?.hash;
        let _turn = self.version_locks.lock(hash).await;

        // Any other change has applied the queued one before its own commit.
        let key = self.read_key(&path, policy, true).await.map_err(|error| error.about(&path))?;
        if key.is_small_put() {
            match Box::pin(self.fold_acknowledged(key, on_full)).await {
                // Without a container, the account has been deleted.
                Ok(()) | Err(StoreError::NoContainer) => {}
                Err(error) => return Err(error),
            }
        }
        self.folds.state.write().keys.remove(&path);
        Ok(())
    }

    async fn save_fold_buckets(&self) -> Result<(), StoreError> {
        let Some(names) = self.folds.changed_buckets() else { return Ok(()) };
        let json = serde_json::Value::from(names.clone()).to_string();
        let saved = self.create_account(ACCOUNT, vec![(BUCKETS.into(), json)]).await;

        let mut state = self.folds.state.write();
        state.needs_save |= saved.is_err();
        saved?;
        for (name, bucket) in &mut state.buckets {
            bucket.is_saved = names.contains(name);
        }
        Ok(())
    }

    pub(super) async fn saved_fold_buckets(&self) -> Result<Vec<String>, StoreError> {
        let info = match self.account(ACCOUNT).await {
            Err(StoreError::NoAccount) => return Ok(Vec::new()),
            info => info?,
        };
        serde_json::from_str(info.directory.header(BUCKETS).unwrap_or("[]")).map_err(|error| {
            StoreError::Corrupt(format!("the list of buckets to recover is invalid: {error}"))
        })
    }

    /// Folds what an earlier process had queued, and then enables the queue. One failure does not stop the scan.
    pub(super) async fn recover_folds(&self) -> Result<(), StoreError> {
        let names = self.saved_fold_buckets().await?;
        let mut result = Ok(());
        for name in &names {
            let (account, container) = name.split_once('/').unwrap_or_default();
            match self.fold_bucket(account, container).await {
                Ok(()) | Err(StoreError::NoContainer) => {}
                Err(error) => result = Err(error),
            }
        }
        result?;

        let mut state = self.folds.state.write();
        state.needs_save = !names.is_empty();
        state.is_enabled = true;
        Ok(())
    }

    async fn fold_bucket(&self, account: &str, container: &str) -> Result<(), StoreError> {
        let policy = self.container_record(account, container).await?.policy;
        let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
        let mut result = Ok(());
        loop {
            let page = self.list_stored(account, container, query.clone()).await?;
            let keys: Vec<_> = page
                .entries
                .iter()
                .filter(|entry| is_pending(entry))
                .map(|entry| (ObjectPath::new(account, container, entry.name()), policy))
                .collect();
            result = self.fold_keys(keys, OnFull::KeepJournal).await.and(result);

            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            if !page.truncated || query.marker.is_none() {
                return result;
            }
        }
    }
}
