//! Serves a request while the access log is on.

use std::sync::Arc;

use http::Response;
use http_body_util::BodyExt;
use kodiak_listener::access::{ByteCount, Entry};
use metrics::{Counter, CounterFn};

use crate::http::ResponseBody;

/// Counts a request's body for both the metric and the log entry.
pub(super) fn received(entry: &Entry, metric: &Counter) -> Counter {
    Counter::from_arc(Arc::new(Both { metric: metric.clone(), request: entry.received() }))
}

pub(super) async fn record(
    entry: Box<Entry>,
    handler: impl Future<Output = Response<ResponseBody>>,
) -> Response<ResponseBody> {
    entry.record(handler).await.map(BodyExt::boxed_unsync)
}

struct Both {
    metric: Counter,
    request: ByteCount,
}

impl CounterFn for Both {
    fn increment(&self, bytes: u64) {
        self.metric.increment(bytes);
        self.request.add(bytes);
    }

    fn absolute(&self, bytes: u64) {
        self.metric.absolute(bytes);
    }
}
