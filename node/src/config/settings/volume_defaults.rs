//! The section `[volume_defaults]`.

use serde::{Deserialize, Serialize};

/// What applies to a new volume or root disk unless its request says otherwise.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VolumeDefaults {
    pub placement: VolumePlacement,
}

impl VolumeDefaults {
    pub fn is_default(&self) -> bool {
        *self == VolumeDefaults::default()
    }
}

/// Where a volume goes if its type allows several backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumePlacement {
    /// To the backend with the most unallocated capacity. Root disks stay local.
    #[default]
    Capacity,
    /// To the object store if it survives a failed disk.
    Auto,
    Store,
    Local,
}
