//! The two sides of the election, as state machines without I/O. The time is an argument.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::query::address::{Intent, Rank, Vote, VoteRequest, VoteResponse};

/// How long a vote lasts after the request has arrived. A failover takes about this long.
const VOTE_TERM: Duration = Duration::from_secs(3);
/// How long a response counts after the request was sent. The rest of the term is for removing the address.
pub const LEASE: Duration = Duration::from_millis(2500);
/// How long the holder keeps the address from a node of a higher rank. The nodes reconnect to a database at different
/// times, and that must not move the address.
const YIELD_DELAY: Duration = Duration::from_secs(15);

/// Orders candidates, with the best one last.
fn merit(rank: Rank, name: &str) -> (Rank, Reverse<&str>) {
    (rank, Reverse(name))
}

/// Gives its vote to one node at a time.
pub struct Voter {
    started: Instant,
    /// The node that has the vote, and the end of its term.
    vote: Option<(String, Instant)>,
    /// The rank of each candidate, and when it was sent.
    candidates: BTreeMap<String, (Rank, Instant)>,
}

impl Voter {
    pub fn new(now: Instant) -> Voter {
        Voter { started: now, vote: None, candidates: BTreeMap::new() }
    }

    pub fn respond(&mut self, now: Instant, caller: &str, request: VoteRequest) -> VoteResponse {
        self.candidates.retain(|name, (_, heard)| name != caller && now < *heard + LEASE);
        self.candidates.extend(request.rank.map(|rank| (caller.to_owned(), (rank, now))));
        let favourite = self.candidates.iter().max_by_key(|&(name, &(rank, _))| merit(rank, name));
        let favourite = favourite.map(|(name, (rank, _))| (*rank, name.clone()));

        VoteResponse { vote: self.vote(now, caller, request.intent), favourite }
    }

    fn vote(&mut self, now: Instant, caller: &str, intent: Intent) -> Vote {
        self.vote.take_if(|(name, end)| name == caller || *end <= now);
        // A vote from before a restart may still count. If the caller has the lease, no other node has one.
        let may_have_voted = now < self.started + VOTE_TERM && intent != Intent::Renew;
        if self.vote.is_some() || may_have_voted {
            return Vote::Taken;
        }
        if intent == Intent::Watch {
            return Vote::Free;
        }

        self.vote = Some((caller.to_owned(), now + VOTE_TERM));
        Vote::Granted
    }
}

/// Decides when this node asks for votes, and whether it has the lease.
pub struct Candidate {
    name: String,
    voters: Vec<String>,
    intent: Intent,
    /// Each voter's last response, and when its request was sent.
    responses: BTreeMap<String, (Instant, VoteResponse)>,
    /// When each vote was requested. Unlike `responses`, it loses a vote before that is given back.
    votes: BTreeMap<String, Instant>,
    outranked_since: Option<Instant>,
}

impl Candidate {
    pub fn new(name: String) -> Candidate {
        Candidate {
            name,
            voters: Vec::new(),
            intent: Intent::Watch,
            responses: BTreeMap::new(),
            votes: BTreeMap::new(),
            outranked_since: None,
        }
    }

    pub fn set_voters(&mut self, voters: Vec<String>) {
        self.responses.retain(|name, _| voters.contains(name));
        self.votes.retain(|name, _| voters.contains(name));
        self.voters = voters;
    }

    /// The caller must not have two requests to one voter in flight.
    pub fn record(&mut self, voter: &str, sent: Instant, response: VoteResponse) {
        if !self.voters.iter().any(|name| name == voter) {
            return;
        }

        if response.vote == Vote::Granted && self.intent != Intent::Watch {
            self.votes.insert(voter.to_owned(), sent);
        } else {
            self.votes.remove(voter);
        }
        self.responses.insert(voter.to_owned(), (sent, response));
    }

    /// What to send to the voters now. `rank` is `None` if this node is unable to serve.
    pub fn decide(&mut self, now: Instant, rank: Option<Rank>) -> VoteRequest {
        // Other nodes would wait in vain for a favourite that cannot win.
        let rank = rank.filter(|_| self.hears_majority(now));
        let is_outranked = rank.is_some_and(|own| self.favourites(now).any(|(other, _)| other > own));
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        let must_yield = self.outranked_since.is_some_and(|since| now >= since + YIELD_DELAY);

        self.intent = match rank {
            Some(_) if self.lease(now).is_some() && !must_yield => Intent::Renew,
            Some(rank) if self.may_claim(now, rank) => Intent::Claim,
            _ => Intent::Watch,
        };
        if self.intent == Intent::Watch {
            self.votes.clear();
        }
        VoteRequest { intent: self.intent, rank }
    }

    /// The time until which this node may hold the address.
    pub fn lease(&self, now: Instant) -> Option<Instant> {
        let mut requested: Vec<Instant> = self.votes.values().copied().collect();
        requested.sort_unstable_by_key(|time| Reverse(*time));
        let end = *requested.get(self.majority() - 1)? + LEASE;
        (now < end).then_some(end)
    }

    pub fn hears_majority(&self, now: Instant) -> bool {
        self.recent(now).count() >= self.majority()
    }

    /// Whether every voter that responds has its vote back.
    pub fn has_resigned(&self, now: Instant) -> bool {
        self.intent == Intent::Watch && self.recent(now).all(|response| response.vote != Vote::Granted)
    }

    fn may_claim(&self, now: Instant, rank: Rank) -> bool {
        let available = self.recent(now).filter(|response| response.vote != Vote::Taken).count();
        let is_best = self.favourites(now).all(|(other, name)| merit(other, name) <= merit(rank, &self.name));
        available >= self.majority() && is_best
    }

    fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn recent(&self, now: Instant) -> impl Iterator<Item = &VoteResponse> {
        self.responses.values().filter(move |(sent, _)| now < *sent + LEASE).map(|(_, response)| response)
    }

    /// The other nodes that voters prefer.
    fn favourites(&self, now: Instant) -> impl Iterator<Item = (Rank, &str)> {
        let favourites = self.recent(now).filter_map(|response| response.favourite.as_ref());
        favourites.map(|(rank, name)| (*rank, name.as_str())).filter(|(_, name)| *name != self.name)
    }
}

#[cfg(test)]
mod tests;
