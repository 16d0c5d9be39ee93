//! Wiring of the object plane: cluster membership, remote storage nodes and users.

pub(crate) mod assignments;
pub(crate) mod member;
pub(crate) mod remote;
pub(crate) mod shared;
pub(crate) mod users;
