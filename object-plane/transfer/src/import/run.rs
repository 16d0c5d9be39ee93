//! The background job of an import: count, copy, and on request verify and finish.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use kodiak_storage_api::jobs::Pace;
use kodiak_storage_api::{Directory, Row};
use kodiak_store::store::StoreError;
use kodiak_store::store::transfer::{IMPORT, ORIGIN, STUB};
use tokio::time::sleep;

use super::copy::Options;
use super::verify::NO_CONTENT;
use super::{Import, Importer, end};
use crate::TransferError;
use crate::check::{Comparison, Finding};
use crate::job::{Job, POLL, State, Total};
use crate::pass::{Key, Pass, Problem, Slots, local_keys, remote_keys};
use crate::remote::Result;

const RETRY: Duration = Duration::from_secs(1);
/// Failures of one key, while the source responds, before the pass goes on without it.
const ATTEMPTS: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Copy,
    /// A source can serve keys that it does not list.
    CopyStubs,
    /// The keys that a scan of the source's drives has found.
    CopyUnlisted,
    Verify,
    FindStubs,
    FindDeleted,
    VerifyUnlisted,
}

struct Worker {
    importer: Importer,
    slots: Arc<Slots>,
    options: Options,
    state: State,
}

/// Runs until it is dropped.
pub(crate) async fn run(job: &Job, bucket: &Arc<Directory>, import: &Arc<Import>, slots: Arc<Slots>) {
    let importer = Importer { store: job.store.clone(), bucket: bucket.clone(), import: import.clone() };
    loop {
        if let Err(error) = step(job, &importer, &slots).await {
            job.set_error(Some(error.to_string())).await;
            sleep(RETRY).await;
        }
    }
}

async fn step(job: &Job, importer: &Importer, slots: &Arc<Slots>) -> Result<()> {
    let (state, _) = job.read().await?;
    if state.is_finished || state.is_verified() {
        end(job, &importer.bucket).await?;
    }
    let (pass, stages) = match (state.due_pass(), state.due_verification()) {
        (Some(pass), _) if !state.is_finished => {
            (pass, &[Stage::Copy, Stage::CopyStubs, Stage::CopyUnlisted][..])
        }
        (_, Some(pass)) if !state.is_finished => {
            (pass, &[Stage::Verify, Stage::FindStubs, Stage::FindDeleted, Stage::VerifyUnlisted][..])
        }
        _ => {
            sleep(POLL).await;
            return Ok(());
        }
    };
    let pace = (state.rate > 0).then(|| Arc::new(Pace::new(state.rate)));
    let options = Options {
        pace,
        received: job.received.clone(),
        ignore_checksum: state.ignore_checksum,
        oldest_scan: state.oldest_scan(),
    };
    let worker =
        Arc::new(Worker { importer: importer.clone(), slots: slots.clone(), options, state: state.clone() });
    let count = async {
        while worker.count(job).await.is_err() {
            sleep(RETRY).await;
        }
        Ok(())
    };
    let work = futures_util::future::try_join(count, worker.run(job, pass.clone(), stages));
    let command = |state: &State| {
        // A verification that is only queued must not interrupt the copy.
        let verification = state.verification.as_ref().filter(|_| state.due_pass().is_none());
        let copy = state.pass.as_ref().map(|pass| pass.number);
        (state.rate, state.ignore_checksum, copy, verification.map(|pass| pass.since))
    };
    job.while_unchanged(&state, command, async { work.await.map(drop) }).await
}

impl Worker {
    async fn count(&self, job: &Job) -> Result<()> {
        if self.state.total.is_some() {
            return Ok(());
        }
        let mut keys = remote_keys(self.importer.source()?, self.importer.import.has_versions, None);
        let mut total = Total::default();
        while let Some(key) = keys.try_next().await? {
            total =
                Total { versions: total.versions + key.count, bytes: total.bytes.saturating_add(key.bytes) };
        }
        Ok(job.update(|state| state.total = Some(total)).await.map(drop)?)
    }

    async fn run(self: &Arc<Self>, job: &Job, mut pass: Pass, stages: &[Stage]) -> Result<()> {
        let Importer { store, bucket, import } = &self.importer;
        let copied = self.state.pass.as_ref().filter(|pass| pass.number == 1).map(|pass| pass.versions);
        while let Some(&stage) = stages.get(usize::from(pass.stage)) {
            let local =
                |wanted: fn(&Row) -> bool| local_keys(store, bucket, pass.position.clone(), false, wanted);
            let keys = match stage {
                Stage::Copy | Stage::Verify => {
                    remote_keys(self.importer.source()?, import.has_versions, pass.position.clone())
                }
                Stage::CopyStubs | Stage::FindStubs => local(|row| row.extra(STUB).is_some()),
                Stage::FindDeleted if Some(pass.versions) == copied && pass.problem_count == 0 => {
                    stream::empty().boxed()
                }
                Stage::FindDeleted => local(|row| row.extra(ORIGIN) == Some(IMPORT)),
                Stage::CopyUnlisted | Stage::VerifyUnlisted => {
                    self.importer.unlisted_keys(pass.position.clone()).await?
                }
            };
            let is_deep = pass.deep;
            job.visit_keys(&mut pass, keys, |key| {
                self.clone().visit(stage, key, Comparison::new(is_deep)).boxed()
            })
            .await?;
        }

        pass.may_hide_keys = pass.versions > 0 && self.importer.source()?.hides_keys().await?;
        // Without any scan the import ends, as in release 0.3.0, and its report says what was not checked.
        if pass.may_hide_keys
            && stages.contains(&Stage::Verify)
            && let Some(gap) = self.state.scans.as_ref().and_then(|scans| scans.gap(pass.keys))
        {
            pass.problem_count += 1;
            pass.problems.push(Problem::new("", &format!("Not checked: {gap}. Run `kodiak import scan`.")));
        }
        job.save(&Pass { done: true, ..pass }).await
    }

    async fn visit(self: Arc<Self>, stage: Stage, mut key: Key, comparison: Comparison) -> Result<Finding> {
        let downloads =
            comparison.is_deep || matches!(stage, Stage::Copy | Stage::CopyStubs | Stage::CopyUnlisted);
        let _slot = self.slots.take(if downloads { key.bytes } else { 0 }).await;
        let mut attempt = 1;
        let problem = loop {
            if attempt > 1 && self.importer.import.has_versions || stage == Stage::CopyStubs {
                key.versions.clear();
            }
            let result = match stage {
                Stage::CopyUnlisted => {
                    Box::pin(self.importer.copy_unlisted(&key, &self.options, &comparison)).await
                }
                Stage::Copy | Stage::CopyStubs => Box::pin(self.importer.copy(&key, &self.options)).await,
                Stage::Verify => Box::pin(self.importer.verify(&key, &self.options, &comparison)).await,
                Stage::VerifyUnlisted => {
                    Box::pin(self.importer.verify_unlisted(&key, &self.options, &comparison)).await
                }
                Stage::FindDeleted => Box::pin(self.importer.verify_kept(&key)).await,
                Stage::FindStubs => break NO_CONTENT.to_owned(),
            };
            match result {
                Ok(()) => return Ok(comparison.finding(None)),
                Err(TransferError::Store(error @ (StoreError::Refused(_) | StoreError::Corrupt(_)))) => {
                    break error.to_string();
                }
                Err(error @ TransferError::Store(_)) if attempt == ATTEMPTS => return Err(error),
                Err(TransferError::Store(_)) => {}
                Err(error) => {
                    self.importer.source()?.probe().await?;
                    if attempt == ATTEMPTS || !matches!(error, TransferError::Unavailable(_)) {
                        break error.to_string();
                    }
                }
            }
            sleep(RETRY * attempt / 2).await;
            attempt += 1;
        };
        // Stored at once, because a command can cancel the pass.
        if comparison.is_deep && !self.state.needs_deep {
            let Importer { store, bucket, import } = &self.importer;
            let job = Job::of(store, bucket, &import.job);
            Box::pin(job.update(|state| state.needs_deep = true)).await?;
        }
        // The copy knows why a key is missing.
        let cause =
            self.state.pass.iter().flat_map(|pass| &pass.problems).find(|known| known.key == key.name);
        Ok(comparison.finding(Some(cause.map_or(problem, |cause| cause.reason.clone()))))
    }
}
