//! The nodes and rings of a cluster or a standalone store. These functions block.

use anyhow::Result;
use kodiak_dashboard::status::{Device, Job, Node, Progress, Ring};
use kodiak_ring::RingBuilder;
use kodiak_storage_api::jobs::JobStatus;

use crate::config::settings::Settings;
use crate::operator::Operator;
use crate::running_node::RunningNode;

pub struct Layout {
    pub nodes: Vec<Node>,
    pub rings: Vec<Ring>,
}

pub fn inspect(settings: &Settings, running: &RunningNode) -> Result<Layout> {
    match &settings.cluster.folder {
        Some(home) => cluster(&Operator::at(home, &settings.cluster, None)?),
        None => standalone(settings, running),
    }
}

fn standalone(settings: &Settings, running: &RunningNode) -> Result<Layout> {
    let devices = running.node.status().into_iter().map(|device| Device {
        name: device.name,
        failed: device.failed,
        size_bytes: device.total,
        available_bytes: device.available,
        missing_partitions: device.missing as u64,
    });
    let node = Node {
        name: settings.cluster.node.clone(),
        problem: None,
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        devices: devices.collect(),
        jobs: running.jobs.statuses().into_iter().map(job).collect(),
    };
    let listings =
        [("account", &settings.cluster.account_ring), ("container", &settings.cluster.container_ring)];
    let listings = listings.into_iter().filter_map(|(name, path)| Some((name.to_owned(), path.as_ref()?)));
    let policies = running.inventory.lock().object_rings.clone();
    let files = listings.chain(policies.iter().map(|(name, path)| (format!("object ({name})"), path)));
    let rings = files.map(|(name, path)| {
        let file = RingBuilder::load(path)?;
        let owner = file.records_of().and_then(|policy| policies.get(usize::from(policy.0)));
        Ok(ring(owner.map_or(name, |(owner, _)| format!("record ({owner})")), &file))
    });
    Ok(Layout { nodes: vec![node], rings: rings.collect::<Result<_>>()? })
}

fn cluster(operator: &Operator) -> Result<Layout> {
    let mut nodes = Vec::new();
    for ((member, status), jobs) in
        operator.map().members.iter().zip(operator.statuses()).zip(operator.jobs())
    {
        let devices = status.iter().flat_map(|status| &status.devices).map(|device| Device {
            name: device.name.clone(),
            failed: device.failed,
            size_bytes: device.total,
            available_bytes: device.available,
            missing_partitions: device.missing as u64,
        });
        nodes.push(Node {
            name: member.name.clone(),
            devices: devices.collect(),
            version: status.as_ref().ok().map(|status| status.version.clone()),
            problem: status.err(),
            jobs: jobs.into_iter().flatten().map(job).collect(),
        });
    }
    let rings = operator.map().rings().map(|(name, file, _)| Ok(ring(name, &file.builder()?)));
    Ok(Layout { nodes, rings: rings.collect::<Result<_>>()? })
}

fn ring(name: String, ring: &RingBuilder) -> Ring {
    let (replicas, partitions) = (ring.replicas(), ring.partitions() as u64);
    Ring { name, replicas, partitions, balance: ring.balance(), dispersion: ring.dispersion().percent() }
}

fn job(status: JobStatus) -> Job {
    Job {
        name: status.kind.name().to_owned(),
        device: status.device,
        running: status.running.map(|pass| Progress { done: pass.done, total: pass.of }),
        passes: status.passes,
        error: status.last.and_then(|pass| pass.error),
    }
}
