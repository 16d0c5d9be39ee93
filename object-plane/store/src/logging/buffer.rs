//! Holds log lines in bounded memory, and writes them to their target buckets.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::{ObjectPath, budget};
use parking_lot::Mutex;
use time::Date;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::Logging;
use crate::access::Resource;
use crate::policy::Action;
use crate::store::{
    Actor, Api, EventAction, EventOrigin, NewObject, Precondition, Store, StoreError, WriteError,
};

/// Undelivered bytes on one node. Delivery starts early at an eighth of this.
const MAX_BYTES: usize = 32 << 20;
const CONCURRENCY: usize = 8;

/// What the lines of one log object have in common.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Destination {
    /// `account/bucket`.
    pub(super) source: String,
    pub(super) target: Arc<Logging>,
    pub(super) day: Date,
}

#[derive(Default)]
pub(crate) struct Buffer {
    state: Mutex<State>,
    is_filling: Notify,
}

#[derive(Default)]
struct State {
    lines: HashMap<Destination, String>,
    waiting_bytes: usize,
    /// Includes the objects that are being delivered.
    total_bytes: usize,
    /// The same for each source bucket.
    source_bytes: HashMap<String, usize>,
}

/// Its key is chosen once, so a retry adds no duplicate.
struct LogObject {
    source: String,
    path: ObjectPath,
    content: Bytes,
}

pub(super) fn count(outcome: &'static str, lines: usize) {
    metrics::counter!("kodiak_bucket_log_records_total", "outcome" => outcome).increment(lines as u64);
}

impl Buffer {
    /// A bucket can hold only as much as it leaves free, so one blocked target does not stop the others' logs.
    pub(super) fn push(&self, destination: Destination, line: &str) {
        let (limit, mut state) = (budget::scaled(MAX_BYTES), self.state.lock());
        let held = state.source_bytes.get(&destination.source).copied().unwrap_or(0);
        if state.total_bytes + held + line.len() > limit {
            return count("dropped", 1);
        }
        state.source_bytes.insert(destination.source.clone(), held + line.len());
        state.total_bytes += line.len();
        state.waiting_bytes += line.len();
        state.lines.entry(destination).or_default().push_str(line);
        if state.waiting_bytes >= limit / 8 && state.waiting_bytes - line.len() < limit / 8 {
            self.is_filling.notify_one();
        }
    }

    fn take(&self) -> HashMap<Destination, String> {
        let mut state = self.state.lock();
        state.waiting_bytes = 0;
        std::mem::take(&mut state.lines)
    }

    fn release(&self, source: &str, bytes: usize) {
        let mut state = self.state.lock();
        state.total_bytes -= bytes;
        if let Some((source, held)) =
            state.source_bytes.remove_entry(source).filter(|(_, held)| *held > bytes)
        {
            state.source_bytes.insert(source, held - bytes);
        }
    }
}

/// Unlike Kodiak's other internal writes, a delivery is subject to the account's quota.
struct Delivery;

impl Actor for Delivery {
    fn api(&self) -> Api {
        Api::S3
    }

    fn origin(&self) -> EventOrigin {
        EventOrigin::default()
    }

    fn is_admin(&self) -> bool {
        false
    }

    fn is_denied(&self, _: &Store, _: Action, _: &Resource<'_>) -> bool {
        false
    }
}

impl Store {
    /// Writes the buckets' access logs every `interval`, and once more when the sender of `stop` is dropped.
    pub fn deliver_bucket_logs(
        self: Arc<Self>,
        region: String,
        interval: Duration,
        mut stop: oneshot::Receiver<()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut objects, mut is_last) = (Vec::new(), false);
            while !is_last {
                tokio::select! {
                    _ = &mut stop => is_last = true,
                    () = self.bucket_logs.is_filling.notified() => {}
                    () = sleep(interval) => {}
                }
                for (Destination { source, target, day }, lines) in self.bucket_logs.take() {
                    let key = target.new_key(&source, &region, day, super::now(&self));
                    let path = ObjectPath::new(source.split('/').next().unwrap_or(""), &target.bucket, &key);
                    objects.push(LogObject {
                        source,
                        path,
                        content: lines.into_boxed_str().into_boxed_bytes().into(),
                    });
                }
                let deliveries = stream::iter(objects).map(|object| self.clone().deliver_log(object));
                objects =
                    deliveries.buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect().await;
            }
        })
    }

    /// Returns the object if it should be retried.
    async fn deliver_log(self: Arc<Self>, object: LogObject) -> Option<LogObject> {
        let lines = memchr::memchr_iter(b'\n', &object.content).count();
        match self.write_log(&object).await.map_err(WriteError::into_public) {
            Ok(()) => count("delivered", lines),
            Err(StoreError::Unavailable(_) | StoreError::Overloaded) => return Some(object),
            Err(error) => {
                count("dropped", lines);
                let target = object.path.container();
                tracing::warn!(bucket = object.source, to = target, lines, %error, "dropped a bucket's access log");
            }
        }
        self.bucket_logs.release(&object.source, object.content.len());
        None
    }

    /// This is not a request, so it is never logged itself.
    async fn write_log(
        self: &Arc<Self>,
        LogObject { path, content, .. }: &LogObject,
    ) -> Result<(), WriteError> {
        let bucket = self.container_record(path.account(), path.container()).await?;
        let mut write = self.begin_write(&Delivery, &bucket, path.clone());
        write.admit(content.len() as u64).await?;
        let mut upload = write.upload(None)?;
        upload.write(content.clone()).await?;
        let object = NewObject { content_type: "text/plain".into(), ..NewObject::default() };
        write.commit(EventAction::Put, upload.finish().await?, object, Precondition::None).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_bucket_leaves_space_for_others() {
        let (buffer, line) = (Buffer::default(), "x".repeat(budget::scaled(MAX_BYTES) / 32));
        let target = Arc::new(Logging { bucket: "logs".into(), prefix: String::new(), format: None });
        let accepted = |source: &str| {
            for _ in 0..100 {
                buffer.push(
                    Destination { source: source.into(), target: target.clone(), day: Date::MIN },
                    &line,
                );
            }
            buffer.take().values().map(String::len).sum::<usize>() / line.len()
        };
        assert_eq!([accepted("a/one"), accepted("a/one"), accepted("a/two")], [16, 0, 8]);
        buffer.release("a/one", 16 * line.len());
        assert_eq!(accepted("a/one"), 12);
    }
}
