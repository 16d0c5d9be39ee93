//! Why a change is refused.

use serde::{Deserialize, Serialize};

use super::rings::MAX_PARTITIONS_EACH;
use crate::map::MapError;

/// Why a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// Fragments have no stand-ins that readers would find.
    #[error(
        "erasure-coded policies do not support --mode available: omit --mode, or use --replicas instead of \
     --erasure"
    )]
    AvailableErasure,
    /// Nobody has that name.
    #[error("{name:?} is not a cluster member; list the members with `kodiak cluster status`")]
    NoMember {
        /// The name.
        name: String,
    },
    /// Somebody else has it.
    #[error(
        "a node named {name} already exists: choose another name with --node, or run `kodiak node remove \
         {name}`"
    )]
    NameTaken {
        /// The name.
        name: String,
    },
    /// It cannot be one.
    #[error("{0}")]
    Name(String),
    /// The cluster never made it, or it expired long ago.
    #[error("unknown join token: create a new one with `kodiak cluster token`")]
    TokenUnknown,
    /// Too late.
    #[error("the join token has expired: create a new one with `kodiak cluster token`")]
    TokenExpired,
    /// Another machine has used it.
    #[error("the join token has already been used: create one for each node with `kodiak cluster token`")]
    TokenUsed,
    /// Too many of something.
    #[error("the limit of {max} {what} has been reached")]
    TooMany {
        /// What.
        what: String,
        /// How many.
        max: usize,
    },
    /// Not enough devices would be left.
    #[error(
        "only {left} devices with nonzero weight would remain for {replicas} replicas: add devices first"
    )]
    TooFewDevices {
        /// How many.
        left: usize,
        /// How many are needed.
        replicas: u16,
    },
    /// Its data would lack a replica.
    #[error(
        "{name} still holds {partitions} partitions: run `kodiak node drain {name}` first, or use --force \
         if the node is permanently lost"
    )]
    StillHolds {
        /// The member.
        name: String,
        /// Replicas on its devices, of all rings.
        partitions: u64,
    },
    /// A cluster has one at least.
    #[error("{name} is the last voting member: a cluster needs at least one")]
    LastMember {
        /// The member.
        name: String,
    },
    /// There is no such device.
    #[error("{node} has no device {device}; `kodiak cluster status` lists them")]
    NoDevice {
        /// The member.
        node: String,
        /// The device.
        device: String,
    },
    /// There is no such policy.
    #[error("there is no policy {name:?}; `kodiak cluster policy list` lists them")]
    NoPolicy {
        /// The name.
        name: String,
    },
    /// Another policy has it.
    #[error("a policy named {name} already exists: choose another name")]
    PolicyTaken {
        /// The name.
        name: String,
    },
    /// New containers need a policy.
    #[error("{name} cannot be both the default and deprecated: make another policy the default first")]
    DeprecatedDefault {
        /// The policy.
        name: String,
    },
    /// Too few or too many copies.
    #[error("a policy must have 1 to {max} replicas")]
    Replicas {
        /// The most.
        max: u16,
    },
    /// Only versions before 0.3.0 need a node for each fragment.
    #[error(
        "erasure code {code} needs {fragments} nodes, one per fragment, to tolerate the loss of {parity}, \
         but only {machines} nodes have devices with nonzero weight: add nodes (`kodiak cluster token`) in \
         zones of similar size, or choose a code with fewer fragments"
    )]
    TooFewMachines {
        /// The code.
        code: String,
        /// Its fragments.
        fragments: usize,
        /// Those that may be lost.
        parity: usize,
        /// Machines that hold partitions.
        machines: usize,
    },
    /// An erasure code would survive fewer node failures.
    #[error(
        "policy {policy} ({code}) would survive fewer node failures with its {fragments} fragments on the remaining \
         devices of {machines} nodes: add a node or a device first. Replace a lost one with `kodiak node replace` or \
         `kodiak device replace`; until then, reads use the remaining fragments"
    )]
    FragmentsStay {
        /// The policy.
        policy: String,
        /// Its code.
        code: String,
        /// Its fragments.
        fragments: usize,
        /// Machines that would be left.
        machines: usize,
    },
    /// It has not been up yet.
    #[error("{name} has never been started: run `kodiak up` on it first")]
    NotUp {
        /// The member.
        name: String,
    },
    /// Both must be different.
    #[error("a node cannot replace itself while it runs: specify two different nodes")]
    Itself,
    /// A ring does not let it.
    #[error("cannot change the {ring} ring: {error}")]
    Ring {
        /// Which one.
        ring: String,
        /// What it says.
        error: String,
    },
    /// The map cannot be used.
    #[error("{0}")]
    Map(String),
    /// Devices would hold more partitions than helps anybody.
    #[error(
        "with 2^{power} partitions, the {ring} ring would have {each} per device; the limit is \
         {MAX_PARTITIONS_EACH} and about 100 are enough: choose a smaller partition power"
    )]
    TooManyPartitions {
        /// Of which ring.
        ring: String,
        /// The power that was asked for.
        power: u8,
        /// Partitions of a device in the mean.
        each: u64,
    },
    /// What it holds could be the last whole replica.
    #[error(
        "device {device} of {node} is needed until the other replicas of its partitions are complete \
         ({why}): wait until `kodiak cluster status` shows no pending backfill. Remove a permanently lost \
         node with `kodiak node remove --force`"
    )]
    Needed {
        /// The member.
        node: String,
        /// The device.
        device: String,
        /// Who lacks what.
        why: String,
    },
    /// Others may not have yet what it has given away.
    #[error(
        "the data on {name} may not have been copied yet ({why}): wait until `kodiak cluster status` shows \
         no pending backfill, or use --force if the node is permanently lost"
    )]
    StillCopied {
        /// The member.
        name: String,
        /// Who lacks what.
        why: String,
    },
    /// Nobody else has what it holds.
    #[error(
        "device {device} of {node} has the only replica of some partitions of the {ring} ring: run `kodiak \
         device set-weight {device} 0` first, and wait until `kodiak cluster status` shows no pending \
         moves or backfill"
    )]
    OnlyReplica {
        /// The member.
        node: String,
        /// The device.
        device: String,
        /// The ring.
        ring: String,
    },
}

impl From<MapError> for ChangeError {
    fn from(error: MapError) -> ChangeError {
        ChangeError::Map(error.to_string())
    }
}
