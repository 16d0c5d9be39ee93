//! The schedule of the lifecycle job: a hidden container with one entry for each bucket that has rules, and another for
//! the buckets with transitions. An entry also holds the progress of the bucket's scan, so any node can resume it.

use kodiak_storage_api::{Entry, ListQuery, ObjectPath, PolicyIndex, Timestamp};

use crate::store::{NewObject, Precondition, SharedStore, StoreError};

const ACCOUNT: &str = "\0lifecycle";
const POLICY: PolicyIndex = PolicyIndex(0);
/// The listing field with the time of the next scan, in seconds since 1970.
const DUE: &str = "-due";
/// The header with the position of a scan in progress.
const POSITION: &str = "x-object-sysmeta-position";
const PAGE: usize = 1000;

/// A part of the rules that is applied by its own worker, so that a long copy delays no expiry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Expiry,
    Transitions,
}

/// A bucket's entry in the schedule, as it was read. Updates fail if it has changed since.
#[derive(Clone, Debug)]
pub(in crate::s3) struct Scheduled {
    path: ObjectPath,
    pub(in crate::s3) written: Timestamp,
    pub(in crate::s3) position: Option<String>,
    /// No scan has begun since the rules were written.
    pub(super) is_new: bool,
}

/// The buckets of one page of the schedule that this node should scan now, each as `ACCOUNT/BUCKET`.
#[derive(Default)]
pub(in crate::s3) struct DueBuckets {
    pub(in crate::s3) names: Vec<String>,
    /// The marker of the next page, if there is one.
    pub(in crate::s3) next: Option<String>,
}

pub(in crate::s3) struct Schedule<'a> {
    store: &'a SharedStore,
    container: &'static str,
}

impl Schedule<'_> {
    pub(in crate::s3) fn of(store: &SharedStore) -> Schedule<'_> {
        Schedule::of_task(store, Task::Expiry)
    }

    pub(super) fn of_task(store: &SharedStore, task: Task) -> Schedule<'_> {
        Schedule { store, container: if task == Task::Expiry { "buckets" } else { "transitions" } }
    }

    /// Schedules an immediate scan of the whole bucket, which is named `ACCOUNT/BUCKET`.
    pub(in crate::s3) async fn schedule_scan(&self, bucket: &str) -> Result<(), StoreError> {
        self.add(bucket, Precondition::None).await
    }

    /// Like [`Schedule::schedule_scan`], unless the bucket has an entry.
    pub(super) async fn include(&self, bucket: &str) -> Result<(), StoreError> {
        match self.add(bucket, Precondition::Absent).await {
            Err(StoreError::PreconditionFailed) => Ok(()),
            added => added,
        }
    }

    async fn add(&self, bucket: &str, condition: Precondition) -> Result<(), StoreError> {
        if let Err(StoreError::NoContainer) = self.store.container(ACCOUNT, self.container).await {
            self.store.create_container(ACCOUNT, self.container, POLICY, Vec::new()).await?;
        }
        let staged = self
            .store
            .upload(ObjectPath::new(ACCOUNT, self.container, bucket), POLICY, false)
            .finish()
            .await?;
        self.store.commit(staged, NewObject::reserved(), condition).await.map(drop)
    }

    pub(in crate::s3) async fn due_buckets(&self, marker: Option<String>) -> Result<DueBuckets, StoreError> {
        let query = ListQuery { marker, limit: PAGE, ..ListQuery::default() };
        let page = match self.store.list_objects(ACCOUNT, self.container, query).await {
            Err(StoreError::NoContainer) => return Ok(DueBuckets::default()),
            listed => listed?,
        };
        let next = page.entries.last().filter(|_| page.truncated).map(|entry| entry.name().to_owned());
        let (now, day) = (self.store.confirmed_now(), self.store.lifecycle_settings().day);
        let due = page.entries.into_iter().filter_map(|entry| {
            let Entry::Row(row) = entry else { return None };
            let due = row.extra(DUE).and_then(|due| due.parse::<u64>().ok()).unwrap_or(0);
            // A time that is further away was set with a longer day or a wrong clock.
            let is_due = due <= now || due - now > day.saturating_mul(2);
            (is_due && self.store.scans(&row.name)).then_some(row.name)
        });
        Ok(DueBuckets { names: due.collect(), next })
    }

    pub(in crate::s3) async fn scheduled(&self, bucket: &str) -> Result<Scheduled, StoreError> {
        let path = ObjectPath::new(ACCOUNT, self.container, bucket);
        let record = self.store.head(&path, POLICY).await?;
        Ok(Scheduled {
            path,
            written: record.timestamp,
            is_new: record.listing.iter().all(|(name, _)| name != DUE),
            position: record.header(POSITION).map(str::to_owned),
        })
    }

    /// Records when the bucket is scanned next, and from which position.
    pub(in crate::s3) async fn reschedule(
        &self,
        entry: &Scheduled,
        due: u64,
        position: Option<String>,
    ) -> Result<(), StoreError> {
        let object = NewObject {
            headers: position.map(|position| (POSITION.into(), position)).into_iter().collect(),
            listing: vec![(DUE.into(), due.to_string())],
            ..NewObject::default()
        };
        let staged = self.store.upload(entry.path.clone(), POLICY, false).finish().await?;
        self.store.commit(staged, object, Precondition::Is(entry.written)).await.map(drop)
    }

    pub(in crate::s3) async fn unschedule(&self, entry: &Scheduled) -> Result<(), StoreError> {
        self.store.delete_object(&entry.path, POLICY, Precondition::Is(entry.written)).await.map(drop)
    }
}
