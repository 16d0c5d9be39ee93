//! What can go wrong in the store, by meaning.

use kodiak_storage_api::{NodeError, ObjectPath, Timestamp};

/// Why an operation of the store was refused or failed; each front renders it in its own protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The account does not exist.
    #[error("no such account")]
    NoAccount,
    /// The account was deleted a short time ago.
    #[error("the account was deleted")]
    AccountDeleted,
    /// The container does not exist.
    #[error("no such container")]
    NoContainer,
    /// The object does not exist (or has expired).
    #[error("no such object")]
    NoObject,
    /// A container with objects, or an account with containers, cannot be deleted.
    #[error("the container is not empty")]
    NotEmpty,
    /// A condition of the request does not hold.
    #[error("a precondition failed")]
    PreconditionFailed,
    /// A newer write of the same object is stored, and the caller had chosen the timestamp.
    #[error("a newer write ({0}) of the object exists")]
    Conflict(Timestamp),
    /// The object may not be changed in this way; a front's own rule.
    #[error("{0}")]
    Refused(String),
    /// The asker may not read what this object is made of.
    #[error("access to a segment was denied")]
    Denied,
    /// No room.
    #[error("insufficient storage")]
    Full,
    /// No intact replica of the data is left.
    #[error("stored data is damaged: {0}")]
    Corrupt(String),
    /// Too much is waiting; try again.
    #[error("the object store is overloaded")]
    Overloaded,
    /// A majority of the replicas did not answer, or the operation lost a race with a concurrent change.
    #[error("temporarily unavailable: {0}")]
    Unavailable(String),
    /// Other nodes have a newer map than this proxy, and it did not come in time. Nothing was done.
    #[error("the cluster map has changed")]
    OldMap,
}

/// Marks an [`StoreError::Unavailable`] as a lost race, because the released enum cannot gain a variant.
const LOST_RACE: &str = "a concurrent change came first; try again";

impl StoreError {
    /// A concurrent change has come between the steps of this one. It says nothing about the store's load or health.
    #[doc(hidden)]
    pub fn lost_race() -> StoreError {
        StoreError::Unavailable(LOST_RACE.into())
    }

    #[doc(hidden)]
    pub fn is_lost_race(&self) -> bool {
        matches!(self, StoreError::Unavailable(why) if why == LOST_RACE)
    }

    /// Names the object in an error about damage.
    pub(super) fn about(self, object: &ObjectPath) -> StoreError {
        match self {
            StoreError::Corrupt(what) => StoreError::Corrupt(format!("{:?}: {what}", object.to_string())),
            other => other,
        }
    }
}

impl From<NodeError> for StoreError {
    fn from(error: NodeError) -> StoreError {
        match error {
            NodeError::Stale(refusal) => StoreError::Conflict(refusal.barrier),
            NodeError::NoDirectory => StoreError::NoContainer,
            NodeError::NotEmpty => StoreError::NotEmpty,
            NodeError::NoBlock => StoreError::Corrupt("a block is missing".into()),
            NodeError::Full => StoreError::Full,
            NodeError::Corrupt(what) => StoreError::Corrupt(what),
            NodeError::Overloaded => StoreError::Overloaded,
            NodeError::Unavailable(why) => StoreError::Unavailable(why),
            NodeError::Moved => StoreError::Unavailable("the listing is being sharded".into()),
            NodeError::OldMap => StoreError::OldMap,
            NodeError::NoVote | NodeError::Filling => StoreError::Unavailable(error.to_string()),
        }
    }
}

/// Of several replicas' errors, the one that explains most.
pub(super) fn worst(errors: Vec<NodeError>) -> NodeError {
    let rank = |error: &NodeError| match error {
        // By the newer map the others may say something else.
        NodeError::OldMap => 0,
        NodeError::Stale(_) => 1,
        // Whoever has newer bounds knows more than the others.
        NodeError::Moved => 2,
        NodeError::NoDirectory => 3,
        NodeError::NotEmpty => 4,
        NodeError::Full => 5,
        NodeError::Corrupt(_) => 6,
        NodeError::NoBlock => 7,
        NodeError::Overloaded => 8,
        NodeError::NoVote | NodeError::Filling => 9,
        NodeError::Unavailable(_) => 10,
    };
    let none = || NodeError::Unavailable("no replica".into());
    errors.into_iter().min_by_key(rank).unwrap_or_else(none)
}

/// Whether enough of `replicas` lack an account or container that no majority can have it.
pub(super) fn proves_absence(errors: &[NodeError], replicas: usize) -> bool {
    let absent = errors.iter().filter(|error| **error == NodeError::NoDirectory).count();
    absent + super::quorum::majority(replicas) > replicas
}

/// Why a write to `replicas` failed. One replica may have missed the creation of an account or container, so a
/// minority cannot turn the others' failures into "not found".
pub(super) fn unwritten(mut errors: Vec<NodeError>, replicas: usize) -> NodeError {
    if !proves_absence(&errors, replicas) {
        errors.retain(|error| *error != NodeError::NoDirectory);
    }
    worst(errors)
}

/// Why a block cannot be read. It does not count as lost while a device that may have it has not answered.
pub(super) fn unread(errors: Vec<NodeError>) -> NodeError {
    let is_loss = |error: &NodeError| matches!(error, NodeError::NoBlock | NodeError::Corrupt(_));
    let (lost, silent): (Vec<_>, Vec<_>) = errors.into_iter().partition(is_loss);
    worst(if silent.is_empty() { lost } else { silent })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_absent_only_if_no_majority_can_have_it() {
        let (down, absent) = (NodeError::Unavailable("n2".into()), NodeError::NoDirectory);
        assert_eq!(unwritten(vec![absent.clone(), down.clone()], 3), down);
        assert_eq!(unwritten(vec![absent.clone(), down.clone(), absent.clone()], 3), absent);
        assert_eq!(unwritten(vec![absent.clone(), down], 2), absent);
    }

    #[test]
    fn a_block_is_lost_only_if_all_its_devices_say_so() {
        let (down, damaged) = (NodeError::Unavailable("n2".into()), NodeError::Corrupt("d1".into()));
        assert_eq!(unread(vec![NodeError::NoBlock, down.clone(), damaged.clone()]), down);
        assert_eq!(unread(vec![NodeError::NoBlock, down, NodeError::OldMap]), NodeError::OldMap);
        assert_eq!(unread(vec![NodeError::NoBlock, damaged.clone()]), damaged);
    }
}
