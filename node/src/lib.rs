//! One Kodiak node: its configuration, the wiring of the object plane and the control plane, and its health.
//!
//! [`config`] reads a data directory, and [`serve`] runs it. The commands of the `kodiak` binary parse arguments, call
//! this library and print the result.
//!
//! The library is named `kodiak` because the name starts every log target, which operators select in `KODIAK_LOG`.
//!
//! # Layers
//!
//! A module imports only from its own layer and from those before it in this list, and no modules form a cycle.
//! `tests/tests/e2e/node_layers.rs` has the exact order, and checks it.
//!
//! 1. **Base.** Output, the configuration and the setup of the process. Modules: `output`, `text`, `progress`,
//!    `systemd`, `memory`, `recent_log`, `recorder`, `config`, `process`.
//! 2. **Messages.** What nodes and commands send each other, and the clients that send it. Nothing here responds.
//!    Modules: `finding`, `report`, `query`, `operator`, `local`, `https`, `profile`, `destination`, `s3_client`,
//!    `transfers`, `moves`.
//! 3. **Storage layout.** Rings, disks and device classes, and the files that describe them. Modules: `dispersion`,
//!    `placement`, `disks`, `classes`, `mirror`, `layout`.
//! 4. **Components.** Protocols and background tasks that each have one job. Modules: `clock`, `witness`, `root_key`,
//!    `change_log`, `lifecycle`, `cleanup`, `audit`, `traffic`, `diagnosis`, `address`, `database`, `alerts`.
//! 5. **Planes.** The wiring of the object store, and above it that of the database and the services. Modules:
//!    `object_plane`, `observe`, `recovery`, `control_plane`.
//! 6. **Operations.** Work that needs both planes. Modules: `first_start`, `bootstrap`, `checkpoint`, `reload`,
//!    `shared_settings`, `health`, `review`, `maintenance`, `command`.
//! 7. **Server.** The state of the running node, the listeners that respond from it, and the order of start and stop.
//!    Modules: `running_node`, `rejoin`, `metrics`, `local_server`, `admin`, `proxy`, `listeners`, `supervisor`,
//!    `serve`.
//!
//! Only the last layer knows `RunningNode`. A lower module takes the parts that it uses as arguments.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "items are public only for the binary, and are not a released API"
)]
// They panic if the stream is closed: see `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod address;
mod admin;
pub mod alerts;
pub mod audit;
pub mod bootstrap;
mod change_log;
pub mod checkpoint;
pub mod classes;
pub mod cleanup;
mod clock;
pub mod command;
pub mod config;
pub mod control_plane;
pub mod database;
pub mod destination;
pub mod diagnosis;
pub mod disks;
pub mod dispersion;
pub mod finding;
pub mod first_start;
pub mod health;
pub mod https;
pub mod layout;
mod lifecycle;
mod listeners;
pub mod local;
mod local_server;
pub mod maintenance;
mod memory;
mod metrics;
pub mod mirror;
pub mod moves;
pub mod object_plane;
mod observe;
pub mod operator;
pub mod output;
pub mod placement;
pub mod process;
pub mod profile;
pub mod progress;
mod proxy;
pub mod query;
mod recent_log;
mod recorder;
pub mod recovery;
mod rejoin;
pub mod reload;
pub mod report;
pub mod review;
pub mod root_key;
mod running_node;
pub mod s3_client;
pub mod serve;
mod shared_settings;
mod supervisor;
pub mod systemd;
pub mod text;
mod traffic;
pub mod transfers;
pub mod witness;
