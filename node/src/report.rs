//! What a node says about its health, to commands and to other members. It is JSON, so later releases can add fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use kodiak_cluster::{Member, Peer, TlsPeers};
use kodiak_storage_api::NodeError;
use rustix::fs::StatVfsMountFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::checkpoint::scheduler::CheckpointState;
use crate::clock::Reading;
use crate::control_plane::state::State;
use crate::layout::disks;
use crate::metrics::Sources;
use crate::object_plane::devices::stalled_error;

/// With less, the database and the configuration may soon fail to be written.
const MIN_STATE_SPACE: u64 = 16 << 20;

/// A question to another member.
#[derive(Serialize, Deserialize)]
pub enum Query {
    /// Carries the caller's clock. The response is a [`Reading`] too.
    Clock(Reading),
    /// The response is a [`Report`].
    Report,
}

impl Query {
    /// Returns `None` for a member of an older release.
    pub async fn send<T: DeserializeOwned>(self, peers: &TlsPeers, member: &Member) -> Result<Option<T>> {
        let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
        let response = peers.query(&peer, serde_json::to_string(&self)?).await?;
        Ok(response.map(|text| serde_json::from_str(&text)).transpose()?)
    }
}

/// The part of a node's health that releases up to e5b74ca do not report.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Problems of the node, each with its remedy.
    pub problems: Vec<String>,
    /// Why each failed device has failed.
    pub failures: BTreeMap<String, String>,
    /// The file system of each device. Devices on the same one fail together.
    pub file_systems: BTreeMap<String, u64>,
    /// The disk under each of those file systems.
    pub disks: BTreeMap<String, u64>,
    /// Removed devices that are still open.
    pub leaving: Vec<String>,
    pub losses: Losses,
    /// An only replica has lost log records, and the operator has not accepted that yet.
    pub has_lost_records: bool,
    /// Repair has not yet restored the fragments that were missed during an outage.
    pub is_catching_up: bool,
    pub checkpoint: Option<CheckpointState>,
    /// Devices that refuse new data, because only their reserve is free.
    pub full_devices: Vec<String>,
    /// The garbage that compaction is due to free on its devices.
    pub reclaimable_bytes: u64,
    /// The free space above the reserve of each working device.
    pub spare_bytes: BTreeMap<String, u64>,
}

impl Report {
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
    /// Returns at once.
    pub fn report(&self) -> Report {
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
        Report {
            problems: self
                .time
                .problem()
                .into_iter()
                .chain(control_plane)
                .chain(full_folder)
                .chain(self.node.stalled_devices().iter().map(|name| stalled_error(name)))
                .chain(self.node.compaction_failures().into_iter().map(compaction_problem))
                .chain(self.losses.problems())
                .chain(self.node.index_problems().into_iter().map(|problem| {
                    format!("{problem}, so the indexes are on their devices. Restore the path and restart the node")
                }))
                .collect(),
            failures: self
                .node
                .failed_devices()
                .into_iter()
                .map(|device| (device.name, device.reason))
                .collect(),
            file_systems: inventory.file_systems.clone(),
            disks: inventory.file_systems.iter().map(|(name, it)| (name.clone(), disks::under(*it))).collect(),
            leaving: inventory.leaving.clone(),
            losses: self.losses.losses(),
            checkpoint: self.checkpoints.get().and_then(|it| it.report()),
            full_devices: self.node.full_devices(),
            reclaimable_bytes: self.node.reclaimable_bytes(),
            spare_bytes: self.node.spare_bytes(),
            is_catching_up: self.node.is_catching_up(),
            has_lost_records: !self.node.lost_record_markers().is_empty(),
        }
    }

    /// Responds to the queries of other members from now on.
    pub fn serve_queries(self: &Arc<Self>) {
        let (Some(membership), sources) = (&self.membership, Arc::downgrade(self)) else { return };
        membership.on_query(move |caller, query| {
            let sources = sources.upgrade()?;
            match serde_json::from_str(query).ok()? {
                Query::Report => serde_json::to_string(&sources.report()).ok(),
                Query::Clock(reading) => {
                    sources.time.hear(caller, Some(reading));
                    serde_json::to_string(&sources.time.reading()).ok()
                }
            }
        });
    }
}
