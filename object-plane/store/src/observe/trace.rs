//! Single requests: those since a reader's previous poll, the slowest recent ones, or the latest failures.

use std::cmp::Reverse;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::Observer;
use super::cluster::{NodeState, Question};
use super::filter::Filter;
use super::record::Draft;
use super::request::Request;
use super::watches::{Collected, Reader};

/// What one node keeps for one reader. Further requests are only counted.
const BUFFER_BYTES: usize = 2 << 20;

/// The body of a request for a [`Trace`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceQuery {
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
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct Trace<'a> {
    /// Every member of the cluster.
    pub nodes: Vec<NodeState>,
    /// In the order in which they ended, unless the slowest were requested. Those are sorted by duration.
    #[serde(borrow)]
    pub requests: Vec<Request<'a>>,
}

/// A [`Trace`] on its way to the reader.
#[derive(Serialize)]
pub struct EncodedTrace {
    nodes: Vec<NodeState>,
    requests: Box<RawValue>,
}

/// One node's response.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    /// An array of [`Request`]s.
    requests: Box<RawValue>,
    sequence: Option<u64>,
    dropped: Option<u64>,
}

/// The requests that wait for one reader, as the beginning of a JSON array.
#[derive(Default)]
pub(super) struct Buffer {
    filter: Filter,
    node: String,
    json: Vec<u8>,
    pub(super) dropped: u64,
}

impl Buffer {
    pub(super) fn add(&mut self, draft: &Draft) {
        if !self.filter.matches(draft) {
            return;
        }
        if self.json.len() >= BUFFER_BYTES {
            self.dropped += 1;
            return;
        }
        self.json.push(if self.json.is_empty() { b'[' } else { b',' });
        // Writing plain values to a vector cannot fail.
        let _ = serde_json::to_writer(&mut self.json, &Request::of(draft, &self.node));
    }

    pub(super) fn into_array(mut self) -> serde_json::Result<Box<RawValue>> {
        self.json.extend_from_slice(if self.json.is_empty() { b"[]" } else { b"]" });
        serde_json::from_slice(&self.json)
    }
}

impl Source {
    /// Puts the requests in their order, and applies the limit.
    fn select(self, mut requests: Vec<Request<'_>>) -> serde_json::Result<Box<RawValue>> {
        if let Source::Slowest(limit) = self {
            requests
                .sort_by_key(|request| Reverse(request.auth_us + request.rate_limit_us + request.store_us));
            requests.truncate(limit);
        } else {
            requests.sort_by(|one, other| one.time.cmp(&other.time));
        }
        if let Source::Failed(limit) = self {
            requests.drain(..requests.len().saturating_sub(limit));
        }
        to_raw_value(&requests)
    }

    /// Each array is in order and within the limit already.
    fn merge(self, mut arrays: Vec<Box<RawValue>>) -> serde_json::Result<Box<RawValue>> {
        if arrays.len() == 1 {
            return Ok(arrays.remove(0));
        }
        let mut requests = Vec::new();
        for array in &arrays {
            requests.append(&mut serde_json::from_str(array.get())?);
        }
        self.select(requests)
    }
}

impl Observer {
    pub(super) fn own_trace(&self, TraceQuery { source, filter }: &TraceQuery) -> Result<Part, String> {
        let now = Instant::now();
        let node = self.host.name();
        let matching = |draft: &Draft| filter.matches(draft).then(|| draft.clone());
        let drafts = match *source {
            Source::Slowest(_) => self.sink.slowest.read(now, matching),
            Source::Failed(_) => self.sink.failures.read(matching),
            Source::Live(reader) => {
                let next = Buffer { filter: filter.clone(), node: node.to_owned(), ..Buffer::default() };
                let Collected { content, sequence, .. } = self.sink.traces.poll(reader, next, now)?;
                let dropped = Some(content.dropped);
                let requests = content.into_array().map_err(|error| error.to_string())?;
                return Ok(Part { requests, sequence: Some(sequence), dropped });
            }
        };

        let requests = source.select(drafts.iter().map(|draft| Request::of(draft, node)).collect());
        Ok(Part { requests: requests.map_err(|error| error.to_string())?, sequence: None, dropped: None })
    }

    #[doc(hidden)]
    pub async fn trace(&self, query: TraceQuery) -> serde_json::Result<EncodedTrace> {
        let source = query.source;
        let own = self.own_trace(&query);

        let mut nodes = Vec::new();
        let mut arrays = Vec::new();
        for (mut node, part) in self.gather(&Question::Trace(query), own).await {
            if let Some(Part { requests, sequence, dropped }) = part {
                node.sequence = sequence;
                node.dropped = dropped;
                arrays.push(requests);
            }
            nodes.push(node);
        }
        Ok(EncodedTrace { nodes, requests: source.merge(arrays)? })
    }
}
