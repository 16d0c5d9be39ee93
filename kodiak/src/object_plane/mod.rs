//! Wiring of the object plane: devices, cluster membership, remote storage nodes, readiness and users.

pub(crate) mod assignments;
pub(crate) mod bucket_names;
pub(crate) mod member;
pub(crate) mod readiness;
pub(crate) mod remote;
pub(crate) mod shared;
pub(crate) mod standalone;
pub(crate) mod standalone_rings;
pub(crate) mod users;
pub(crate) mod webhooks;
