//! What the image of a server's snapshot or backup records.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::backup::SERVER_BACKUP;
use super::guest::NetworkId;
use super::project::PublicKey;
use super::{GroupId, Metadata};

/// The image property that holds a backup's [`Settings`].
pub const SETTINGS: &str = "kodiak_server";

/// Whether an image with these properties is a backup, scheduled or not.
pub fn is_backup(properties: &Metadata) -> bool {
    properties.get("image_type").is_some_and(|kind| kind == "backup" || kind == SERVER_BACKUP)
}

/// What was set on a server when it was backed up. The image's owner can edit this, so a restore checks every value.
///
/// User data is left out: cloud-init would run it again on the restored disk.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// For clients, like `networks`. A request must name both.
    pub flavor: String,
    pub networks: Vec<NetworkId>,
    /// Those that all its ports had.
    pub security_groups: Vec<String>,
    /// Those of its port on each network.
    pub groups_by_network: BTreeMap<String, Vec<String>>,
    pub metadata: Metadata,
    pub tags: BTreeSet<String>,
    pub description: Option<String>,
    pub key: Option<PublicKey>,
    pub group: Option<GroupId>,
    pub zone: Option<String>,
    pub config_drive: bool,
    /// The name of each volume's type, by the volume's id.
    pub volume_types: Metadata,
}

/// An entry of the image's `block_device_mapping`.
#[derive(Deserialize)]
pub struct Part {
    pub snapshot_id: Option<String>,
    #[serde(rename = "uuid")]
    pub backup_id: Option<String>,
    pub volume_size: u32,
    device_name: String,
}

impl Part {
    /// `None` if the image's owner has made the property unreadable.
    pub fn all(properties: &Metadata) -> Option<Vec<Part>> {
        const MAX_DISKS: usize = 26;
        let text = properties.get("block_device_mapping").map_or("[]", String::as_str);
        serde_json::from_str::<Vec<Part>>(text).ok().filter(|parts| parts.len() <= MAX_DISKS)
    }

    pub fn device(&self) -> &str {
        self.device_name.trim_start_matches("/dev/")
    }
}
