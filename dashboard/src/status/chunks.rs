//! The response of `GET /chunks`, which `kodiak usage` gets too.

use serde::{Deserialize, Serialize};

/// Which volumes, images and backups use the store. Sizes are before compression, and without replicas or parity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ChunkUsage {
    /// The largest first.
    pub owners: Vec<ChunkOwner>,
    /// The number of smaller ones.
    pub omitted_owners: u64,
    /// All data that is in use. What several owners share counts once.
    pub total_bytes: u64,
    /// The part of the total that has no owner, such as writes in progress.
    pub other_bytes: u64,
    /// The time since the count began.
    pub age_seconds: u64,
}

/// One user of chunks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ChunkOwner {
    /// `volume`, `snapshot`, `backup`, `image`, or `base` for a copy of an image from which disks read.
    pub kind: String,
    /// Its ID in its service.
    pub id: String,
    /// Chosen by a user.
    pub name: Option<String>,
    /// The project's ID.
    pub project_id: Option<String>,
    /// `None` with an external Keystone.
    pub project: Option<String>,
    /// The data that it refers to.
    pub bytes: u64,
    /// The part of that which nothing else refers to.
    pub unshared_bytes: u64,
}
