//! One Kodiak node: its configuration, the wiring of the object plane and the control plane, and its health.
//!
//! [`config`] reads a data directory, and [`serve`] runs it. The commands of the `kodiak` binary parse arguments, call
//! this library and print the result.
//!
//! The library is named `kodiak` because the name starts every log target, which operators select in `KODIAK_LOG`.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "items are public only for the binary, and are not a released API"
)]
// They panic if the stream is closed: see `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod admin;
pub mod audit;
pub mod bootstrap;
pub mod checkpoint;
pub mod classes;
pub mod cleanup;
mod clock;
pub mod config;
pub mod control_plane;
pub mod diagnosis;
pub mod first_start;
pub mod health;
pub mod https;
pub mod layout;
mod lifecycle;
mod listeners;
pub mod local;
mod memory;
mod metrics;
pub mod moves;
pub mod object_plane;
mod observe;
pub mod operator;
pub mod output;
pub mod process;
pub mod progress;
pub mod query;
pub mod recovery;
pub mod report;
pub mod s3_client;
pub mod serve;
pub mod systemd;
pub mod transfers;

// Declared here so that the allocator's entry points are optimised. The binary's own crate is not.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
