//! `/metrics` for Prometheus, and what only this program knows.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_listener::{Connection, Limits, Listener, WhenFull};
use kodiak_proxy::observe::Observer;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_node::Node;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::admin::traffic::History;
use crate::checkpoint::scheduler::Checkpoints;
use crate::clock::Timekeeper;
use crate::config::roles::{Role, Roles};
use crate::control_plane::state::State;
use crate::health::Monitor;
use crate::lifecycle::{Lifecycle, is_cut_off};
use crate::object_plane::devices::Inventory;
use crate::object_plane::losses::LossWatch;
use crate::object_plane::readiness::Probe;
use crate::object_plane::reload::Reloader;
use crate::object_plane::root_key::RootKey;
use crate::object_plane::witness::Witness;

/// Upper bounds of the latency histograms, seconds.
pub const LATENCIES: [f64; 14] =
    [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0];
/// Upper bounds of the histogram of writes in a group.
const GROUPS: [f64; 9] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0];
/// How often histograms are gathered in.
const UPKEEP: Duration = Duration::from_secs(5);
/// Time for a request's head.
const HEAD: Duration = Duration::from_secs(10);
/// The longest `wait` of `/may-stop`.
const MAX_WAIT: Duration = Duration::from_secs(600);
const LIMITS: Limits = Limits {
    max_connections: 1024,
    when_full: WhenFull::Refuse,
    send_timeout: Some(Duration::from_secs(60)),
    drain: Duration::ZERO,
};

/// Makes the process's metrics available.
pub fn install() -> Result<PrometheusHandle> {
    builder()?.install_recorder().context("cannot install the metrics recorder")
}

/// A recorder's configuration, with the buckets of the histograms.
pub fn builder() -> Result<PrometheusBuilder> {
    Ok(PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &LATENCIES)?
        .set_buckets_for_metric(Matcher::Suffix("_group_size".into()), &GROUPS)?)
}

/// What the metrics listener reports on.
pub struct Sources {
    pub recorder: PrometheusHandle,
    pub node: Arc<Node>,
    pub jobs: Arc<Jobs>,
    pub probe: Probe,
    pub roles: Roles,
    pub control_plane: watch::Receiver<State>,
    /// Set from the end of the start until the listeners close.
    pub is_serving: AtomicBool,
    pub lifecycle: Lifecycle,
    pub health: Monitor,
    pub observer: Arc<Observer>,
    pub traffic: Arc<History>,
    pub reloader: Reloader,
    pub root_key: Arc<RootKey>,
    pub time: Arc<Timekeeper>,
    pub losses: LossWatch,
    pub witness: Arc<Witness>,
    pub inventory: parking_lot::Mutex<Inventory>,
    pub membership: Option<Arc<Membership>>,
    /// Reaches the other members of a cluster.
    pub peers: Option<Arc<TlsPeers>>,
    /// Set once the control plane runs, if this node writes checkpoints.
    pub checkpoints: std::sync::OnceLock<Arc<Checkpoints>>,
}

/// Serves `/metrics`, `/healthz`, `/readyz` and `/may-stop` until the process ends.
pub async fn serve(listener: Listener, sources: Arc<Sources>) {
    let upkeep = sources.recorder.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(UPKEEP);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            upkeep.run_upkeep();
        }
    });
    // Health checks are served while the other listeners drain.
    let (_running, never) = watch::channel(false);
    listener.run(LIMITS, never, move |accepted| connection(accepted, sources.clone())).await;
}

async fn connection(accepted: Connection, sources: Arc<Sources>) {
    let service = service_fn(move |request| {
        let sources = sources.clone();
        async move { Ok::<_, Infallible>(answer(request, &sources).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD)
        .serve_connection(TokioIo::new(accepted.stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "metrics connection ended");
    }
}

async fn answer(request: Request<Incoming>, sources: &Sources) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; version=0.0.4";
    const JSON: &str = "application/json";
    if request.uri().path().starts_with("/readyz") {
        sources.lifecycle.note_readiness_check();
    }
    let ((status, text), kind) = match request.uri().path() {
        "/metrics" => {
            devices(&sources.node);
            background(&sources.jobs);
            sources.health.export(sources.is_serving.load(Ordering::Relaxed));
            let losses = sources.losses.losses();
            metrics::gauge!("kodiak_objects_lost").set(losses.lost as f64);
            metrics::gauge!("kodiak_objects_damaged").set(losses.damaged as f64);
            let text = without_removed_devices(sources, sources.recorder.render());
            let text = text + &sources.health.class_metrics();
            ((200, text + &crate::observe::bucket_metrics(&sources.observer)), TEXT)
        }
        "/healthz" => (health(sources), TEXT),
        "/readyz" => (readiness(sources).await, JSON),
        "/readyz/node" => {
            (why_no_traffic(sources).map_or((200, "ok\n".into()), |why| (503, format!("{why}\n"))), TEXT)
        }
        "/readyz/control-plane" => {
            let state = sources.control_plane.borrow().clone();
            let is_ready = state == State::Running && !sources.lifecycle.is_stopping();
            ((if is_ready { 200 } else { 503 }, format!("{}\n", json!(state))), JSON)
        }
        "/may-stop" => match requested_wait(request.uri().query().unwrap_or("")) {
            Some(wait) => {
                let verdict = sources.lifecycle.stop_check.verdict(wait).await;
                ((if verdict.may_stop { 200 } else { 412 }, format!("{}\n", json!(*verdict))), JSON)
            }
            None => ((400, "the only parameter is wait, from wait=0s to wait=10m\n".to_owned()), TEXT),
        },
        _ => (
            (
                404,
                "see /metrics, /healthz, /readyz, /readyz/node, /readyz/control-plane and /may-stop\n"
                    .to_owned(),
            ),
            TEXT,
        ),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = hyper::StatusCode::from_u16(status).unwrap_or_default();
    let kind = hyper::header::HeaderValue::from_static(kind);
    response.headers_mut().insert(hyper::header::CONTENT_TYPE, kind);
    response
}

/// Returns `None` if the query string is invalid.
fn requested_wait(query: &str) -> Option<Duration> {
    if query.is_empty() {
        return Some(Duration::ZERO);
    }
    humantime::parse_duration(query.strip_prefix("wait=")?).ok().filter(|wait| *wait <= MAX_WAIT)
}

/// 503 means that the node needs the operator. A database outage is not the node's fault, and a restart would not help.
fn health(sources: &Sources) -> (u16, String) {
    if let Some(failed) = sources.node.status().iter().find(|device| device.failed) {
        return (503, format!("device {} has failed and is not accepting writes\n", failed.name));
    }
    match &*sources.control_plane.borrow() {
        State::Failed(reason) => (503, format!("the control plane has failed: {reason}\n")),
        State::Unavailable(reason) => {
            (200, format!("degraded: the control plane is unavailable: {reason}\n"))
        }
        State::Off | State::Starting | State::Running => (200, "ok\n".to_owned()),
    }
}

/// A database outage must not make a load balancer drop every proxy, so it counts only where no objects are served.
async fn readiness(sources: &Sources) -> (u16, String) {
    let mut readiness = sources.probe.check().await;
    let control_plane = sources.control_plane.borrow().clone();
    let serves_objects = sources.roles.has(Role::Proxy) || sources.roles.has(Role::Storage);
    readiness.ready &= sources.is_serving.load(Ordering::Relaxed)
        && !sources.lifecycle.is_stopping()
        && (serves_objects || control_plane == State::Running);
    let mut body = json!(readiness);
    body["control_plane"] = json!(control_plane);
    (if readiness.ready { 200 } else { 503 }, format!("{body}\n"))
}

/// Why another node would serve clients better. It calls nothing, so a few dead nodes cannot fail all others.
pub fn why_no_traffic(sources: &Sources) -> Option<&'static str> {
    if sources.lifecycle.is_stopping() {
        return Some("the node is stopping");
    }
    if !sources.is_serving.load(Ordering::Relaxed) {
        return Some("the node is starting");
    }
    let serves_objects = sources.roles.has(Role::Proxy) || sources.roles.has(Role::Storage);
    if !serves_objects && *sources.control_plane.borrow() != State::Running {
        return Some("the control plane is not running");
    }
    let (Some(membership), Some(peers)) = (&sources.membership, &sources.peers) else {
        return sources.node.status().iter().all(|device| device.failed).then_some("every device has failed");
    };
    if crate::lifecycle::is_leaving(membership) {
        return Some("the node is leaving the cluster");
    }
    if is_cut_off(membership, peers) {
        return Some("the node is cut off from most storage nodes");
    }
    if sources.root_key.is_waiting() {
        return Some("the node is waiting for the other nodes to confirm the root key pair");
    }
    sources.lifecycle.waiting_for()
}

/// The recorder never forgets a series, so a removed device would keep its alerts firing.
fn without_removed_devices(sources: &Sources, text: String) -> String {
    let (inventory, present) = (sources.inventory.lock(), sources.node.status());
    let removed = inventory.removed.iter().filter(|name| present.iter().all(|device| device.name != **name));
    removed
        .map(|name| format!("device=\"{name}\""))
        .fold(text, |text, label| text.split_inclusive('\n').filter(|line| !line.contains(&label)).collect())
}

fn devices(node: &Node) {
    for device in node.status() {
        let label = [("device", device.name)];
        metrics::gauge!("kodiak_device_available_bytes", &label).set(device.available as f64);
        metrics::gauge!("kodiak_device_size_bytes", &label).set(device.total as f64);
        metrics::gauge!("kodiak_device_missing_partitions", &label).set(device.missing as f64);
        metrics::gauge!("kodiak_device_failed", &label).set(f64::from(u8::from(device.failed)));
    }
}

fn background(jobs: &Jobs) {
    for status in jobs.statuses() {
        let label = [("job", status.kind.name().to_owned()), ("device", status.device)];
        metrics::counter!("kodiak_job_passes_total", &label).absolute(status.passes);
        metrics::counter!("kodiak_job_changed_total", &label).absolute(status.total.changed);
        metrics::counter!("kodiak_job_failed_total", &label).absolute(status.total.failed);
        metrics::counter!("kodiak_job_waiting_total", &label).absolute(status.total.waiting);
        metrics::gauge!("kodiak_job_rate_limit", &label).set(status.rate as f64);
        metrics::gauge!("kodiak_job_running", &label).set(f64::from(u8::from(status.running.is_some())));
        let running = status.running.as_ref();
        let (done, of) = running.map_or((0, 0), |running| (running.done, running.of.unwrap_or(0)));
        metrics::gauge!("kodiak_job_pass_done", &label).set(done as f64);
        metrics::gauge!("kodiak_job_pass_of", &label).set(of as f64);
        let begun = running.map_or(0, |running| running.begun);
        metrics::gauge!("kodiak_job_pass_begun_timestamp", &label).set(begun as f64);
        if let Some(last) = status.last {
            metrics::gauge!("kodiak_job_last_pass_milliseconds", &label).set(last.millis as f64);
            metrics::gauge!("kodiak_job_last_pass_ended_timestamp", &label).set(last.ended as f64);
            metrics::gauge!("kodiak_job_last_pass_failed", &label)
                .set(f64::from(u8::from(last.error.is_some())));
        }
    }
}
