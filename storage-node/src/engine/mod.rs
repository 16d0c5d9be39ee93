//! The storage engine of one device: log segments, the RocksDB index, recovery and compaction.

pub(crate) mod apply;
pub(crate) mod compact;
pub(crate) mod device;
pub mod disk;
pub(crate) mod group;
pub(crate) mod index;
pub(crate) mod needle;
pub(crate) mod recover;
pub(crate) mod scan;
pub(crate) mod volume;
pub(crate) mod work;
pub(crate) mod writer;
