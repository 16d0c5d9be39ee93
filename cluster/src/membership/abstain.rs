//! A node that was restored from a snapshot may have forgotten its vote for a map that is decided. Voting again could
//! decide a second map for that epoch. The proposer of the first one has stored it, so asking every voter finds it.

use std::sync::Arc;

use super::{Membership, peer};
use crate::{Peer, Refusal, Request, Response};

pub(super) type Condition = Box<dyn Fn() -> bool + Send + Sync>;

impl Membership {
    /// While `may_be_rolled_back` holds, this node votes only if every other voter responds and has no newer map. Only
    /// the first condition given is kept.
    pub fn abstain_while(&self, may_be_rolled_back: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.may_be_rolled_back.set(Box::new(may_be_rolled_back));
    }

    pub(super) async fn ensure_may_vote(self: &Arc<Self>) -> Result<(), Refusal> {
        if !self.may_be_rolled_back.get().is_some_and(|condition| condition()) {
            return Ok(());
        }
        let map = self.map();
        let voters: Vec<Peer> = map.voters().filter(|voter| voter.name != self.name).map(peer).collect();
        for voter in voters {
            let response = self.peers.call(&voter, Request::GetMap { have: map.epoch }).await;
            if !matches!(response, Ok(Response::Map(None))) {
                return Err(Refusal::Failed(format!(
                    "{} may have been rolled back, and does not vote until {} confirms its map. If that node is lost, \
                     see `kodiak device accept --help`",
                    self.name, voter.name
                )));
            }
        }
        Ok(())
    }
}
