//! What a backend protects its volumes from, and whether it is the default.

use serde::{Deserialize, Serialize};

use super::Service;

/// The worst single failure that loses no flushed write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Survives {
    /// The storage is external, or its backend has not reported.
    #[default]
    Unknown,
    /// One failed disk can lose data.
    Nothing,
    /// Any one disk.
    Disk,
    /// Any one node, with all its disks.
    Node,
}

/// How the object store ranks against the other backends that a volume's type allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StoreRank {
    /// It takes only volumes that no other running backend may take.
    Last,
    /// Capacity decides.
    #[default]
    Equal,
    /// It takes every volume that it may, and new root disks.
    First,
}

impl Service {
    /// The capability that holds a [`Survives`].
    pub const SURVIVES: &str = "survives";
    /// The capability that holds a [`StoreRank`].
    pub const RANK: &str = "placement_rank";

    /// As of the last heartbeat.
    pub fn survives(&self) -> Survives {
        self.capabilities
            .get(Service::SURVIVES)
            .and_then(|it| Survives::deserialize(it).ok())
            .unwrap_or_default()
    }

    /// A backend without a rank of its own follows those that share its storage, even while they are down.
    pub fn rank(&self, all: &[Service]) -> StoreRank {
        let peers = all.iter().filter(|other| other.shares_storage_with(self));
        let ranks =
            peers.filter_map(|peer| StoreRank::deserialize(peer.capabilities.get(Service::RANK)?).ok());
        ranks.filter(|rank| *rank != StoreRank::Equal).max().unwrap_or_default()
    }
}
