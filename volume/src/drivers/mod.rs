//! Where the bytes of volumes are, and how others get at them.

mod cinderlib;
mod clearing;
mod commands;
#[cfg(test)]
mod contract;
mod copy;
mod device;
mod exports;
mod extents;
mod file;
mod holes;
mod iscsi;
mod kept;
mod late;
pub mod luks;
mod lvm;
mod marks;
pub mod nfs;
mod object;
mod pid_file;
mod private_sockets;
mod qemu;
mod rbd;
mod short_path;
mod thin;
mod zeroing;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::chunks::Written;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

pub use cinderlib::CinderlibDriver;
pub use clearing::{Clearing, clear_from};
pub use device::FileDevice;
pub use exports::{Exports, Scratch, exports_in_use, stop_idle_exports};
pub use file::FileDriver;
pub use kodiak_blocks::served::Lent;
pub use late::Late;
pub use lvm::{LvmDriver, release_usual_group, take_usual_group};
pub use object::ObjectDriver;
pub use qemu::Opened;
pub use rbd::RbdDriver;

/// A volume or a snapshot, which are the same thing to a back end.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Disk {
    /// A volume, by its id.
    Volume(String),
    /// A snapshot, by its id.
    Snapshot(String),
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Disk::Volume(id) => write!(f, "volume-{id}"),
            Disk::Snapshot(id) => write!(f, "snapshot-{id}"),
        }
    }
}

/// Bytes of a back end.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// All.
    pub total: u64,
    /// Those that nothing is written to.
    pub free: u64,
}

/// Keeps disks. Everything may be called again at any time: whoever called it may have died before they could say that it
/// was done. What has returned is on stable storage.
///
/// Space that `create`, `copy` and `resize` add reads as zeros, or else the driver is wrapped in [`Clearing`]. Writers of images and
/// backups skip zeros, and LUKS formatting skips a disk that has a header.
#[async_trait]
pub trait Driver: Send + Sync + 'static {
    /// Names the storage if every node that reports the same name sees the same disks, and if opening a disk fences the
    /// node that had it open before.
    fn shared_location(&self) -> Option<String> {
        None
    }

    /// Puts new disks into the storage policy with this index, if the driver keeps them in the object store.
    fn set_policy(&self, _policy: u16) {}

    /// See [`Driver::set_policy`].
    fn policy(&self) -> Option<u16> {
        None
    }

    /// Settles the disks in the object store that this process has open, and returns their keys in `volume_objects`.
    /// Leaves out those that fail or hang.
    async fn settle_open(&self) -> Vec<String> {
        Vec::new()
    }

    /// Makes a disk, unless it is there.
    async fn create(&self, disk: &Disk, size: u64) -> Result<()>;

    /// Makes a disk, in place of one that is there, with the bytes of another and new space behind them. What writes to the
    /// other one must stand still.
    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()>;

    /// Whether [`Driver::copy`] completes its copy before it touches the disk that it replaces.
    fn copies_aside(&self) -> bool {
        false
    }

    /// Does in advance the slow part of the next [`Driver::copy`] of each of these snapshots.
    async fn prepare_copies(&self, _snapshots: &[Disk]) -> Result<()> {
        Ok(())
    }

    /// Makes a disk longer, or as short as it was.
    async fn resize(&self, disk: &Disk, size: u64) -> Result<()>;

    /// Takes a disk away, if it is there.
    async fn delete(&self, disk: &Disk) -> Result<()>;

    /// Its bytes, to be read and changed here.
    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>>;

    /// What other programs open for that; none: they are served by this process.
    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>>;

    /// Says what state a disk is in, in words that mean nothing to anybody else: as long as they are the same, so are its bytes,
    /// whatever has happened meanwhile. None: that cannot be said, or not for certain.
    async fn mark(&self, _disk: &Disk) -> Result<Option<String>> {
        Ok(None)
    }

    /// Copies of volumes, which it keeps from one backup to the next if they cost nothing. They say what has changed.
    fn kept(&self) -> Option<&dyn Kept> {
        None
    }

    /// Its bytes as something of their own in the object store, if they are there anyway: a backup for nothing.
    async fn keep_in_store(&self, _disk: &Disk) -> Result<Option<Written>> {
        Ok(None)
    }

    /// Replaces a disk by one that shares the data of a manifest, given by its id or mark. Returns false if it cannot.
    async fn derive(&self, _disk: &Disk, _parent: &str, _size: u64) -> Result<bool> {
        Ok(false)
    }

    /// Offers the first `length` bytes of an unused disk to [`Driver::derive`] under a mark. The rest must be zeros.
    async fn share(&self, _disk: &Disk, _mark: &str, _length: u64) -> Result<()> {
        Ok(())
    }

    /// Everything that is there, by the names that operators see, and its bytes. Our own are called as [`Disk`]s.
    async fn disks(&self) -> Result<Vec<(String, u64)>> {
        Err(Error::NotImplemented("This backend does not support managing existing disks.".into()))
    }

    /// Makes something that is there a disk of ours, whose size becomes whole GiB: its bytes.
    async fn adopt(&self, _name: &str, _disk: &Disk) -> Result<u64> {
        Err(Error::NotImplemented("This backend does not support managing existing disks.".into()))
    }

    /// Gives a disk that was adopted its name back, if it was.
    async fn part_with(&self, _disk: &Disk, _name: &str) -> Result<()> {
        Ok(())
    }

    /// How much there is.
    async fn room(&self) -> Result<Room>;
}

/// Copies of volumes that are kept from one backup to the next, to say what was written meanwhile. There is one of a volume at
/// most. It is no disk, and goes with the volume. It always holds what its words say, whatever has become of the volume since:
/// another disk may have taken its place.
#[async_trait]
pub trait Kept: Send + Sync {
    /// Keeps a copy of a volume, which nobody has written to, with some words in place of the one before. It is no disk any more.
    async fn keep(&self, copy: &Disk, of: (&str, &str)) -> Result<()>;

    /// The words of what is kept of a volume, and in which ranges a copy that was made of it now differs from that at most. None:
    /// nothing is kept, or that cannot be said.
    async fn changes(&self, volume: &str, copy: &Disk) -> Result<Option<(String, Vec<Range<u64>>)>>;

    /// Where a copy of a volume may have something else than zeros. None: that cannot be said.
    async fn data(&self, _copy: &Disk) -> Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }

    /// Lets go of what is kept of a volume, if there is something.
    async fn forget(&self, volume: &str) -> Result<()>;

    /// The volumes of which something is kept, with its words.
    async fn all(&self) -> Result<Vec<(String, String)>>;
}
