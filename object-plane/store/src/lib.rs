//! The coordinator of reads and writes, which Swift and S3 have in common.
//!
//! [`store::Store`] places, replicates and merges, and a [`kodiak_storage_api::StorageNode`] stores. [`access`] decides
//! what a caller may do, by ACLs and the documents of [`policy`]. The crate knows neither RocksDB nor the requests of
//! either API. Its only local file is the root key.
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
