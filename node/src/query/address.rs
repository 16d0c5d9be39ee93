//! The messages of the election for the shared address. [`crate::address`] describes the protocol.

use serde::{Deserialize, Serialize};

/// How much a node would serve on the address. A higher rank is better.
pub type Rank = usize;

/// What a node with `cluster.address` sends to each voter, several times a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    pub intent: Intent,
    /// `None` if the caller could not take the address now.
    pub rank: Option<Rank>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// The caller wants no vote, and gives back the one that it has.
    Watch,
    Claim,
    /// Like a claim, from the caller that has the lease.
    Renew,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponse {
    pub vote: Vote,
    /// The best of the nodes that have recently sent this voter a rank.
    pub favourite: Option<(Rank, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The caller has the vote, for a full term from now.
    Granted,
    Free,
    /// Another node has the vote, or may have it.
    Taken,
}
