//! Wiring of the object plane: devices, cluster membership, remote storage nodes, readiness and users.

pub(crate) mod assignments;
pub(crate) mod bucket_names;
pub mod devices;
pub mod issuers;
pub(crate) mod jobs;
pub mod last_copy;
pub(crate) mod losses;
pub mod member;
pub mod open;
pub mod readiness;
pub(crate) mod remote;
pub mod remote_stores;
pub mod ring_files;
pub mod shared;
mod shared_authority;
pub mod standalone;
pub(crate) mod standalone_rings;
mod template;
pub(crate) mod users;
pub mod verify;
pub mod webhooks;

pub use kodiak_adapters::objects::ACCOUNT;
