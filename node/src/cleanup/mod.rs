//! Cleanups that have stopped before they deleted an implausible share of the data, and the operator's confirmation.

pub(crate) mod blocks;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::health::{Code, Finding};
use crate::metrics::Sources;
use crate::query::Query;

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

impl Sources {
    /// The cleanups that have stopped on this node.
    pub(crate) async fn cleanup_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        findings.extend(blocks::findings(&self.losses.store));
        findings
    }

    /// Releases what this node's findings report now, and describes it.
    pub(crate) async fn confirm_own_cleanup(&self) -> Result<Vec<String>> {
        let mut released = Vec::new();
        released.extend(blocks::confirm(&self.losses.store).await);
        if let Some(database) = self.health.database() {
            released.extend(kodiak_service::brake::confirm(&database).await?);
        }
        Ok(released)
    }

    /// Confirms on this node, and then on each other member.
    pub(crate) async fn confirm_cleanup(&self) -> Result<Vec<Confirmation>> {
        let own = &self.health.settings().cluster.node;
        let mut all =
            vec![Confirmation { node: own.clone(), released: Ok(self.confirm_own_cleanup().await?) }];
        let (Some(membership), Some(peers)) = (&self.membership, &self.peers) else { return Ok(all) };

        let map = membership.map();
        for member in map.members.iter().filter(|it| it.has_started() && it.name != *own) {
            let response = Query::ConfirmCleanup.send(peers, member).await.ok().flatten();
            let released =
                response.unwrap_or_else(|| Err("it is down, or runs a release before 0.5.0".into()));
            all.push(Confirmation { node: member.name.clone(), released });
        }
        Ok(all)
    }
}
