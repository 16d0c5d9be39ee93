//! Brings the rings to what the members say, as far as that could not be done at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::{BEAT, LEASE, Membership};
use crate::change::{Standings, unsettled};
use crate::message::CallError;
use crate::{Change, ClusterMap, Epoch, Refusal, Request, Response};

/// What has moved nothing is tried again after so long, though nobody has been filled or has come back: a member may have
/// been silent just then, or partitions had to rest (`--min-part-hours`).
const AGAIN: Duration = Duration::from_secs(30);

/// An attempt that has moved nothing.
struct InVain {
    epoch: Epoch,
    standings: Standings,
    at: Instant,
}

impl InVain {
    fn would_repeat(&self, epoch: Epoch, standings: &Standings) -> bool {
        self.epoch == epoch && self.standings.agree(standings) && self.at.elapsed() < AGAIN
    }
}

impl Membership {
    /// How the devices in the rings are, but for those of a member that is given up.
    pub(super) async fn standings(self: &Arc<Self>, map: &ClusterMap, given_up: Option<&str>) -> Standings {
        let mut calls = JoinSet::new();
        for peer in self.others().into_iter().filter(|peer| Some(peer.name.as_str()) != given_up) {
            let ways = self.peers.clone();
            calls.spawn(async move { (ways.call(&peer, Request::Status).await, peer.name) });
        }
        let mut standings = Standings::default();
        if given_up != Some(self.name.as_str()) {
            standings.is_up(map, &self.name, &self.status());
        }
        let mut answers = calls.join_all().await;
        answers.sort_by(|(_, a), (_, b)| a.cmp(b));
        for (answer, name) in answers {
            match answer {
                Ok(Response::Status(status)) => standings.is_up(map, &name, &status),
                Ok(_) => standings.is_away(map, &name, format!("unexpected response from {name}")),
                Err(CallError(error)) => {
                    standings.is_away(map, &name, format!("{name} is unreachable: {error}"));
                }
            }
        }
        standings
    }

    /// Moves what earlier changes could not, whenever more can be moved.
    pub(super) async fn keep_settled(self: &Arc<Self>) -> Refusal {
        let mut looks = tokio::time::interval(BEAT);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The last map of which nothing is left, and what was tried in vain with another.
        let (mut settled, mut tried): (Option<Epoch>, Option<InVain>) = (None, None);
        loop {
            looks.tick().await;
            let map = self.map();
            if settled == Some(map.epoch) || !self.leads(&map) {
                continue;
            }
            let looked = map.clone();
            match tokio::task::spawn_blocking(move || unsettled(&looked)).await {
                Ok(Ok(0)) => {
                    settled = Some(map.epoch);
                    continue;
                }
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Refusal::Change(error),
                Err(error) => return Refusal::Failed(error.to_string()),
            }
            let standings = self.standings(&map, None).await;
            if tried.as_ref().is_some_and(|tried| tried.would_repeat(map.epoch, &standings)) {
                continue;
            }
            match self.change(&Change::Settle).await {
                Ok(next) if next.epoch > map.epoch => {
                    tracing::info!(epoch = %next.epoch, "moving the next batch of partitions");
                }
                Ok(_) | Err(_) => tried = Some(InVain { epoch: map.epoch, standings, at: Instant::now() }),
            }
        }
    }

    /// Whether this is the first member with a vote that is up: one is enough.
    pub(super) fn leads(&self, map: &ClusterMap) -> bool {
        let presences = self.presences.lock();
        let is_up = |name: &str| {
            name == self.name
                || presences.get(name).is_some_and(|presence| presence.seen + LEASE > Instant::now())
        };
        map.voters().find(|member| is_up(&member.name)).is_some_and(|first| first.name == self.name)
    }
}
