//! Serves `kodiak check --confirm-cleanup`.

use anyhow::Result;

use super::RunningNode;
use crate::cleanup::{Confirmation, blocks};
use crate::query::Query;

impl RunningNode {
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
