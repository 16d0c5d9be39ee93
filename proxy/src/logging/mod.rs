//! Bucket logging: S3's server access logs, for the requests of both APIs.
//!
//! A front end calls [`begin`] when it has a bucket's record, and [`attach`]es the result to the request. The server
//! adds the response. When that ends, the `record` becomes a line in the `buffer`, which is delivered in the background.

mod buffer;
mod record;

use std::cell::RefCell;
use std::sync::Arc;

use http::{Method, Response, Uri, Version};
use http_body_util::BodyExt;
use kodiak_listener::access::ByteCount;
use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};
use time::macros::format_description;
use time::{Date, OffsetDateTime};

use crate::http::ResponseBody;
use crate::store::{BucketSetting, Store};
pub(crate) use buffer::Buffer;
pub(crate) use record::{Access, Record, request_line};

/// Records that one request holds until its response ends. A Swift manifest has one for each segment.
const MAX_ATTACHED: usize = 64;

tokio::task_local! {
    static ATTACHED: RefCell<Vec<Record>>;
}

/// Where a bucket's log goes. The target is in the same account.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Logging {
    pub(crate) bucket: String,
    pub(crate) prefix: String,
    pub(crate) format: Option<KeyFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum KeyFormat {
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
    pub(crate) fn new_key(&self, source: &str, region: &str, day: Date, now: OffsetDateTime) -> String {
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

pub(crate) fn now(store: &Store) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(store.now() as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Starts a record if the bucket has logging. An unreadable setting does not fail the request.
#[inline]
pub(crate) fn begin<'a>(
    store: &Arc<Store>,
    bucket: &Directory,
    access: impl FnOnce() -> Access<'a>,
) -> Option<Box<Record>> {
    let target = store.setting::<Logging>(bucket).inspect_err(|_| buffer::count("dropped", 1)).ok()??;
    Some(Box::new(Record::new(store, bucket, target, &access())))
}

/// Completes the record with the current request's response. A repeated access is logged once.
#[inline]
pub(crate) fn attach(record: Option<Box<Record>>) {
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

pub(crate) fn set_error(code: &'static str) {
    let _ =
        ATTACHED.try_with(|attached| attached.borrow_mut().iter_mut().for_each(|record| record.error = code));
}

/// Runs a request, and returns the records that it has attached.
pub(crate) fn collect<T>(handler: impl Future<Output = T> + Unpin) -> impl Future<Output = (T, Vec<Record>)> {
    ATTACHED.scope(RefCell::default(), async { (handler.await, ATTACHED.with(RefCell::take)) })
}

/// Makes the response's body log the records when it is dropped.
#[cold]
pub(crate) fn respond(
    mut records: Vec<Record>,
    (method, uri, version): (&Method, &Uri, Version),
    response: &mut Response<ResponseBody>,
) {
    let (request, sent) = (request_line(method, uri, version), ByteCount::default());
    records.iter_mut().for_each(|record| record.set_response(&request, response, sent.clone()));
    let body = sent.count(std::mem::replace(response.body_mut(), crate::http::empty()));
    let interrupted = move |error| {
        records.iter_mut().for_each(|record| record.error = "InternalError");
        error
    };
    *response.body_mut() = body.map_err(interrupted).boxed_unsync();
}
