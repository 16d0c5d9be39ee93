//! Proposes record rings.

use std::sync::Arc;

use super::Membership;
use crate::change::RecordCount;
use crate::{ClusterMap, Refusal};

impl Membership {
    /// Raises the replicas of records, with the guarantees of [`Membership::change`]. Only a voter can do that.
    pub(crate) async fn raise_records(
        self: &Arc<Self>,
        count: &RecordCount,
    ) -> Result<Arc<ClusterMap>, Refusal> {
        if !self.map().voters().any(|member| member.name == self.name) {
            return Err(Refusal::Failed(format!("{} is no longer a voter: try again", self.name)));
        }
        self.propose(|base| std::future::ready(count.apply(&base).map_err(Refusal::Change))).await
    }
}
