//! What a node reports about its hardware.

use std::path::PathBuf;

use kodiak_compute::MachineUsage;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineState {
    pub version: String,
    /// Has only the latest sample.
    pub usage: MachineUsage,
}

/// A device's directory, and the physical disks under it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    pub directory: PathBuf,
    /// Empty if the kernel names no block device, as for ZFS and NFS.
    pub drives: Vec<Drive>,
}

/// A physical disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drive {
    /// Such as `/dev/sdb`. Once the disk is gone, the kernel can give this name to another.
    pub path: String,
    pub model: Option<String>,
    pub serial: Option<String>,
}

impl Location {
    /// Names the disks for an operator who has to find them.
    pub fn describe(&self, has_failed: bool) -> String {
        if self.drives.is_empty() {
            return "unknown disk".to_owned();
        }
        let describe = |drive: &Drive| {
            let model = drive.model.as_deref().unwrap_or("unknown model");
            let serial = drive.serial.as_deref().unwrap_or("unknown");
            let when = if has_failed { "last seen as " } else { "" };
            format!("{model}, serial number {serial}, {when}{}", drive.path)
        };
        Vec::from_iter(self.drives.iter().map(describe)).join("; ")
    }
}
