//! Starts the real program for end-to-end tests, talks to it, and knows what it may answer after a crash.

mod client;
mod history;
mod ledger;
mod linearizable;
mod load;
mod setup;
mod store;
pub mod workload;

// These are dependencies only for their features. See Cargo.toml.
use {kodiak_proxy as _, kodiak_service as _};

pub use client::{Answer, Client};
pub use ledger::{Depth, Ledger, content};
pub use linearizable::{Event, Operation, Value, linearizable};
pub use load::{load, write};
pub use setup::{program, scaled};
pub use store::{Endpoints, Store, loopback};
