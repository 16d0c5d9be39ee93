//! Rebuilds a node whose data folder is lost.
//!
//! The recovery kit has what is secret and rarely changes: keys and configuration. Each device has a mirror of what
//! changes: the rings or the cluster map, and the list of disks.

mod cipher;
pub mod cloud_kit;
pub mod kit;
pub mod lost_disks;
pub mod restore;
