//! The storage engine of one device: log segments, the RocksDB index, recovery and compaction.

pub(crate) mod apply;
pub(crate) mod ballast;
mod btrfs;
pub(crate) mod compact;
mod coverage;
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
mod journals;
mod log_end;
pub(crate) mod log_identity;
pub(crate) mod needle;
pub(crate) mod private;
mod queue;
pub(crate) mod recover;
pub(crate) mod reserve;
pub(crate) mod rows;
pub(crate) mod scan;
mod short_segments;
pub(crate) mod sources;
mod tables;
pub(crate) mod volume;
pub(crate) mod watched;
pub(crate) mod work;
mod write_cache;
pub(crate) mod writer;

/// What the operator should do about a device that has failed with this error. It is text, as RocksDB reports it.
pub(crate) fn advice_for(error: &str) -> &'static str {
    if error.contains("No space left on device") || error.contains("Disk quota exceeded") {
        "The disk is full, so do not replace it. Free space or inodes on its file system, and restart the node"
    } else {
        "Check the disk, or see `kodiak device replace --help`"
    }
}
