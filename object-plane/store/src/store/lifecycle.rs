//! The settings of the lifecycle job, and its schedule: a hidden container with one entry for each bucket that has
//! rules. An entry also holds the progress of the bucket's scan, so any node can resume it.

use std::sync::Arc;

use kodiak_storage_api::{Entry, Health, ListQuery, ObjectPath, PolicyIndex, Timestamp};
use serde::{Deserialize, Serialize};

use super::{NewObject, Precondition, Store, StoreError};

const ACCOUNT: &str = "\0lifecycle";
const CONTAINER: &str = "buckets";
const POLICY: PolicyIndex = PolicyIndex(0);
/// The listing field with the time of the next scan, in seconds since 1970.
const DUE: &str = "-due";
/// The header with the position of a scan in progress.
const POSITION: &str = "x-object-sysmeta-position";
const PAGE: usize = 1000;

/// Settings of the job that applies lifecycle rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LifecycleSettings {
    /// Seconds that count as one day in lifecycle rules. Shorten it only for tests. Default 86,400.
    pub day: u64,
    /// Versions and uploads that this node checks or deletes per second. Default 500.
    pub rate: u64,
}

impl Default for LifecycleSettings {
    fn default() -> LifecycleSettings {
        LifecycleSettings { day: 24 * 3600, rate: 500 }
    }
}

impl LifecycleSettings {
    /// Whether the section can be left out of a configuration file.
    pub fn is_default(&self) -> bool {
        *self == LifecycleSettings::default()
    }
}

/// A bucket's entry in the schedule, as it was read. Updates fail if it has changed since.
#[derive(Clone, Debug)]
pub struct Scheduled {
    path: ObjectPath,
    pub written: Timestamp,
    pub position: Option<String>,
}

/// The buckets of one page of the schedule that this node should scan now, each as `ACCOUNT/BUCKET`.
#[derive(Default)]
pub struct DueBuckets {
    pub names: Vec<String>,
    /// The marker of the next page, if there is one.
    pub next: Option<String>,
}

impl Store {
    /// Sets the length of a day and the rate limit. Call it before the lifecycle job starts.
    pub fn set_lifecycle(&self, settings: LifecycleSettings) {
        self.lifecycle.store(Arc::new(LifecycleSettings { day: settings.day.max(1), ..settings }));
    }

    #[doc(hidden)]
    pub fn lifecycle_settings(&self) -> LifecycleSettings {
        **self.lifecycle.load()
    }

    /// Schedules an immediate scan of the whole bucket, which is named `ACCOUNT/BUCKET`.
    #[doc(hidden)]
    pub async fn schedule_scan(self: &Arc<Self>, bucket: &str) -> Result<(), StoreError> {
        if let Err(StoreError::NoContainer) = self.container(ACCOUNT, CONTAINER).await {
            self.create_container(ACCOUNT, CONTAINER, POLICY, Vec::new()).await?;
        }
        let staged = self.upload(ObjectPath::new(ACCOUNT, CONTAINER, bucket), POLICY, false).finish().await?;
        self.commit(staged, NewObject::reserved(), Precondition::None).await.map(drop)
    }

    #[doc(hidden)]
    pub async fn due_buckets(&self, marker: Option<String>) -> Result<DueBuckets, StoreError> {
        let query = ListQuery { marker, limit: PAGE, ..ListQuery::default() };
        let page = match self.list_objects(ACCOUNT, CONTAINER, query).await {
            Err(StoreError::NoContainer) => return Ok(DueBuckets::default()),
            listed => listed?,
        };
        let next = page.entries.last().filter(|_| page.truncated).map(|entry| entry.name().to_owned());
        let (now, day) = (self.confirmed_now(), self.lifecycle_settings().day);
        let due = page.entries.into_iter().filter_map(|entry| {
            let Entry::Row(row) = entry else { return None };
            let due = row.extra(DUE).and_then(|due| due.parse::<u64>().ok()).unwrap_or(0);
            // A time that is further away was set with a longer day or a wrong clock.
            let is_due = due <= now || due - now > day.saturating_mul(2);
            (is_due && self.scans(&row.name)).then_some(row.name)
        });
        Ok(DueBuckets { names: due.collect(), next })
    }

    /// A bucket is scanned by the first live node that holds its record. Two scans at once only duplicate work.
    #[doc(hidden)]
    pub fn scans(&self, bucket: &str) -> bool {
        let map = self.map();
        let replicas = map.container_replicas(map.container(bucket));
        let live =
            replicas.iter().map(|replica| replica.node.health()).find(|health| *health != Health::Down);
        live == Some(Health::Local)
    }

    #[doc(hidden)]
    pub async fn scheduled(&self, bucket: &str) -> Result<Scheduled, StoreError> {
        let path = ObjectPath::new(ACCOUNT, CONTAINER, bucket);
        let record = self.head(&path, POLICY).await?;
        Ok(Scheduled {
            path,
            written: record.timestamp,
            position: record.header(POSITION).map(str::to_owned),
        })
    }

    /// Records when the bucket is scanned next, and from which position.
    #[doc(hidden)]
    pub async fn reschedule(
        self: &Arc<Self>,
        entry: &Scheduled,
        due: u64,
        position: Option<String>,
    ) -> Result<(), StoreError> {
        let object = NewObject {
            headers: position.map(|position| (POSITION.into(), position)).into_iter().collect(),
            listing: vec![(DUE.into(), due.to_string())],
            ..NewObject::default()
        };
        let staged = self.upload(entry.path.clone(), POLICY, false).finish().await?;
        self.commit(staged, object, Precondition::Is(entry.written)).await.map(drop)
    }

    #[doc(hidden)]
    pub async fn unschedule(self: &Arc<Self>, entry: &Scheduled) -> Result<(), StoreError> {
        self.delete_object(&entry.path, POLICY, Precondition::Is(entry.written)).await.map(drop)
    }
}
