//! The coordinator of reads and writes, which Swift and S3 have in common.
//!
//! [`store::Store`] places, replicates and merges, and a [`kodiak_storage_api::StorageNode`] stores. [`access`] decides
//! what a caller may do, by ACLs and the documents of [`policy`]. The crate knows no RocksDB and serves neither API.
//! [`logging`], [`observe`] and [`request`] only describe their requests. Its local files are the root key and the
//! garbage collector's state on each device.
//!
//! Programs use it through `kodiak-proxy`, whose re-exports are the released interface.

// Proving that the nested futures are `Send` exceeds the default.
#![recursion_limit = "256"]
#![expect(missing_docs, reason = "most items are public only for the other crates of the object plane")]

pub mod access;
pub mod checksum;
pub mod large;
pub mod logging;
pub mod memory;
pub mod observe;
pub mod overload;
pub mod policy;
pub mod request;
pub mod stages;
pub mod store;

/// Makes an `async fn` return a boxed future, so that it is compiled once, in this crate.
///
/// Without it, each crate that awaits a function compiles it again, with everything that it awaits in turn. A call
/// allocates and copies the future, so keep it off the path of a plain PUT or GET, which `make request-cost` counts.
use async_recursion::async_recursion as boxed;
