//! Wiring of the object plane: devices, cluster membership, remote storage nodes, readiness and users.

pub(crate) mod assignments;
pub(crate) mod bucket_names;
pub(crate) mod devices;
mod fenced;
pub(crate) mod issuers;
pub(crate) mod jobs;
pub(crate) mod last_copy;
pub(crate) mod losses;
pub(crate) mod member;
pub(crate) mod open;
pub(crate) mod placement;
pub(crate) mod proxy;
pub(crate) mod readiness;
pub(crate) mod remote;
pub(crate) mod remote_stores;
pub(crate) mod ring_files;
pub(crate) mod shared;
pub(crate) mod standalone;
pub(crate) mod standalone_rings;
mod template;
pub(crate) mod users;
pub(crate) mod webhooks;
