//! The stored progress of an import or a replication. It changes by compare-and-set, so any node can resume it.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kodiak_storage_api::{Directory, Timestamp};
use kodiak_store::store::{NewObject, Precondition, Store, StoreError};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::import::Scans;
use super::pass::{Pass, Problem};
use super::replication::Withdrawals;
use super::table::{JobId, Table};
use super::{Address, Import, Replication, decode, encode};

/// The header with [`State::coverage`], which a GET can read without the body.
pub(super) const COVERAGE: &str = "x-object-sysmeta-coverage";
/// The coverage while the target may lack any version.
pub(super) const NOTHING: &str = "nothing";
/// The coverage of a finished import.
pub(super) const EVERYTHING: &str = "everything";
/// How soon a job notices a command.
pub(super) const POLL: Duration = Duration::from_millis(500);
const ATTEMPTS: usize = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Total {
    pub(super) versions: u64,
    pub(super) bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub(super) address: Address,
    pub(super) error: Option<String>,
    pub(super) pass: Option<Pass>,
    pub(super) verification: Option<Pass>,

    // Imports.
    /// Bytes a second, or 0.
    pub(super) rate: u64,
    pub(super) ignore_checksum: bool,
    pub(super) total: Option<Total>,
    /// Whether it was started together with all other buckets of its remote.
    pub(super) is_of_all: bool,
    /// Whether a deep verification has failed. An ordinary one could overlook the cause.
    pub(super) needs_deep: bool,
    /// Set once a scan of the source's drives has begun.
    pub(super) scans: Option<Scans>,
    /// Set before the bucket's setting is removed.
    pub(super) is_finished: bool,

    // Replication.
    /// The rules for which `pass` was scheduled.
    pub(super) revision: u64,
    /// Whether `pass` also makes up for dropped changes or a new target.
    pub(super) is_resync: bool,
    pub(super) incarnation: Option<String>,
    pub(super) has_admin_key: bool,
    /// Whether the target has been sent the ACLs of earlier versions, or `pass` will do that.
    pub(super) sends_acls: bool,
    /// Set before a copy is first made public at a target that is not a Kodiak.
    pub(super) has_public_copies: bool,
    pub(super) withdrawals: Withdrawals,
    /// Known once the job has reached its target. It outlasts the rules.
    pub(super) target_is_kodiak: Option<bool>,
    /// How the target knows the bucket. It outlasts the bucket.
    pub(super) source_identity: String,
    /// Set once the job has noticed that its rules are gone.
    pub(super) ending: Option<Ending>,
    /// A digest of the bucket's settings that limit public ACLs, for which `pass` was scheduled.
    pub(super) restrictions: Option<String>,
    /// Whether the target also gets the versions that came from it and that it no longer has.
    pub(super) refills: bool,
    /// Whether such a version has been left out.
    pub(super) has_left_out: bool,
    /// The first few versions that were sent although the target may have deleted them.
    pub(super) sent_back: Vec<String>,
    /// When the target was created, in microseconds since 1970, if it has ever been a source.
    pub(super) former_source_created: Option<u64>,
    /// Where a search for the oldest queue entry starts, in microseconds since 1970.
    pub(super) cursor: u64,
}

/// What a replication job has left to do without rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ending {
    /// Whether a setting of the bucket has made objects private, and the target does not know yet.
    pub(super) needs_scan: bool,
    /// Microseconds since 1970.
    pub(super) since: u64,
    /// Why the last attempt failed.
    pub(super) error: Option<String>,
    /// The first key whose copy could not be made private, and why.
    pub(super) left_public: Option<Problem>,
}

impl State {
    /// Starts the copy from the first key. The age of an unfinished one is kept.
    pub(super) fn restart(&mut self, since: u64) {
        let since = self.due_pass().map_or(since, |pass| pass.since.min(since));
        self.pass = Some(self.next_pass(since));
    }

    pub(super) fn next_pass(&self, since: u64) -> Pass {
        let last = self.pass.iter().chain(&self.verification).map(|pass| pass.number).max();
        Pass { number: last.unwrap_or(0) + 1, since, ..Pass::default() }
    }

    pub(super) fn due_pass(&self) -> Option<&Pass> {
        self.pass.as_ref().filter(|pass| !pass.done)
    }

    pub(super) fn due_verification(&self) -> Option<&Pass> {
        self.verification.as_ref().filter(|pass| !pass.done)
    }

    /// The revision of the rules whose existing objects have been copied, or [`NOTHING`].
    fn coverage(&self) -> String {
        match self.due_pass() {
            _ if self.is_finished => EVERYTHING.into(),
            Some(_) if self.is_resync => NOTHING.into(),
            Some(_) => String::new(),
            None => self.revision.to_string(),
        }
    }
}

/// The bucket's setting that names a job.
pub(super) enum Active {
    Import(Arc<Directory>, Arc<Import>),
    Replication(Arc<Directory>, Arc<Replication>),
}

#[derive(Clone)]
pub(super) struct Job {
    pub(super) store: Arc<Store>,
    /// `ACCOUNT/BUCKET`
    pub(super) bucket: String,
    pub(super) id: JobId,
    /// Bytes that have been downloaded since the pass was last saved.
    pub(super) received: Arc<AtomicU64>,
}

impl Job {
    pub(super) fn of(store: &Arc<Store>, bucket: &Directory, id: &JobId) -> Job {
        Job { store: store.clone(), bucket: bucket.name.clone(), id: id.clone(), received: Arc::default() }
    }

    /// Stores a job, which runs once a setting of the bucket names it.
    pub(super) async fn create(
        store: &Arc<Store>,
        bucket: &Directory,
        state: &State,
    ) -> Result<Job, StoreError> {
        store.require_current_level("imports and replication").await?;
        let policy =
            Table::find_jobs(store).await?.map_or_else(|| store.registry_policy(), |jobs| jobs.policy);
        let job = Job::of(store, bucket, &JobId { id: hex::encode(store.clock().now().to_bytes()), policy });
        job.id.jobs().create(store).await?;
        job.write(state, Precondition::None).await?;
        job.id.keys().create(store).await?;
        Ok(job)
    }

    /// The jobs whose `ACCOUNT/BUCKET/` has this prefix, each bucket's oldest first.
    pub(super) async fn all(store: &Arc<Store>, prefix: String) -> Result<Vec<Job>, StoreError> {
        let Some(jobs) = Table::find_jobs(store).await? else { return Ok(Vec::new()) };
        let job = |name: &String| {
            let (bucket, id) = name.rsplit_once('/')?;
            Some(Job {
                store: store.clone(),
                bucket: bucket.into(),
                received: Arc::default(),
                id: JobId { id: id.into(), policy: jobs.policy },
            })
        };
        Ok(jobs.names(store, prefix).await?.iter().filter_map(job).collect())
    }

    pub(super) fn name(&self) -> String {
        self.id.record(&self.bucket)
    }

    pub(super) fn names(&self) -> (&str, &str) {
        self.bucket.split_once('/').unwrap_or_default()
    }

    pub(super) async fn active(&self) -> Result<Option<Active>, StoreError> {
        let (account, name) = self.names();
        let Some(bucket) = self.store.find_bucket(account, name).await? else { return Ok(None) };
        if let Some(import) = self.store.setting::<Import>(&bucket)?.filter(|import| import.job == self.id) {
            return Ok(Some(Active::Import(bucket, import)));
        }
        let replication =
            self.store.setting::<Replication>(&bucket)?.filter(|setting| setting.job == self.id);
        Ok(replication.map(|replication| Active::Replication(bucket, replication)))
    }

    /// The state and the time of its last change.
    pub(super) async fn read(&self) -> Result<(State, Timestamp), StoreError> {
        let object = self.store.open(&self.id.jobs().path(&self.name()), self.id.policy).await?;
        Ok((decode(&kodiak_store::large::whole(&object).await?)?, object.record().timestamp))
    }

    async fn write(&self, state: &State, condition: Precondition) -> Result<(), StoreError> {
        let object =
            NewObject { headers: vec![(COVERAGE.into(), state.coverage())], ..NewObject::reserved() };
        self.id.jobs().put(&self.store, &self.name(), object, encode(state)?.into(), condition).await
    }

    pub(super) async fn update(&self, edit: impl Fn(&mut State)) -> Result<State, StoreError> {
        for _ in 0..ATTEMPTS {
            let (before, written) = self.read().await?;
            let mut state = before.clone();
            edit(&mut state);
            if state == before {
                return Ok(state);
            }
            match self.write(&state, Precondition::Is(written)).await {
                Err(StoreError::PreconditionFailed) => {}
                written => return written.map(|()| state),
            }
        }
        Err(StoreError::lost_race())
    }

    /// Runs `work` unless a command or another node changes the part of the state that it depends on.
    pub(super) async fn while_unchanged<T: PartialEq, E>(
        &self,
        state: &State,
        part: fn(&State) -> T,
        work: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let changed = async {
            loop {
                sleep(POLL).await;
                if self.read().await.is_ok_and(|(now, _)| part(&now) != part(state)) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            () = changed => Ok(()),
        }
    }

    /// Records why the job makes no progress, or that it does again.
    pub(super) async fn set_error(&self, error: Option<String>) {
        let Ok((state, _)) = self.read().await else { return };
        if let Some(error) = error.as_ref().filter(|_| state.error.is_none()) {
            tracing::warn!(
                bucket = self.bucket,
                remote = state.address.remote,
                error,
                "transfer stalled; will retry"
            );
        }
        if let Err(error) = self.update(|state| state.error.clone_from(&error)).await {
            tracing::debug!(bucket = self.bucket, %error, "failed to record a transfer's error");
        }
    }
}
