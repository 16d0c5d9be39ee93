//! `/metrics` for Prometheus, and what only this program knows.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kodiak_listener::{Connection, Limits, Listener, WhenFull};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_node::Node;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::config::roles::Role;
use crate::control_plane::state::State;
use crate::running_node::RunningNode;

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

/// Serves `/metrics`, `/healthz`, `/readyz` and `/may-stop` until the process ends.
pub async fn serve(listener: Listener, running: Arc<RunningNode>) {
    let upkeep = running.recorder.clone();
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
    listener.run(LIMITS, never, move |accepted| connection(accepted, running.clone())).await;
}

async fn connection(accepted: Connection, running: Arc<RunningNode>) {
    let service = service_fn(move |request| {
        let running = running.clone();
        async move { Ok::<_, Infallible>(answer(request, &running).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD)
        .serve_connection(TokioIo::new(accepted.stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "metrics connection ended");
    }
}

async fn answer(request: Request<Incoming>, running: &RunningNode) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; version=0.0.4";
    const JSON: &str = "application/json";
    if request.uri().path().starts_with("/readyz") {
        running.lifecycle.note_readiness_check();
    }
    let ((status, text), kind) = match request.uri().path() {
        "/metrics" => {
            devices(&running.node);
            background(&running.jobs);
            running.health.export(running.is_serving.load(Ordering::Relaxed));
            let losses = running.losses.losses();
            metrics::gauge!("kodiak_objects_lost").set(losses.lost as f64);
            metrics::gauge!("kodiak_objects_damaged").set(losses.damaged as f64);
            let text = without_removed_devices(running, running.recorder.render());
            let text = text + &running.health.class_metrics();
            ((200, text + &crate::observe::bucket_metrics(&running.observer)), TEXT)
        }
        "/healthz" => (health(running), TEXT),
        "/readyz" => (readiness(running).await, JSON),
        "/readyz/node" => {
            (running.why_no_traffic().map_or((200, "ok\n".into()), |why| (503, format!("{why}\n"))), TEXT)
        }
        "/readyz/control-plane" => {
            let state = running.control_plane.borrow().clone();
            let is_ready = state == State::Running && !running.lifecycle.is_stopping();
            ((if is_ready { 200 } else { 503 }, format!("{}\n", json!(state))), JSON)
        }
        "/may-stop" => match requested_wait(request.uri().query().unwrap_or("")) {
            Some(wait) => {
                let verdict = running.stop_check.verdict(wait).await;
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
fn health(running: &RunningNode) -> (u16, String) {
    if let Some(failed) = running.node.status().iter().find(|device| device.failed) {
        return (503, format!("device {} has failed and is not accepting writes\n", failed.name));
    }
    match &*running.control_plane.borrow() {
        State::Failed(reason) => (503, format!("the control plane has failed: {reason}\n")),
        State::Unavailable(reason) => {
            (200, format!("degraded: the control plane is unavailable: {reason}\n"))
        }
        State::Off | State::Starting | State::Running => (200, "ok\n".to_owned()),
    }
}

/// A database outage must not make a load balancer drop every proxy, so it counts only where no objects are served.
async fn readiness(running: &RunningNode) -> (u16, String) {
    let mut readiness = running.probe.check().await;
    let control_plane = running.control_plane.borrow().clone();
    let serves_objects = running.roles.has(Role::Proxy) || running.roles.has(Role::Storage);
    readiness.ready &= running.is_serving.load(Ordering::Relaxed)
        && !running.lifecycle.is_stopping()
        && (serves_objects || control_plane == State::Running);
    let mut body = json!(readiness);
    body["control_plane"] = json!(control_plane);
    (if readiness.ready { 200 } else { 503 }, format!("{body}\n"))
}

/// The recorder never forgets a series, so a removed device would keep its alerts firing.
fn without_removed_devices(running: &RunningNode, text: String) -> String {
    let (inventory, present) = (running.inventory.lock(), running.node.status());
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
