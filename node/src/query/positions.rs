//! The messages in which members exchange the positions of their devices.

use kodiak_cluster::BootId;
use kodiak_storage_node::Positions;
use serde::{Deserialize, Serialize};

/// A member's positions, for a witness.
#[derive(Serialize, Deserialize)]
pub struct Announcement {
    pub(crate) boot: BootId,
    /// The members have not accepted this start yet. A witness that joined or restarted just now knows no other boot.
    #[serde(default)]
    pub(crate) is_starting: bool,
    /// The witness replaces its record only if it equals this one, so no record is lost before the caller has seen it.
    pub(crate) checked: Positions,
    pub(crate) offered: Positions,
    /// The caller's record of the witness's own devices.
    pub(crate) yours: Positions,
    pub(crate) last_acceptance: u64,
}

/// The response to an [`Announcement`].
#[derive(Serialize, Deserialize)]
pub struct Receipt {
    /// The witness's record of the caller afterwards.
    pub(crate) record: Positions,
    pub(crate) last_acceptance: u64,
}
