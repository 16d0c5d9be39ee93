//! What a server's disks survive, and its snapshots and backups.

use serde::{Deserialize, Serialize};

use crate::Server;
use crate::api::{COMPUTE, Cloud, IMAGE, Request, Result, choose_of};

/// The largest failure that loses no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Survives {
    /// There is one copy.
    Nothing,
    /// The loss of any one disk.
    Disk,
    /// The loss of any one node.
    Node,
    /// The data is on external storage, or its backend is down.
    #[serde(other)]
    Unknown,
}

/// How a server is protected against failures.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Protection {
    /// What its weakest disk survives.
    pub survives: Survives,
    /// Whether it restarts when its host fails.
    pub highly_available: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    can_fail_over: Option<bool>,
    /// How many backups it keeps, as in `daily=7`.
    pub backup_schedule: Option<String>,
    /// The time of its newest backup, in ISO 8601 and UTC.
    pub last_backup_at: Option<String>,
    /// Its local disks and volumes.
    pub disks: Vec<ServerDisk>,
    /// Settings that will not work as expected, such as a misspelt key or a schedule that exceeds the quota.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Protection {
    /// Whether it is highly available, but would stay down with its host.
    pub fn lacks_spare_host(&self) -> bool {
        self.can_fail_over == Some(false)
    }
}

/// A local disk or a volume of a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerDisk {
    /// Its name in the server, such as `vda`.
    pub device: String,
    /// `None` for a local disk.
    pub volume_id: Option<String>,
    /// The volume's name.
    pub name: Option<String>,
    /// The size that the guest sees.
    pub size_gib: u64,
    /// Whether its data is in the object store.
    pub in_store: bool,
    /// What this disk survives.
    pub survives: Survives,
    /// Whether deleting the server deletes it.
    pub delete_on_termination: bool,
}

impl ServerDisk {
    /// Whether the server boots from it.
    pub fn is_root(&self) -> bool {
        self.device == "vda"
    }
}

/// A snapshot or backup of a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The id of its image.
    pub id: String,
    /// The name, which need not be unique.
    pub name: Option<String>,
    /// `snapshot` or `backup`.
    pub kind: String,
    /// `creating`, `available` or `incomplete`.
    pub status: String,
    /// In ISO 8601 and UTC.
    pub created_at: String,
    /// The disks that it holds, such as `vda`.
    pub devices: Vec<String>,
}

impl RestorePoint {
    /// The name, or the id if it has none.
    pub fn label(&self) -> &str {
        self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.id)
    }
}

impl Cloud {
    /// A server's disks and what they survive.
    pub async fn protection(&self, server: &Server) -> Result<Protection> {
        self.fetch(Request::get(COMPUTE, &["servers", &server.id, "os-protection"]), "protection").await
    }

    /// A server's snapshots and backups, the newest first.
    pub async fn restore_points(&self, server: &Server) -> Result<Vec<RestorePoint>> {
        self.fetch(Request::get(COMPUTE, &["servers", &server.id, "os-restore-points"]), "restore_points")
            .await
    }

    /// The server's one snapshot or backup with this name or id.
    pub async fn find_restore_point(&self, server: &Server, wanted: &str) -> Result<RestorePoint> {
        let owner = format!("The server {}", server.name);
        let points = self.restore_points(server).await?;
        choose_of(&owner, "snapshot", wanted, points, |it| [&it.id, it.label()])
    }

    /// Deletes a snapshot. Compute then deletes its volume snapshots.
    pub async fn delete_snapshot(&self, snapshot: &RestorePoint) -> Result<()> {
        self.send(Request::delete(IMAGE, &["images", &snapshot.id])).await
    }
}
