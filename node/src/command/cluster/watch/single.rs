//! The state of data movement on a standalone node.

use std::path::Path;

use anyhow::{Context, Result};
use kodiak_ring::RingBuilder;

use super::Observation;
use crate::command::cluster::standalone::fetch_readiness;
use crate::config::running;
use crate::config::settings::Settings;
use crate::local;

const RINGS_CHANGED: &str = "the ring files have changed. Restart the node to apply them";

/// Asks the server, and compares its rings with the ring files.
///
/// # Errors
/// If the server has no metrics listener to ask.
pub fn observe(folder: &Path, settings: &Settings) -> Result<Observation> {
    let mut seen = Observation::default();
    add_rings(&mut seen, settings)?;
    if let Ok(Some(status)) = local::ask::<local::Status>(settings, &local::Request::Status) {
        seen.missing = status.holdings.iter().map(|holding| holding.lacking.len() as u64).sum();
        seen.handoffs = status.holdings.iter().map(|holding| holding.for_others).sum();
        if status.rings != running::ring_digest(settings) {
            seen.lacks_report(RINGS_CHANGED.into());
        }
        for (name, problem) in &status.report.failures {
            seen.lacks_report(format!("device {name} has failed: {problem}"));
        }
        seen.add_reports(&[status.report]);
        seen.add_missed_writes(|| crate::health::gather(folder, settings));
        return Ok(seen);
    }
    // The node is down, or runs an older release.
    let Some(endpoints) = running::endpoints(folder) else {
        seen.lacks_report("the node is down. Start it with `kodiak up`".into());
        return Ok(seen);
    };
    let metrics = endpoints.local_metrics().context(
        "a standalone node reports its progress on the metrics listener: set metrics.listen and restart the node",
    )?;
    match running::rings_have_changed(folder, settings) {
        Some(false) => {}
        Some(true) => seen.lacks_report(RINGS_CHANGED.into()),
        None => seen.lacks_report("the server does not report which rings it uses. Restart it".into()),
    }
    match fetch_readiness(settings, &metrics) {
        Err(error) => seen.lacks_report(format!("the node does not respond: {error:#}")),
        Ok(readiness) => {
            for device in readiness.devices {
                seen.missing += device.missing as u64;
                seen.handoffs += device.handoffs as u64;
                if let Some(problem) = device.problem {
                    seen.lacks_report(format!("device {} has failed: {problem}", device.name));
                }
            }
        }
    }
    Ok(seen)
}

/// A standalone node does not rebalance by itself, except to move data to its class.
fn add_rings(seen: &mut Observation, settings: &Settings) -> Result<()> {
    let cluster = &settings.cluster;
    for path in cluster.account_ring.iter().chain(&cluster.container_ring).chain(&cluster.object_rings) {
        let file = path.display();
        let ring = RingBuilder::load(path).with_context(|| format!("cannot use the ring {file}"))?;
        let (loads, unsettled) = (ring.loads(), ring.unsettled());
        let is_draining = (ring.devices().zip(&loads))
            .any(|((device, is_removed), load)| (is_removed || device.weight == 0.0) && load.partitions > 0);
        let placed: usize = loads.iter().map(|load| load.partitions).sum();
        let lacks_replicas = (placed as f64) < (ring.replicas() * ring.partitions() as f64).floor();
        let remedy = format!("Run `kodiak ring rebalance {file}` and restart the node");
        if let moves @ 1.. = ring.ring().map_or(0, |ring| ring.outside_class()) {
            seen.deferred += moves as u64;
        } else if is_draining || lacks_replicas {
            seen.deferred += unsettled as u64;
            seen.waiting_for.push(format!("{file} has moves that are not assigned yet. {remedy}"));
        } else if unsettled > 0 {
            seen.warnings.push(format!("{file} is unbalanced by about {unsettled} replicas. {remedy}"));
        }
    }
    Ok(())
}
