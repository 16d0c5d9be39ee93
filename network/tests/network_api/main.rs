//! The network service through its HTTP API, on each database and with a real OVN.
#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod access;
mod cloud;
mod lists;
mod ovn;
mod recovery;
mod resources;
mod traffic;
