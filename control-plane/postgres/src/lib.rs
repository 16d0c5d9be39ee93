//! Runs the control plane's PostgreSQL on up to three nodes, under Patroni and etcd.
//!
//! Patroni decides which member is the primary. This crate decides which nodes are members, and keeps their three
//! daemons configured and running. The daemons outlive the process that started them. `docs/design/managed-database.md`
//! has the rules and their reasons.
//!
//! The crate knows neither the cluster map nor the schema. The caller describes the cluster as a [`Roster`].
//!
//! 1. [`create`] prepares the [`Folder`] of the first member.
//! 2. On every node, a [`Supervisor`] reads the shared state from etcd (`view`) and its own from the folder.
//! 3. `plan` turns both into steps, as pure functions, and the supervisor carries them out (`steps`).
//! 4. The supervisor publishes a [`Status`], and lists the members in the file from which `kodiak-sql` reads its URL.

mod admin;
mod certificates;
mod client;
mod config;
mod daemons;
mod error;
mod folder;
mod plan;
mod programs;
mod roster;
mod status;
mod steps;
mod supervisor;
mod switchover;
mod timers;
mod upgrade;
mod view;

pub use admin::{create, stop};
pub use error::{Error, Result};
pub use folder::{Folder, Procedure};
pub use programs::check_programs;
pub use roster::{Node, Ports, Roster, Standing};
pub use status::{Role, Status};
pub use supervisor::Supervisor;
pub use switchover::Switchover;

/// The number of nodes that run the database, once the cluster has as many.
pub const MEMBERS: usize = 3;
