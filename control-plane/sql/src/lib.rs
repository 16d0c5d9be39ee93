//! The control plane's database, and the types that everything above it shares.
//!
//! [`db`] is SQLite or PostgreSQL behind queries that are written once. Its migrations create the tables of the job queue,
//! the quotas and the block store. [`vault`] encrypts the secrets in it, and [`brake`] delays the deletion of data that has
//! no owner in it. [`error`] and [`clock`] have the error type and the time. [`request`] and [`audit_names`] follow a request
//! into a group commit.
//!
//! `kodiak-service` re-exports the released names. This crate has no stable interface of its own.

#![allow(
    missing_docs,
    reason = "some items are public only for the crates above, and are not a released API"
)]

pub mod audit_names;
pub mod brake;
pub mod clock;
pub mod db;
pub mod error;
pub mod request;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod vault;

pub use error::{Error, Result};
