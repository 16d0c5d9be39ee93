//! The network service through its HTTP API, on each database and with real back ends.
#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod access;
mod backends;
mod chassis;
mod cloud;
mod contract;
mod datagrams;
mod external_ovn;
mod inputs;
mod lan;
mod linuxbridge;
mod lists;
mod machine;
mod names;
mod netconf;
mod openflow;
mod ovn;
mod ra_guard;
mod rbac;
mod recovery;
mod resources;
mod traffic;
