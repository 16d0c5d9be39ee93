//! The storage engine of one device: log segments, the RocksDB index, recovery and compaction.

pub(crate) mod apply;
pub(crate) mod ballast;
pub(crate) mod compact;
pub(crate) mod deadline;
pub(crate) mod device;
pub(crate) mod devices;
pub mod disk;
pub(crate) mod fault;
pub(crate) mod folder;
pub(crate) mod group;
pub(crate) mod health;
pub(crate) mod index;
pub(crate) mod index_location;
pub(crate) mod needle;
pub(crate) mod pool;
pub(crate) mod private;
pub(crate) mod recover;
pub(crate) mod reserve;
pub(crate) mod rows;
pub(crate) mod scan;
pub(crate) mod sources;
mod tables;
pub(crate) mod volume;
pub(crate) mod watched;
pub(crate) mod work;
pub(crate) mod writer;
