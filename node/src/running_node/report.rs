//! Builds this node's [`Report`].

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use kodiak_compute::UsagePeriod;
use kodiak_storage_api::NodeError;
use rustix::fs::StatVfsMountFlags;

use super::RunningNode;
use crate::config::roles::Role;
use crate::control_plane::state::State;
use crate::database::Watcher;
use crate::disks;
use crate::finding::{Code, Finding};
use crate::lifecycle::is_cut_off;
use crate::report::{MachineState, Report, RouterState};

/// With less, the database and the configuration may soon fail to be written.
const MIN_STATE_SPACE: u64 = 16 << 20;

fn compaction_problem((device, error): (String, NodeError)) -> Finding {
    let message = match error {
        NodeError::Full => format!(
            "device {device} has too little free space to reclaim deleted data. Free 16 MiB on its file system"
        ),
        error => format!("device {device} fails to reclaim deleted data ({error}). Check its disk"),
    };
    Code::COMPACTION_FAILING.finding(message).about(device)
}

impl RunningNode {
    fn findings(&self) -> Vec<Finding> {
        let control_plane = match &*self.control_plane.borrow() {
            State::Failed(reason) | State::Unavailable(reason) => {
                Some(format!("the control plane is down: {reason}"))
            }
            State::Off | State::Starting | State::Running => None,
        };
        let inventory = self.inventory.lock();
        let full_folder = rustix::fs::statvfs(&inventory.state_folder)
            .is_ok_and(|it| {
                !it.f_flag.contains(StatVfsMountFlags::RDONLY)
                    && it.f_bavail.saturating_mul(it.f_frsize) < MIN_STATE_SPACE
            })
            .then(|| "the file system of its data directory is full. Free space there".to_owned());
        let map = self.membership.as_ref().map(|membership| membership.map());
        let stalled = self.node.stalled_devices().into_iter();
        let stalled = stalled.map(|name| {
            Code::BACKFILL_STALLED.finding(inventory.stalled_error_under(&name, map.as_deref())).about(name)
        });
        let compactions = self.node.compaction_failures().into_iter().map(compaction_problem);
        let indexes = self.node.index_problems().into_iter().map(|problem| {
            format!("{problem}, so the indexes are on their devices. Restore the path and restart the node")
        });

        let mut findings = Vec::from_iter(self.time.problem().map(|it| Code::CLOCK_WRONG.finding(it)));
        if let (Some(membership), Some(peers)) = (&self.membership, &self.peers)
            && self.is_serving.load(Ordering::Relaxed)
            && self.lifecycle.waiting_for().is_none()
            && is_cut_off(membership, peers)
        {
            findings.push(
                Code::NODE_CUT_OFF
                    .finding("most storage nodes do not respond to it. If they are up, check its network"),
            );
        }
        findings.extend(control_plane.map(|it| Code::CONTROL_PLANE_DOWN.finding(it)));
        findings.extend(full_folder.map(|it| Code::DATA_DIRECTORY_FULL.finding(it)));
        findings.extend(self.lan_problem().map(|it| Code::LAN_DISCONNECTED.finding(it)));
        if self.host.lock().as_ref().is_some_and(kodiak_host::Host::routes_alone) {
            findings.push(Code::STANDBY_UNREADY.finding(
                "its tunnels reach no other node, so servers there have no routers. Allow UDP port 6081 between the nodes",
            ));
        }
        findings.extend(stalled);
        findings.extend(compactions);
        findings.extend(self.losses.problems().into_iter().map(|it| Code::RECORDS_LOST.finding(it)));
        findings.extend(self.node.lacking_segments().first().map(|segment| {
            Code::OBJECTS_LOST.finding(format!(
                "{} is missing or cut short. Before you delete any lost object, put that file back and restart the node",
                segment.display()
            ))
        }));
        findings.extend(indexes.map(|it| Code::INDEX_PATH_UNUSABLE.finding(it)));
        findings
    }

    fn lan_problem(&self) -> Option<String> {
        let host = self.host.lock().clone()?;
        if let Some(interface) = host.missing_lan_interface() {
            return Some(format!(
                "it cannot serve floating IPs or SNAT on {interface}. Run `kodiak lan show` there"
            ));
        }
        let trunk = match host.trunk() {
            Ok(trunk) => trunk?,
            Err(error) => return Some(format!("{error}. Run `kodiak lan attach` there again")),
        };
        let interface = &trunk.interface;
        (host.is_trunk_connected(&trunk) == Some(false)).then(|| {
            format!("its servers are not connected to the LAN on {interface}. Run `kodiak lan show` there")
        })
    }

    fn routers(&self) -> Option<RouterState> {
        let cluster = &self.health.settings().cluster;
        let host = self.host.lock().clone().filter(kodiak_host::Host::needs_builtin_ovn);
        let lan = host.as_ref().and_then(|host| host.lan().ok().flatten());
        let running = host.filter(|host| *host.started().borrow());
        // Without failover, OVN starts with the first server, and nothing depends on it before.
        if cluster.folder.is_none() || !cluster.ovn_failover && running.is_none() {
            return None;
        }

        let obstacle = match &running {
            _ if self.control_plane.borrow().problem().is_some() => Some("its control plane is down"),
            None => Some("its OVN has not started. Run `kodiak doctor` there"),
            Some(_) => None,
        };
        Some(RouterState {
            has_failover: cluster.ovn_failover,
            lan: lan.map(|lan| format!("{}-{}", lan.first, lan.last)),
            is_rebuilding: running
                .as_ref()
                .is_some_and(|host| host.holds_ovn_lease() && !host.drives_routers()),
            carries_snat: running.as_ref().is_some_and(kodiak_host::Host::carries_snat),
            is_active: running.is_some_and(|host| host.holds_ovn_lease()),
            obstacle: obstacle.map(str::to_owned),
        })
    }

    /// Returns at once.
    pub fn report(&self) -> Report {
        let findings = self.findings();
        let devices_without_inodes = self.node.devices_without_inodes();
        let mut full_devices = BTreeSet::from_iter(self.node.full_devices());
        full_devices.extend(devices_without_inodes.iter().cloned());

        let backfilling =
            self.node.status().into_iter().filter(|it| it.missing > 0).map(|it| it.name).collect();
        let suspects = self.losses.store.suspect_partitions().into_iter();
        let inventory = self.inventory.lock();
        Report {
            backfilling,
            problems: findings.iter().map(|finding| finding.message.clone()).collect(),
            findings,
            failures: self
                .node
                .failed_devices()
                .into_iter()
                .map(|device| (device.name, device.reason))
                .collect(),
            file_systems: inventory.file_systems.clone(),
            disks: disks::of_devices(&inventory.file_systems),
            outage_groups: inventory.indexes.outage_groups(&inventory.file_systems),
            locations: inventory.locations.clone(),
            machine: Some(MachineState {
                version: crate::process::version().to_owned(),
                usage: self.machine.usage(UsagePeriod::Now),
            }),
            leaving: inventory.leaving.clone(),
            losses: self.losses.losses(),
            suspect_partitions: suspects.map(|(tree, partition)| (tree, partition.number())).collect(),
            checkpoint: self.checkpoints.get().and_then(|it| it.report()),
            full_devices: Vec::from_iter(full_devices),
            devices_without_inodes,
            rolled_back: self.node.rolled_back_devices(),
            reserve: self.health.settings().storage.reserve,
            reclaimable_bytes: self.node.reclaimable_bytes(),
            spare_bytes: self.node.spare_bytes(),
            unready: self.why_no_traffic().map(Into::into),
            has_write_affinity: self.probe.has_write_affinity,
            can_survey: true,
            lacks_proxy: !self.roles.has(Role::Proxy),
            holds_blocks: Some(self.losses.store.holds_blocks()),
            address: self.address.state(self.address_fitness()),
            database: self.database.as_deref().map(Watcher::state),
            routers: self.routers(),
            unreachable: self.lost_nodes.unreachable(),
            maintenance: self.maintenance.state(),
            ip: self.health.settings().cluster.listen.map(|address| address.ip()),
            slow_devices: self.losses.store.slow_devices(),
            is_catching_up: self.node.is_catching_up(),
            has_lost_records: !self.node.lost_record_markers().is_empty(),
        }
    }
}
