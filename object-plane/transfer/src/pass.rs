//! A pass over the keys of a listing, with bounded memory and a saved position.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use kodiak_storage_api::{Directory, Row, budget};
use kodiak_store::store::transfer::Listed;
use kodiak_store::store::{Store, StoreError, VersionEntry, VersionMarker, VersionQuery, Versioning};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::check::{Checks, Finding};
use super::job::{Job, POLL};
use super::remote::Result;
use super::table::PAGE;
use super::{RemoteBucket, RemoteQuery, names};

/// How far a pass gets ahead of its slowest key.
const WINDOW: usize = 1024;
/// A key with more versions is listed again when its turn comes.
const KEPT_VERSIONS: u64 = 32;
const MAX_PROBLEMS: usize = 1000;
const MAX_REASON: usize = 300;
const OUT_OF_ORDER: &str = "the source lists this key out of order, so others can be missing. Connect to the source \
                            without a gateway, or copy the bucket with a tool such as rclone";
/// Larger transfers have slots of their own, so that small ones pass them.
pub(super) const SMALL: u64 = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Problem {
    pub(super) key: String,
    pub(super) reason: String,
}

impl Problem {
    pub(super) fn new(key: &str, reason: &str) -> Problem {
        Problem { key: key.to_owned(), reason: reason.chars().take(MAX_REASON).collect() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pass {
    /// Unique within its job.
    pub(super) number: u64,
    pub(super) done: bool,
    pub(super) keys: u64,
    pub(super) versions: u64,
    pub(super) bytes: u64,
    /// Unlike `bytes`, it includes downloads that have not ended.
    pub(super) received: u64,
    pub(super) problem_count: u64,
    pub(super) problems: Vec<Problem>,
    /// Microseconds since 1970 at which it became due.
    pub(super) since: u64,
    /// The number of listings that it has completed. Only the first, and hidden keys, count towards the totals.
    pub(super) stage: u8,
    pub(super) position: Option<String>,
    pub(super) repair: bool,
    /// Whether a verification reads both sides. An older node that takes the job over drops this field.
    pub(super) deep: bool,
    pub(super) checks: Checks,
    /// The versions that are not copied, because that could undo a delete at the destination.
    pub(super) left_out_count: u64,
    pub(super) left_out: Vec<Problem>,
    /// Whether an import's source can have keys that it does not list. A report clears it if the scans are complete.
    pub(super) may_hide_keys: bool,
}

/// One key of a listing.
#[derive(Default)]
pub(super) struct Key {
    pub(super) name: String,
    pub(super) count: u64,
    pub(super) bytes: u64,
    /// Newest first. Empty if there are too many.
    pub(super) versions: Vec<Listed>,
    /// Whether a remote has listed it after a greater key.
    pub(super) is_out_of_order: bool,
}

pub(super) type Keys = BoxStream<'static, Result<Key>>;

/// Limits this node's concurrent transfers with one remote.
pub(super) struct Slots {
    small: Semaphore,
    large: Semaphore,
}

impl Default for Slots {
    fn default() -> Slots {
        Slots {
            small: Semaphore::new(budget::scaled(48).max(8)),
            large: Semaphore::new(budget::scaled(8).max(2)),
        }
    }
}

impl Slots {
    pub(super) async fn take(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        if bytes > SMALL { &self.large } else { &self.small }.acquire().await.ok()
    }
}

pub(super) fn remote_keys(remote: Arc<dyn RemoteBucket>, versions: bool, after: Option<String>) -> Keys {
    let first = RemoteQuery { versions, after, limit: PAGE, ..RemoteQuery::default() };
    let pages = stream::try_unfold((remote, Some(first)), |(remote, query)| async move {
        let Some(query) = query else { return Ok(None) };
        let page = remote.list(&query).await?;
        let next = page.next.map(|token| RemoteQuery { token: Some(token), ..query });
        Ok(Some((page.objects, (remote, next))))
    });
    let mut previous = String::new();
    let check_order = move |key: Key| {
        let is_out_of_order = key.name < previous;
        previous.clone_from(&key.name);
        Key { is_out_of_order, ..key }
    };
    by_key(pages.boxed()).map_ok(check_order).boxed()
}

/// The keys of this store's own versions whose listing entries are `wanted`. With `with_source`, also those of an
/// import's source.
pub(super) fn local_keys(
    store: &Arc<Store>,
    bucket: &Arc<Directory>,
    after: Option<String>,
    with_source: bool,
    wanted: fn(&Row) -> bool,
) -> Keys {
    let (store, bucket) = (store.clone(), bucket.clone());
    let marker = after.map(|key| (key, VersionMarker::Name));
    let pages = stream::try_unfold(Some(marker), move |marker| {
        let (store, bucket) = (store.clone(), bucket.clone());
        async move {
            let Some(marker) = marker else { return Ok(None) };
            let (query, versioning) =
                (VersionQuery { marker, limit: PAGE, ..Default::default() }, Versioning::of(&bucket));
            let page = match with_source {
                true => store.list_versions(names(&bucket), versioning, &query).await?,
                false => store.list_own_versions(names(&bucket), versioning, &query).await?,
            };
            let (mut listed, mut last) = (Vec::new(), None);
            for entry in page.entries {
                let VersionEntry::Version(version) = entry else { continue };
                if wanted(&version.row) {
                    listed.push(Listed {
                        key: version.row.name.clone(),
                        size: version.row.size(),
                        ..Listed::default()
                    });
                }
                last = Some((version.row.name, version.id.map_or(VersionMarker::Null, VersionMarker::Id)));
            }
            Ok(Some((listed, page.truncated.then_some(last))))
        }
    });
    by_key(pages.boxed())
}

fn by_key(pages: BoxStream<'static, Result<Vec<Listed>>>) -> Keys {
    let versions = pages.map_ok(|page| stream::iter(page).map(Result::Ok)).try_flatten().boxed().fuse();
    let keys = stream::try_unfold((versions, None::<Listed>), |(mut versions, mut next)| async move {
        if next.is_none() {
            next = versions.try_next().await?;
        }
        let Some(first) = &next else { return Ok(None) };
        let mut key = Key { name: first.key.clone(), ..Key::default() };
        while let Some(listed) = next.take_if(|listed| listed.key == key.name) {
            key.count += 1;
            key.bytes = key.bytes.saturating_add(listed.size);
            key.versions.push(listed);
            if key.count > KEPT_VERSIONS {
                key.versions.clear();
            }
            next = versions.try_next().await?;
        }
        Ok(Some((key, (versions, next))))
    });
    keys.boxed()
}

impl Job {
    /// Runs one stage of a pass. `visit` returns what is wrong with a key. Its errors interrupt the pass.
    pub(super) async fn visit_keys(
        &self,
        pass: &mut Pass,
        keys: Keys,
        visit: impl Fn(Key) -> BoxFuture<'static, Result<Finding>> + Send + Sync,
    ) -> Result<()> {
        let start = |key: Key| {
            let (name, count, bytes) = (key.name.clone(), key.count, key.bytes);
            // Not an error, because the pass would then resume after this key.
            let disorder = key.is_out_of_order.then(|| OUT_OF_ORDER.to_owned());
            // The set ends its task if the pass is dropped.
            let mut task = JoinSet::new();
            task.spawn(visit(key));
            async move {
                let joined = task.join_next().await.and_then(|joined| joined.ok());
                let finding =
                    joined.ok_or_else(|| StoreError::Unavailable("a transfer task failed".into()))??;
                Result::Ok((name, count, bytes, Finding { problem: disorder.or(finding.problem), ..finding }))
            }
        };
        let mut visited = keys.map_ok(start).map(|started| async { started?.await }).buffered(WINDOW).boxed();
        // Both futures stay polled. One that paused within a call to this node would block a change of the map.
        let mut saving = sleep(POLL).boxed();
        loop {
            let next = tokio::select! {
                biased;
                () = &mut saving => {
                    pass.received += self.received.swap(0, Ordering::Relaxed);
                    saving = self.checkpoint(pass.clone()).boxed();
                    continue;
                }
                next = visited.next() => next,
            };
            let (key, count, bytes, Finding { problem, checks, left_out, unlisted }) = match next {
                Some(Ok(visited)) => visited,
                Some(Err(error)) => {
                    drop((visited, saving));
                    return self.save(pass).await.and(Err(error));
                }
                None => break,
            };
            pass.checks += checks;
            pass.versions += unlisted.versions;
            pass.bytes = pass.bytes.saturating_add(unlisted.bytes);
            for id in left_out {
                tracing::info!(bucket = self.bucket, ?key, %id, "a version is not copied, because that could undo a delete");
                pass.left_out_count += 1;
                pass.left_out.push(Problem::new(&key, &format!("version {id}")));
                pass.left_out.truncate(MAX_PROBLEMS);
            }
            if pass.stage == 0 {
                pass.keys += 1;
                pass.versions += count;
                pass.bytes = pass.bytes.saturating_add(bytes);
            }
            if let Some(reason) = problem.filter(|_| pass.problems.iter().all(|known| known.key != key)) {
                tracing::warn!(bucket = self.bucket, ?key, ?reason, "a key differs from the remote bucket");
                pass.problem_count += 1;
                pass.problems.push(Problem::new(&key, &reason));
                pass.problems.truncate(MAX_PROBLEMS);
            }
            pass.position = Some(key);
        }
        (pass.stage, pass.position) = (pass.stage + 1, None);
        Ok(())
    }

    async fn checkpoint(&self, pass: Pass) {
        // A failure must not end the transfers in flight. The next save includes this progress.
        let _ = self.save(&pass).await;
        sleep(POLL).await;
    }

    /// Stores the progress of a pass, unless another has replaced it.
    pub(super) async fn save(&self, pass: &Pass) -> Result<()> {
        let saved = self.update(|state| {
            for stored in state.pass.iter_mut().chain(&mut state.verification) {
                if (stored.number, stored.since) == (pass.number, pass.since)
                    && !stored.done
                    && stored != pass
                {
                    stored.clone_from(pass);
                    state.error = None;
                }
            }
        });
        Ok(saved.await.map(drop)?)
    }
}
