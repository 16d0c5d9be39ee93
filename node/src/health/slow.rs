//! Reports the devices that are much slower than their peers.

use std::collections::BTreeMap;

use kodiak_proxy::store::SlowDevice;

use super::Node;
use crate::finding::{Code, Finding};

/// The working devices that are slow for any node, by node and name.
pub(super) fn devices(nodes: &[Node]) -> BTreeMap<(&str, &str), &SlowDevice> {
    let is_working = |slow: &&SlowDevice| {
        let report = nodes.iter().find(|node| node.name == slow.node).and_then(Node::report);
        report.is_some_and(|report| !report.failures.contains_key(&slow.device))
    };
    let reported = nodes.iter().filter_map(Node::report).flat_map(|report| &report.slow_devices);
    reported.filter(is_working).map(|slow| ((slow.node.as_str(), slow.device.as_str()), slow)).collect()
}

pub(super) fn findings(nodes: &[Node]) -> Vec<Finding> {
    let slow = devices(nodes);
    let mut findings = Vec::new();
    for (node, report) in nodes.iter().filter_map(|node| Some((node, node.report()?))) {
        let own: Vec<_> = slow.values().filter(|it| it.node == node.name).collect();
        let is_whole_node = nodes.len() > 1 && own.len() == report.file_systems.len();
        let suspects = if is_whole_node { "the node's network, its load and the disk" } else { "the disk" };

        for SlowDevice { node, device, millis, peer_millis, .. } in own {
            let known = report.locations.get(device).filter(|it| !it.drives.is_empty());
            let disk = known.map(|it| format!(" Disk: {}.", it.describe(true))).unwrap_or_default();
            let message = format!(
                "Device {device} of node {node} is slow: its requests take {millis} ms, and those of the others up to \
                 {peer_millis} ms. Check {suspects}.{disk}"
            );
            findings.push(Code::DEVICE_SLOW.finding(message).of_node(node).about(device));
        }
    }
    findings
}
