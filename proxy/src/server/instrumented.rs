//! Wraps a front end with the request ID, the audit trail, the logs, the trace and the metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, Request, Response, Uri, Version};
use hyper::body::{Body, Incoming};
use kodiak_listener::{access, audit};
use rand::RngExt;

use super::meters::Meters;
use super::paced::Paced;
use super::{ServerSettings, bucket_log, logged};
use crate::http::{Front, RequestBody, RequestContext, ResponseBody, header};
use crate::observe::Observer;
use crate::observe::record::{Recording, Start};
use crate::{logging, rate_limits};

const TRANSACTION_ID: HeaderName = HeaderName::from_static("x-trans-id");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-openstack-request-id");

pub(super) struct Instrumented {
    front: Arc<dyn Front>,
    meters: Meters,
    observer: Option<Arc<Observer>>,
    body_timeout: Duration,
    slow_request: Duration,
}

/// What is still needed of a request after the front end has consumed it.
struct Head {
    id: String,
    method: Method,
    uri: Uri,
    version: Version,
    client: SocketAddr,
    begun: Instant,
}

impl Instrumented {
    pub(super) fn new(
        front: Arc<dyn Front>,
        observer: Option<Arc<Observer>>,
        settings: &ServerSettings,
    ) -> Instrumented {
        Instrumented {
            meters: Meters::new(front.name()),
            front,
            observer,
            body_timeout: Duration::from_secs(settings.body_timeout),
            slow_request: Duration::from_millis(settings.slow_request_ms),
        }
    }

    /// From the inside out: the access log, the bucket log, the trace, the audit trail and the metrics.
    pub(super) async fn handle(
        &self,
        request: Request<Incoming>,
        client: SocketAddr,
        begun: Instant,
    ) -> Response<Paced> {
        let head = Head {
            id: transaction_id(),
            method: request.method().clone(),
            uri: request.uri().clone(),
            version: request.version(),
            client,
            begun,
        };
        let origin = audit::Origin::new(&head.id, Some(client.ip()), request.headers());
        let recording = self.begin_trace(&head);

        let handler = self.with_access_log(request, &head, &recording);
        let handler = std::pin::pin!(recording.run(logging::collect(handler)));
        let (mut response, records) =
            audit::record(origin, handler, |(response, _)| response.status().as_u16()).await;

        if !records.is_empty() {
            bucket_log::respond(records, (&head.method, &head.uri, head.version), &mut response);
        }
        add_id(&mut response, &head.id);
        self.measure(&head, &response, &recording);
        response.map(|body| Paced::new(body, recording))
    }

    fn begin_trace(&self, head: &Head) -> Recording {
        let start = Start {
            at: head.begun,
            id: &head.id,
            api: self.front.name(),
            method: head.method.as_str(),
            address: head.client.ip(),
        };
        self.observer.as_ref().map(|observer| observer.begin(start)).unwrap_or_default()
    }

    fn with_access_log(
        &self,
        request: Request<Incoming>,
        head: &Head,
        recording: &Recording,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        let entry = access::Entry::begin(self.front.name(), &head.id, Some(head.client), &request);
        let received = match &entry {
            Some(entry) => logged::received(entry, &self.meters.received),
            None => self.meters.received.clone(),
        };

        let request =
            request.map(|body| RequestBody::recorded(body, self.body_timeout, received, recording.handle()));
        let handler = self.front.handle(request, RequestContext { id: head.id.clone(), peer: head.client });
        match entry {
            Some(entry) => Box::pin(logged::record(entry, handler)),
            None => handler,
        }
    }

    fn measure(&self, head: &Head, response: &Response<ResponseBody>, recording: &Recording) {
        let Head { id, method, .. } = head;
        let length = response.body().size_hint().exact().unwrap_or_else(|| declared(response));
        let status = response.status().as_u16();
        let took = head.begun.elapsed();

        recording.respond(status, if method == Method::HEAD { 0 } else { length });
        self.meters.sent.increment(length);
        self.meters.record(method, status, took);
        if took.saturating_sub(rate_limits::delay_of(response)) >= self.slow_request {
            let path = head.uri.path();
            tracing::warn!(target: "kodiak_proxy::server", %id, api = self.front.name(), %method, path, status, ?took, "slow request");
        }
    }
}

fn add_id(response: &mut Response<ResponseBody>, id: &str) {
    if let Ok(value) = HeaderValue::from_str(id) {
        let headers = response.headers_mut();
        headers.insert(TRANSACTION_ID, value.clone());
        headers.insert(REQUEST_ID, value);
    }
}

/// The length that an answer's head states for its body.
fn declared(response: &Response<ResponseBody>) -> u64 {
    header(response.headers(), "content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
}

/// As Swift's: `tx`, 21 random hex digits, a dash, and the time in hex.
fn transaction_id() -> String {
    let random: u128 = rand::rng().random();
    let seconds = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let mut id = String::with_capacity(34);
    id.push_str("tx");
    push_hex(&mut id, random, 21);
    id.push('-');
    push_hex(&mut id, seconds.into(), 10);
    id
}

/// Appends the lowest `digits` hexadecimal digits.
fn push_hex(out: &mut String, value: u128, digits: u32) {
    out.extend(
        (0..digits).rev().map(|digit| char::from(b"0123456789abcdef"[(value >> (4 * digit)) as usize & 15])),
    );
}
