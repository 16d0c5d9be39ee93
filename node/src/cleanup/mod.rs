//! Cleanups that have stopped before they deleted an implausible share of the data, and the operator's confirmation.

pub(crate) mod blocks;

use serde::{Deserialize, Serialize};

use crate::finding::{Code, Finding};

/// One node's response to `kodiak check --confirm-cleanup`.
#[derive(Serialize, Deserialize)]
pub struct Confirmation {
    pub node: String,
    /// A description of each cleanup that may continue, or why the node has failed to confirm.
    pub released: Result<Vec<String>, String>,
}

/// The finding for a cleanup that waits for the operator. `what` describes the data.
pub(crate) fn held(what: &str) -> Finding {
    Code::CLEANUP_HELD.finding(format!(
        "{what}. That is implausible, so the cleanup has stopped. If none of your data is missing, run \
         `kodiak check --confirm-cleanup`"
    ))
}
