//! The storage node: account, container and object servers on RocksDB and volumes.
//!
//! Knows neither S3, Swift nor users. In the order a write meets them: [`Node`] finds the device, `device`
//! queues for its `writer`, which gathers a `group` of `needle`s into one write and one sync of a
//! `volume`, and then applies them to the `index` and the `directories`. `recover` brings back from the
//! volumes what the indexes lack; `compact` gives back room, `sweep` that of interrupted uploads.
//!
//! `fault` classifies I/O errors. `startup` and `monitor` take a failed device out while the others keep serving.
//!
//! `server` serves a node to other machines.
//!
//! The log is the store: volumes are the only durable copy, and RocksDB is a view of them that is
//! flushed at checkpoints and can be made anew.

mod account_container;
mod calls;
mod engine;
#[doc(hidden)]
pub mod fuzzing;
mod maintenance;
mod monitor;
mod moving;
mod node;
mod object;
mod parallel;
pub mod repair;
mod replica;
mod server;
mod spare;
mod startup;

pub use engine::disk;
pub use engine::index_location::IndexSettings;
pub use node::{DeviceSettings, DeviceStatus, FailedDevice, Node, NodeSettings, OpenError};
pub use replica::audit::{AuditCursor, Audited};
pub use replica::position::{Position, Positions};
pub use server::{Body, Extension, Server, ServerSettings};
