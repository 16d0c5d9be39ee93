//! What a node says about its health, to commands and to other members. It is JSON, so later releases can add fields.

mod checkpoint;
mod failover;
mod machine;
mod maintenance;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use kodiak_proxy::store::SlowDevice;
use kodiak_storage_api::Tree;
use serde::{Deserialize, Serialize};

use crate::finding::{Code, Finding};
pub use checkpoint::CheckpointState;
pub use failover::{DatabaseState, Replication, RouterState, Standby};
pub use machine::{Drive, Location, MachineState};
pub use maintenance::{MaintenanceState, Phase};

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
    /// `None` without `cluster.address`.
    pub address: Option<AddressState>,
    /// `None` unless the node runs services on PostgreSQL, or takes part in the managed database.
    pub database: Option<DatabaseState>,
    /// `None` unless the node is a cluster member that runs the built-in OVN, or could.
    pub routers: Option<RouterState>,
    /// The node's own address for cluster traffic.
    pub ip: Option<IpAddr>,
    /// The nodes whose machines do not answer this one at all.
    pub unreachable: BTreeSet<String>,
    /// Where each device is, or was when it last worked.
    pub locations: BTreeMap<String, Location>,
    /// `None` up to release 0.4.0.
    pub machine: Option<MachineState>,
    pub maintenance: MaintenanceState,
    /// The devices of any node that are much slower than their peers for this node's requests.
    pub slow_devices: Vec<SlowDevice>,
}

impl Report {
    /// Like an entry of `disks`, for failures that stop a device, whether or not they lose its data.
    pub(crate) fn outage_disk(&self, device: &str) -> Option<u64> {
        self.outage_groups.get(device).or(self.disks.get(device)).copied()
    }

    /// Whether a second node has every commit of the managed database.
    pub(crate) fn has_database_standby(&self) -> bool {
        matches!(&self.database, Some(DatabaseState::Managed(status)) if !status.synchronous.is_empty())
    }

    /// Whether the database's primary is on the machine of this report, whose node is `name`.
    pub(crate) fn has_primary(&self, name: &str) -> bool {
        match &self.database {
            Some(DatabaseState::Managed(status)) => status.primary.as_deref() == Some(name),
            Some(DatabaseState::External(Some(replication))) => {
                replication.primary.is_none_or(|primary| primary.is_loopback() || Some(primary) == self.ip)
            }
            _ => false,
        }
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

/// A node's part in serving the shared address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressState {
    pub ip: Ipv4Addr,
    /// The address is on one of this node's interfaces.
    pub is_holder: bool,
    /// Why this node could not take the address now, as a clause without a full stop.
    pub obstacle: Option<String>,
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
