//! `/metrics` for Prometheus, and what only this program knows.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kodiak_listener::{Connection, Limits, Listener, Transport, WhenFull};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_node::Node;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::sync::watch;

use crate::object_plane::readiness::Probe;

/// Upper bounds of the latency histograms, seconds.
pub const LATENCIES: [f64; 14] =
    [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0];
/// Upper bounds of the histogram of writes in a group.
const GROUPS: [f64; 9] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0];
/// How often histograms are gathered in.
const UPKEEP: Duration = Duration::from_secs(5);
/// Time for a request's head.
const HEAD: Duration = Duration::from_secs(10);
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
}

/// Starts the metrics listener if it has an address, and returns the URL of `/metrics`.
pub async fn start(
    address: Option<SocketAddr>,
    transport: &Transport,
    sources: &Arc<Sources>,
) -> Result<Option<String>> {
    let Some(address) = address else { return Ok(None) };
    let listener = crate::https::bind("metrics", address, transport).await?;
    let url = listener.url()? + "/metrics";
    tokio::spawn(serve(listener, sources.clone()));
    Ok(Some(url))
}

/// Serves `/metrics`, `/healthz` and `/readyz` until the process ends.
pub async fn serve(listener: Listener, sources: Arc<Sources>) {
    let upkeep = sources.recorder.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(UPKEEP);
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
    let Sources { recorder, node, jobs, probe } = sources;
    let mut kind = "text/plain; version=0.0.4";
    let (status, text) = match request.uri().path() {
        "/metrics" => {
            devices(node);
            background(jobs);
            (200, recorder.render())
        }
        "/healthz" => match node.status().iter().find(|device| device.failed) {
            None => (200, "ok\n".to_owned()),
            Some(failed) => (503, format!("device {} has failed and is not accepting writes\n", failed.name)),
        },
        "/readyz" => {
            let readiness = probe.check().await;
            kind = "application/json";
            (if readiness.ready { 200 } else { 503 }, format!("{}\n", serde_json::json!(readiness)))
        }
        _ => (404, "see /metrics, /healthz and /readyz\n".to_owned()),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = hyper::StatusCode::from_u16(status).unwrap_or_default();
    let kind = hyper::header::HeaderValue::from_static(kind);
    response.headers_mut().insert(hyper::header::CONTENT_TYPE, kind);
    response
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
