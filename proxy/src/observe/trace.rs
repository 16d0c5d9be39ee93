//! Single requests: those since a reader's previous poll, the slowest recent ones, or the latest failures.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use kodiak_storage_api::Timestamp;
use serde::{Deserialize, Serialize};

use super::Observer;
use super::cluster::{NodeState, Question};
use super::filter::Filter;
use super::record::{Draft, Phase};
use super::watches::Reader;
use crate::http::iso_date;

/// What one node keeps for one reader. Further requests are only counted.
const BUFFER_BYTES: usize = 2 << 20;

/// The body of a request for a [`Trace`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TraceQuery {
    source: Source,
    #[serde(default)]
    filter: Filter,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Live(Reader),
    /// At most this many.
    Slowest(usize),
    /// Likewise.
    Failed(usize),
}

/// Requests of all nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trace {
    /// Every member of the cluster.
    pub nodes: Vec<NodeState>,
    /// In the order in which they ended, unless the slowest were requested. Those are sorted by duration.
    pub requests: Vec<Request>,
}

/// A finished request. `docs/activity.md` describes its JSON, which leaves out unknown values.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    pub(super) time: String,
    pub(super) node: String,
    pub(super) request_id: String,
    pub(super) api: Cow<'static, str>,
    pub(super) operation: String,
    pub(super) address: Option<IpAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) user: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) limited_key: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) account: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) bucket: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) key: String,
    pub(super) status: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) error: Cow<'static, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) reason: String,
    pub(super) received_bytes: u64,
    pub(super) sent_bytes: u64,
    pub(super) total_us: u64,
    pub(super) auth_us: u64,
    pub(super) rate_limit_us: u64,
    pub(super) receive_us: u64,
    pub(super) store_us: u64,
    pub(super) send_us: u64,
    /// The slowest first.
    pub(super) disks: Vec<DiskCalls>,
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) other_calls: u32,
}

/// A request's reads, or its writes, of one device.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DiskCalls {
    /// `None` if the cluster map changed during the request.
    pub(super) name: Option<Arc<str>>,
    pub(super) kind: Cow<'static, str>,
    pub(super) calls: u32,
    pub(super) busy_us: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) failed: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) unfinished: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl Request {
    fn of(draft: &Draft) -> Request {
        let disks = draft.calls.iter().map(|calls| DiskCalls {
            name: calls.name.clone(),
            kind: calls.kind.into(),
            calls: calls.started,
            busy_us: calls.busy.as_micros() as u64,
            failed: calls.failed,
            unfinished: calls.started - calls.answered - calls.failed,
        });
        let mut disks: Vec<_> = disks.collect();
        disks.sort_by_key(|disk| Reverse(disk.busy_us));

        let spent = |phase| draft.spent(phase).as_micros() as u64;
        Request {
            time: iso_date(Timestamp::from_micros(draft.ended, 0)) + "Z",
            node: String::new(),
            request_id: draft.id.to_string(),
            api: draft.api.into(),
            operation: draft.names.operation.to_string(),
            address: draft.address,
            user: draft.names.user.to_string(),
            limited_key: draft.names.limited_key.to_string(),
            account: draft.names.account.to_string(),
            bucket: draft.names.bucket.to_string(),
            key: draft.names.key.to_string(),
            status: draft.status,
            error: draft.error.into(),
            reason: draft.reason().to_owned(),
            received_bytes: draft.received,
            sent_bytes: draft.sent,
            total_us: draft.took.as_micros() as u64,
            auth_us: spent(Phase::Auth),
            rate_limit_us: spent(Phase::RateLimit),
            receive_us: spent(Phase::Receive),
            store_us: spent(Phase::Store),
            send_us: spent(Phase::Send),
            disks,
            other_calls: draft.other_calls,
        }
    }

    fn bytes_in_memory(&self) -> usize {
        let Request { time, request_id, operation, user, limited_key, account, bucket, key, reason, .. } =
            self;
        let texts = [time, request_id, operation, user, limited_key, account, bucket, key, reason];
        size_of::<Request>() + size_of_val(&*self.disks) + texts.into_iter().map(String::len).sum::<usize>()
    }
}

fn keep_slowest(requests: &mut Vec<Request>, limit: usize) {
    requests.sort_by_key(|request| Reverse(request.auth_us + request.rate_limit_us + request.store_us));
    requests.truncate(limit);
}

fn keep_latest(requests: &mut Vec<Request>, limit: usize) {
    requests.sort_by(|one, other| one.time.cmp(&other.time));
    requests.drain(..requests.len().saturating_sub(limit));
}

/// The requests that wait for one reader.
#[derive(Default)]
pub(super) struct Buffer {
    filter: Filter,
    bytes: usize,
    pub(super) requests: Vec<Request>,
    pub(super) dropped: u64,
}

impl Buffer {
    pub(super) fn add(&mut self, draft: &Draft) {
        if !self.filter.matches(draft) {
            return;
        }
        if self.bytes >= BUFFER_BYTES {
            self.dropped += 1;
            return;
        }
        let request = Request::of(draft);
        self.bytes += request.bytes_in_memory();
        self.requests.push(request);
    }
}

/// One node's response.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    requests: Vec<Request>,
    sequence: Option<u64>,
    dropped: Option<u64>,
}

impl Observer {
    pub(super) fn own_trace(&self, TraceQuery { source, filter }: &TraceQuery) -> Result<Part, String> {
        let now = Instant::now();
        let select = |draft: &Draft| filter.matches(draft).then(|| Request::of(draft));
        match *source {
            Source::Live(reader) => {
                let next = Buffer { filter: filter.clone(), ..Buffer::default() };
                let collected = self.sink.traces.poll(reader, next, now)?;
                let Buffer { requests, dropped, .. } = collected.content;
                Ok(Part { requests, sequence: Some(collected.sequence), dropped: Some(dropped) })
            }
            Source::Slowest(limit) => {
                let mut requests = self.sink.slowest.read(now, select);
                keep_slowest(&mut requests, limit);
                Ok(Part { requests, sequence: None, dropped: None })
            }
            Source::Failed(limit) => {
                let mut requests = self.sink.failures.read(select);
                keep_latest(&mut requests, limit);
                Ok(Part { requests, sequence: None, dropped: None })
            }
        }
    }

    pub(crate) async fn trace(&self, query: TraceQuery) -> Trace {
        let source = query.source;
        let own = self.own_trace(&query);

        let mut trace = Trace::default();
        for (mut node, part) in self.gather(&Question::Trace(query), own).await {
            if let Some(Part { requests, sequence, dropped }) = part {
                node.sequence = sequence;
                node.dropped = dropped;
                let named =
                    requests.into_iter().map(|request| Request { node: node.name.clone(), ..request });
                trace.requests.extend(named);
            }
            trace.nodes.push(node);
        }

        match source {
            Source::Live(_) if trace.nodes.len() == 1 => {}
            Source::Live(_) => trace.requests.sort_by(|one, other| one.time.cmp(&other.time)),
            Source::Slowest(limit) => keep_slowest(&mut trace.requests, limit),
            Source::Failed(limit) => keep_latest(&mut trace.requests, limit),
        }
        trace
    }
}
