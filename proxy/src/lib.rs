//! The front door: [`swift`] and [`s3`] as siblings over one typed object API, [`store`].
//!
//! Does not know RocksDB or how devices store objects. Its only local files are the spool of the
//! [`audit`] trail. In the order a request meets them: `server` accepts and bounds
//! it, `swift` or `s3` authenticates it and translates it, [`store::Store`] places, replicates and
//! merges, and a [`kodiak_storage_api::StorageNode`] stores.
//!
//! [`store`], [`large`], [`observe`] and [`overload`] re-export the released part of `kodiak-store`.

// Proving that the handlers' nested futures are `Send` exceeds the default.
#![recursion_limit = "256"]

pub mod audit;
mod fairness;
#[doc(hidden)]
pub mod fuzzing;
pub mod http;
pub mod large;
pub mod observe;
pub mod overload;
pub mod rate_limits;
pub mod s3;
pub mod server;
pub mod store;
pub mod swift;

use kodiak_store::{access, logging, memory, policy, stages};
