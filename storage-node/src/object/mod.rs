//! The object server: reads, ballots for conditional writes, and removal of orphaned blocks.

pub(crate) mod block;
pub(crate) mod promise;
pub(crate) mod read;
pub(crate) mod sweep;
