//! What can go wrong on a storage node, by meaning.

use serde::{Deserialize, Serialize};

use crate::Refusal;

/// Why a storage node refused or failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum NodeError {
    /// The device holds a newer version or has promised to take none as old as this; it never will.
    #[error("stale write: timestamp {} is already stored or promised", .0.barrier)]
    Stale(Refusal),
    /// The account or container does not exist, or was deleted after the write's timestamp.
    #[error("no such account or container")]
    NoDirectory,
    /// A directory with rows cannot be deleted.
    #[error("the account or container is not empty")]
    NotEmpty,
    /// The block is not on this device.
    #[error("no such block")]
    NoBlock,
    /// No room for more data; deletes still work.
    #[error("the device is full")]
    Full,
    /// What is stored fails its checksum; it was not answered.
    #[error("stored data is damaged: {0}")]
    Corrupt(String),
    /// Too much is waiting already; try again later.
    #[error("the device's queue is full")]
    Overloaded,
    /// The device failed or is being stopped.
    #[error("device unavailable: {0}")]
    Unavailable(String),
    /// The rows are in another directory: the listing has been split since the asker looked.
    #[error("this listing range has moved to another shard")]
    Moved,
    /// What was written is stored, but this replica of the directory is being filled: of a row it cannot tell whether it
    /// belongs there, since it may not know the bounds, and of a record not whether there was one.
    #[error("a listing replica is backfilling and does not count toward quorum yet")]
    NoVote,
    /// The version is stored, by a replica of the object that is being filled: it makes it durable, but those who still go by
    /// the rings of before ask another one. Whether its row is stored is not said.
    #[error("an object replica is backfilling and does not count toward quorum yet")]
    Filling,
    /// The call was placed by an older map than the node goes by: nothing was done. Its caller asks again by the newer one, of
    /// which it has heard with this answer.
    #[error("the request uses an older cluster map than the node")]
    OldMap,
}
