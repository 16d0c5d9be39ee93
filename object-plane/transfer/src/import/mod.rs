//! Imports a bucket while clients already use it.
//!
//! A key that a client needs before the copy reaches it gets *stubs*: records with the source's metadata and no content.
//! Every request then works on local records, and a stub's content is read from the source.

mod adopt;
mod copy;
mod listing;
mod refusals;
mod run;
mod scans;
mod stub;
mod unlisted;
mod verify;

use std::sync::Arc;

use kodiak_storage_api::{Directory, ListQuery, ObjectPath};
use kodiak_store::store::transfer::{IMPORT_SETTING, refuse_on_replica};
use kodiak_store::store::{BucketSetting, Store, StoreError, VersionQuery, Versioning, WriteError};
use serde::{Deserialize, Serialize};

pub(super) use run::run;
pub use scans::Drive;
pub(super) use scans::Scans;
pub(super) use stub::read_stub;
pub use unlisted::{Unlisted, UnlistedVersion};

use super::job::{Job, State};
use super::pass::Pass;
use super::table::{JobId, PAGE};
use super::{Address, RemoteBucket, Report, Transfers, decode, encode, names, remote};

/// The bucket's header with the [`Address`] of its last finished import. It outlasts the job.
const IMPORTED_FROM: &str = "x-container-sysmeta-imported-from";

/// The setting of a bucket from an import's start to its finish.
#[derive(Debug, Serialize, Deserialize)]
pub struct Import {
    pub source: Address,
    pub(super) job: JobId,
    has_versions: bool,
    /// The start by this store's clock, in microseconds since 1970.
    started: u64,
    /// The start by the source's clock, rounded down to a second.
    source_time: u64,
}

impl BucketSetting for Import {
    const HEADER: &'static str = IMPORT_SETTING;

    fn decode(stored: &str) -> Result<Import, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

pub struct ImportRequest {
    pub source: Address,
    /// The source's clock, in microseconds since 1970.
    pub source_time: u64,
    /// Bytes a second, or 0 for no limit.
    pub rate: u64,
    pub ignore_checksum: bool,
    /// Whether the operator has asked for all buckets of the remote.
    pub is_of_all: bool,
}

impl State {
    pub(super) fn is_verified(&self) -> bool {
        self.verification.as_ref().is_some_and(|pass| pass.done && pass.problem_count == 0)
    }
}

pub(super) fn not_importing(bucket: &Directory) -> StoreError {
    StoreError::Refused(format!("The bucket {} is not being imported.", names(bucket).1))
}

#[derive(Clone)]
pub(crate) struct Importer {
    store: Arc<Store>,
    bucket: Arc<Directory>,
    import: Arc<Import>,
}

impl Importer {
    pub(super) fn of(store: &Arc<Store>, bucket: &Arc<Directory>) -> Result<Option<Importer>, StoreError> {
        let Some(import) = store.setting::<Import>(bucket)? else { return Ok(None) };
        Ok(Some(Importer { store: store.clone(), bucket: bucket.clone(), import }))
    }

    fn source(&self) -> remote::Result<Arc<dyn RemoteBucket>> {
        Transfers::of(&self.store).open_remote(names(&self.bucket).0, &self.import.source)
    }

    fn path(&self, key: &str) -> ObjectPath {
        let (account, bucket) = names(&self.bucket);
        ObjectPath::new(account, bucket, key)
    }
}

impl Transfers {
    pub async fn is_empty_bucket(&self, bucket: &Directory) -> Result<bool, StoreError> {
        let query = VersionQuery { limit: 1, ..VersionQuery::default() };
        // One listing can omit a key while an object replaces its `null` version. The next one shows that object.
        for _ in 0..2 {
            if !self
                .store
                .list_own_versions(names(bucket), Versioning::of(bucket), &query)
                .await?
                .entries
                .is_empty()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The sources of the account's finished imports. Earlier releases did not record them.
    pub async fn imported_sources(&self, account: &str) -> Result<Vec<Address>, StoreError> {
        let mut sources = Vec::new();
        let mut marker = None;
        loop {
            let page = self
                .store
                .list_containers(account, ListQuery { marker, limit: PAGE, ..ListQuery::default() })
                .await?;
            for entry in &page.entries {
                if let Some(bucket) = self.store.find_bucket(account, entry.name()).await?
                    && let Some(source) = bucket.header(IMPORTED_FROM)
                {
                    sources.push(decode(source.as_bytes())?);
                }
            }
            if !page.truncated {
                return Ok(sources);
            }
            marker = page.entries.last().map(|entry| entry.name().to_owned());
        }
    }

    /// Starts an import. For one that has started, it changes the options and repeats a copy that has ended.
    pub async fn start_import(
        &self,
        bucket: &Directory,
        request: ImportRequest,
    ) -> Result<Report, WriteError> {
        let ImportRequest { source, source_time, rate, ignore_checksum, is_of_all } = request;
        let (name, now) = (names(bucket).1, self.store.clock().now().micros());
        let refused =
            |why: &str| Err(StoreError::Refused(format!("Cannot import into {name}: {why}.")).into());
        let schedule = |state: &mut State| {
            if state.due_pass().is_none() || ignore_checksum && !state.ignore_checksum {
                state.restart(now);
                (state.verification, state.total) = (None, None);
            }
            (state.rate, state.ignore_checksum) = (rate, ignore_checksum);
            state.is_of_all |= is_of_all;
        };
        if let Some(import) = self.store.setting::<Import>(bucket)? {
            if import.source != source {
                return refused("it is being imported from another source");
            }
            let job = Job::of(&self.store, bucket, &import.job);
            job.update(schedule).await?;
            return Ok(job.report().await?);
        }
        refuse_on_replica(bucket)?;
        if self.store.is_available(bucket.policy) {
            return refused("its storage policy is not in strict mode");
        }
        if !self.is_empty_bucket(bucket).await? {
            return refused("it is not empty");
        }
        let mut state = State { address: source.clone(), ..State::default() };
        schedule(&mut state);
        let job = Job::create(&self.store, bucket, &state).await?;
        let has_versions = Versioning::of(bucket) != Versioning::Never;
        let import = Import { source, job: job.id.clone(), has_versions, started: now, source_time };
        self.store.put_setting::<Import>(bucket, encode(&import)?).await?;
        self.node.started.notify_one();
        Ok(job.report().await?)
    }

    /// Schedules the verification that ends an import. With `force`, ends it now.
    pub async fn finish_import(
        &self,
        bucket: &Directory,
        force: bool,
        deep: bool,
    ) -> Result<Report, StoreError> {
        let import = self.store.setting::<Import>(bucket)?.ok_or_else(|| not_importing(bucket))?;
        let (job, now) = (Job::of(&self.store, bucket, &import.job), self.store.clock().now().micros());
        if force {
            end(&job, bucket).await?;
            return job.report().await;
        }
        let schedule = |state: &mut State| {
            if state.due_verification().is_some_and(|pass| pass.deep || !deep) {
                return;
            }
            if state.pass.as_ref().is_some_and(|pass| pass.done && pass.problem_count > 0) {
                state.restart(now);
            }
            state.verification = Some(Pass { deep: deep || state.needs_deep, ..state.next_pass(now) });
        };
        job.update(schedule).await?;
        job.report().await
    }
}

async fn end(job: &Job, bucket: &Directory) -> Result<(), StoreError> {
    let state = job.update(|state| state.is_finished = true).await?;
    Transfers::of(&job.store).resync_replication(job.names()).await?;

    let (account, name) = names(bucket);
    let headers =
        vec![(Import::HEADER.into(), String::new()), (IMPORTED_FROM.into(), encode(&state.address)?)];
    job.store.update_container(account, name, headers).await
}
