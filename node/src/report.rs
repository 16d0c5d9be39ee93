//! What a node says about its health, to commands and to other members. It is JSON, so later releases can add fields.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use kodiak_storage_api::{NodeError, Tree};
use rustix::fs::StatVfsMountFlags;
use serde::{Deserialize, Serialize};

use crate::checkpoint::scheduler::CheckpointState;
use crate::config::roles::Role;
use crate::control_plane::state::State;
use crate::health::{Code, Finding};
use crate::layout::disks;
use crate::lifecycle::is_cut_off;
use crate::metrics::Sources;

/// With less, the database and the configuration may soon fail to be written.
const MIN_STATE_SPACE: u64 = 16 << 20;

/// The part of a node's health that releases up to e5b74ca do not report.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Problems of the node, each with its remedy.
    pub findings: Vec<Finding>,
    /// The messages of the findings. Release 0.3.0 sends and reads only these.
    pub problems: Vec<String>,
    /// Why each failed device has failed.
    pub failures: BTreeMap<String, String>,
    /// The file system of each device. Devices on the same one fail together.
    pub file_systems: BTreeMap<String, u64>,
    /// The disk under each of those file systems.
    pub disks: BTreeMap<String, u64>,
    /// Devices with the same number can be stopped by one failed disk, which holds their data or their indexes. It is
    /// empty if the indexes add no disk to `disks`.
    pub outage_groups: BTreeMap<String, u64>,
    /// Removed devices that are still open.
    pub leaving: Vec<String>,
    pub losses: Losses,
    /// Partitions in which its reads have found a wrong fragment that may still be stored. No digest shows those.
    pub suspect_partitions: Vec<(Tree, u32)>,
    /// An only replica has lost log records, and the operator has not accepted that yet.
    pub has_lost_records: bool,
    /// A device is looking for writes that it missed. Commands of 0.3.0 wait for that.
    pub is_catching_up: bool,
    pub checkpoint: Option<CheckpointState>,
    /// Devices that refuse new data, because only their reserve is free or they have no inodes.
    pub full_devices: Vec<String>,
    pub devices_without_inodes: Vec<String>,
    /// Devices that have no vote, because they are older than their peers remember.
    pub rolled_back: BTreeSet<String>,
    /// Devices that still lack some of their partitions.
    pub backfilling: BTreeSet<String>,
    /// The setting `storage.reserve`.
    pub reserve: Option<u64>,
    /// The garbage that compaction is due to free on its devices.
    pub reclaimable_bytes: u64,
    /// The free space above the reserve of each working device.
    pub spare_bytes: BTreeMap<String, u64>,
    /// Why the node fails `/readyz/node`.
    pub unready: Option<String>,
    /// Its proxy acknowledges blocks that only handoffs hold.
    pub has_write_affinity: bool,
    /// False in the reports of releases up to 0.3.0.
    pub can_survey: bool,
    /// It serves no S3 or Swift requests.
    pub lacks_proxy: bool,
    /// Whether orphaned blocks wait for the operator. `None` up to release 0.4.0, which checks no blocks for other members.
    pub holds_blocks: Option<bool>,
}

impl Report {
    /// Like an entry of `disks`, for failures that stop a device, whether or not they lose its data.
    pub(crate) fn outage_disk(&self, device: &str) -> Option<u64> {
        self.outage_groups.get(device).or(self.disks.get(device)).copied()
    }

    /// What to do about each device that has filled up during its backfill.
    pub fn stalled_backfills(&self) -> impl Iterator<Item = &str> {
        let stalled = self.findings.iter().filter(|finding| finding.is(Code::BACKFILL_STALLED));
        stalled.map(|finding| finding.message.as_str())
    }

    /// Why a failed device has failed.
    pub fn failure(&self, device: &str) -> &str {
        self.failures.get(device).map_or("see the node's log", String::as_str)
    }
}

/// The result of the last search for lost objects. A search covers the whole cluster.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Losses {
    pub lost: u64,
    pub damaged: u64,
    /// Something may have been lost since.
    pub check_pending: bool,
}

impl Losses {
    /// The worst of what several nodes know.
    pub fn of<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Losses {
        reports.into_iter().fold(Losses::default(), |all, Report { losses, .. }| Losses {
            lost: all.lost.max(losses.lost),
            damaged: all.damaged.max(losses.damaged),
            check_pending: all.check_pending || losses.check_pending,
        })
    }

    /// A sentence for the operator, if anything is lost.
    pub fn alarm(&self) -> Option<String> {
        (self.lost > 0).then(|| format!("Lost objects: {}. List them with `kodiak check`.", self.lost))
    }
}

fn compaction_problem((device, error): (String, NodeError)) -> String {
    match error {
        NodeError::Full => format!(
            "device {device} has too little free space to reclaim deleted data. Free 16 MiB on its file system"
        ),
        error => format!("device {device} fails to reclaim deleted data ({error}). Check its disk"),
    }
}

impl Sources {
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
        let stalled = stalled.map(|name| inventory.stalled_error_under(&name, map.as_deref()));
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
        findings.extend(stalled.map(|it| Code::BACKFILL_STALLED.finding(it)));
        findings.extend(compactions.map(|it| Code::COMPACTION_FAILING.finding(it)));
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
            unready: crate::metrics::why_no_traffic(self).map(Into::into),
            has_write_affinity: self.probe.has_write_affinity,
            can_survey: true,
            lacks_proxy: !self.roles.has(Role::Proxy),
            holds_blocks: Some(self.losses.store.holds_blocks()),
            is_catching_up: self.node.is_catching_up(),
            has_lost_records: !self.node.lost_record_markers().is_empty(),
        }
    }
}
