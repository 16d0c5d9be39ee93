//! Bucket logging: S3's server access logs, for the requests of both APIs.
//!
//! A front end calls [`begin`] when it has a bucket's record, and [`attach`]es the result to the request. The server
//! adds the response. When that ends, the `record` becomes a line in the `buffer`, which is delivered in the background.

mod buffer;
mod record;

use std::cell::RefCell;
use std::sync::Arc;

use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};
use time::macros::format_description;
use time::{Date, OffsetDateTime};

use crate::store::{BucketSetting, Store};
pub(crate) use buffer::Buffer;
pub use record::{Access, Record, request_line};

/// Records that one request holds until its response ends. A Swift manifest has one for each segment.
const MAX_ATTACHED: usize = 64;

tokio::task_local! {
    static ATTACHED: RefCell<Vec<Record>>;
}

/// Where a bucket's log goes. The target is in the same account.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Logging {
    pub bucket: String,
    pub prefix: String,
    pub format: Option<KeyFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum KeyFormat {
    Simple,
    /// Partitioned by the day of the requests.
    EventTime,
    /// Partitioned by the day of delivery.
    DeliveryTime,
}

impl BucketSetting for Logging {
    const HEADER: &'static str = "x-container-sysmeta-logging";

    fn decode(stored: &str) -> Result<Logging, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

impl Logging {
    /// A new key for the requests of one `day` to `source`, which is `account/bucket`.
    pub fn new_key(&self, source: &str, region: &str, day: Date, now: OffsetDateTime) -> String {
        let time = if self.format == Some(KeyFormat::EventTime) { day.midnight().assume_utc() } else { now };
        let mut key = self.prefix.clone();
        if matches!(self.format, Some(KeyFormat::EventTime | KeyFormat::DeliveryTime)) {
            let (account, bucket) = owner_and_bucket(source);
            let day = time.format(format_description!("[year]/[month]/[day]")).unwrap_or_default();
            key += &format!("{account}/{region}/{bucket}/{day}/");
        }
        let time = time.format(format_description!("[year]-[month]-[day]-[hour]-[minute]-[second]"));
        format!("{key}{}-{:016X}", time.unwrap_or_default(), rand::random::<u64>())
    }
}

fn owner_and_bucket(source: &str) -> (&str, &str) {
    source.strip_prefix("AUTH_").unwrap_or(source).split_once('/').unwrap_or_default()
}

pub fn now(store: &Store) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(store.now() as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Starts a record if the bucket has logging. An unreadable setting does not fail the request.
#[inline]
pub fn begin<'a>(
    store: &Arc<Store>,
    bucket: &Directory,
    access: impl FnOnce() -> Access<'a>,
) -> Option<Box<Record>> {
    let target = store.setting::<Logging>(bucket).inspect_err(|_| buffer::count("dropped", 1)).ok()??;
    Some(Box::new(Record::new(store, bucket, target, &access())))
}

/// Completes the record with the current request's response. A repeated access is logged once.
#[inline]
pub fn attach(record: Option<Box<Record>>) {
    let Some(record) = record else { return };
    let _ = ATTACHED.try_with(|attached| {
        let mut attached = attached.borrow_mut();
        if attached.iter().any(|earlier| earlier.is_same_access(&record)) {
            record.discard();
        } else if attached.len() < MAX_ATTACHED {
            attached.push(*record);
        }
    });
}

pub fn set_error(code: &'static str) {
    let _ =
        ATTACHED.try_with(|attached| attached.borrow_mut().iter_mut().for_each(|record| record.error = code));
}

/// Runs a request, and returns the records that it has attached.
pub fn collect<T>(handler: impl Future<Output = T> + Unpin) -> impl Future<Output = (T, Vec<Record>)> {
    ATTACHED.scope(RefCell::default(), async { (handler.await, ATTACHED.with(RefCell::take)) })
}
