//! The process's metrics recorder.

use anyhow::{Context, Result};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

/// Upper bounds of the latency histograms, seconds.
pub const LATENCIES: [f64; 14] =
    [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0];
/// Upper bounds of the histogram of writes in a group.
const GROUPS: [f64; 9] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0];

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
