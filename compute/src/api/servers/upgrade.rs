//! Refuses, during a rolling upgrade, the requests that release 0.3.0 would fail or carry out wrongly.
//!
//! `what` completes the sentence "Cannot ...". The errors name no node, because only administrators may know the names.

use kodiak_service::db::Connection;
use kodiak_service::{Error, Result};

use crate::model::guest::Inventory;
use crate::{Compute, store};

fn refusal(what: &str, old: &str) -> Error {
    Error::Conflict(format!(
        "Cannot {what} while {old} runs Kodiak 0.3.0 or older. Try again when an administrator has upgraded it."
    ))
}

/// Any control node can take the next step of an action.
pub async fn check_control_nodes(db: &mut Connection, what: &str) -> Result<()> {
    let Some(node) = store::hosts::old_control_node(db).await? else { return Ok(()) };
    tracing::warn!(node, what, "refused a request because a control node has not been upgraded");
    Err(refusal(what, "a control node"))
}

/// This calls the volume service, so the caller must not hold a transaction.
pub async fn check_volume_nodes(compute: &Compute, what: &str) -> Result<()> {
    if compute.clients.volumes()?.has_old_backend().await? {
        Err(refusal(what, "a volume node"))
    } else {
        Ok(())
    }
}

pub fn check_host(host: &Inventory, what: &str) -> Result<()> {
    if host.has_disk_options { Ok(()) } else { Err(refusal(what, "the server's host")) }
}
