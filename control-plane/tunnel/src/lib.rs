//! Carries a guest's disk I/O between a hypervisor host and the node that exports the disk. See `docs/design/hosts.md`.
//!
//! On the host, [`durable`] keeps the acknowledged writes until they are flushed. On the node, [`writers`] keeps them in
//! order when a connection is replaced, and [`read_only`] serves images and read-only volumes. The compute service decides
//! who may have a tunnel, and opens it.
//!
//! An `async fn` is compiled in the crate that polls it, and `make up` does not optimise the compute service. So what runs
//! for each request takes and returns boxed streams and futures.

#![allow(missing_docs, reason = "items are public only for the compute service, and are not a released API")]

pub mod durable;
pub mod read_only;
mod stream;
mod watched;
pub mod writers;

pub use stream::{
    BUFFER, ByteStream, Duplex, HttpIo, from_tls, from_upgraded, relay_until, served_by, splice,
};
pub use watched::fail_on;
