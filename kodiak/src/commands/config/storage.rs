//! Checks of the devices, the rings and the cluster state.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kodiak_cluster::Home;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::mirror;
use kodiak_node::object_plane::{member, standalone, verify};
use kodiak_node::placement;
use kodiak_proxy::store::Placement;
use kodiak_storage_node::FailedDevice;

use super::Findings;

pub(super) fn check(settings: &Settings, findings: &mut Findings) {
    check_distinct(settings, findings);
    check_index(settings, findings);
    let Some(placement) = findings.record(placement::placement(settings)) else { return };
    check_rings(settings, &placement, findings);
    if settings.cluster.folder.is_none() {
        let differences = verify::policies::differences(settings, &placement, &data::slots(settings));
        let differences = findings.record(differences).unwrap_or_default();
        findings.errors.extend(differences);
    }
    let Some(unavailable) = findings.record(unavailable_disks(settings)) else { return };
    let describe =
        |device: &FailedDevice| format!("device {} is unavailable: {}", device.name, device.reason);
    findings.warnings.extend(unavailable.iter().map(describe));
    if !unavailable.is_empty() && unavailable.len() == settings.storage.devices.len() {
        findings.errors.push("no device in storage.devices is available: mount at least one".into());
    }
}

fn check_index(settings: &Settings, findings: &mut Findings) {
    let Some(index) = &settings.index else { return };
    for name in
        index.devices.keys().filter(|name| settings.storage.devices.iter().all(|it| it.name != **name))
    {
        findings.warnings.push(format!("index.devices names {name}, which is not in storage.devices"));
    }
    for path in index.path.iter().chain(index.devices.values()).filter(|path| !path.is_dir()) {
        findings.warnings.push(format!(
            "the index path {} is not a directory, so a start keeps the indexes on their devices",
            path.display()
        ));
    }
}

fn check_distinct(settings: &Settings, findings: &mut Findings) {
    let devices = &settings.storage.devices;
    for (index, device) in devices.iter().enumerate() {
        let (name, path, earlier) = (&device.name, data::resolve(&device.path), &devices[..index]);
        if earlier.iter().any(|other| other.name == *name) {
            findings
                .errors
                .push(format!("storage.devices lists {name} twice: give each device its own name"));
        }
        if let Some(other) = earlier.iter().find(|other| data::resolve(&other.path) == path) {
            findings.errors.push(format!(
                "devices {} and {name} both use {}: give each device its own directory",
                other.name,
                path.display()
            ));
        }
    }
}

fn check_rings(settings: &Settings, placement: &Placement, findings: &mut Findings) {
    let objects = placement.objects.iter().map(|policy| &policy.ring);
    let rings = [&placement.accounts, &placement.containers].into_iter().chain(objects);
    let in_rings: Vec<_> = rings.flat_map(|ring| ring.devices()).collect();
    let node = &settings.cluster.node;
    let other = in_rings.iter().find(|device| device.node != *node);
    if let Some(other) = other.filter(|_| settings.cluster.folder.is_none()) {
        return findings.errors.push(format!(
            "cluster.node is {node:?}, but the rings have devices on node {:?}. All devices of a standalone node \
             must be on that node: correct cluster.node or the rings",
            other.node
        ));
    }
    let own: BTreeSet<&str> =
        in_rings.iter().filter(|it| it.node == *node).map(|it| it.name.as_str()).collect();
    let configured: BTreeSet<&str> = settings.storage.devices.iter().map(|it| it.name.as_str()).collect();
    for name in own.difference(&configured) {
        findings
            .errors
            .push(format!("the rings have device {name}, but storage.devices does not: add it back"));
    }
    // A member adds its new devices to the rings when it starts.
    for name in configured.difference(&own).filter(|_| settings.cluster.folder.is_none()) {
        findings.warnings.push(format!("device {name} is in no ring, so it gets no data"));
    }
}

/// The disks that are missing, unreadable or wrong. The node starts without those.
fn unavailable_disks(settings: &Settings) -> Result<Vec<FailedDevice>> {
    let (Some(folder), node) = (&settings.cluster.folder, &settings.cluster.node) else {
        return standalone::verify_devices(settings);
    };
    let map = placement::stored_map(folder, node)?;
    map.member(node).with_context(|| format!("{node} is no longer a cluster member"))?;
    let disks = Home::new(folder).disks(map.cluster, node)?;
    mirror::check_replacements(settings, &disks, &data::slots(settings))?;
    let mut unavailable = Vec::new();
    for slot in data::slots(settings) {
        ensure!(
            disks.devices().any(|name| name == slot.device),
            "device {} is not initialized: remove it from storage.devices and run `kodiak device add`",
            slot.device
        );
        match disks.problem(&slot) {
            Some(error) if error.stops_node() => anyhow::bail!(member::explain(&error)),
            problem => {
                unavailable.extend(problem.map(|error| member::failed_device(&slot, &error.to_string())))
            }
        }
    }
    Ok(unavailable)
}
