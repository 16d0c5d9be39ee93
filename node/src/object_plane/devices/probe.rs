//! Finds disks that hang or are in use, before a start or a reopening waits for them or writes to them.

use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use kodiak_cluster::disk::{IDENTITY, Slot};
use kodiak_storage_node::FailedDevice;

pub const TIMEOUT: Duration = Duration::from_secs(25);

/// Reads and syncs a file of the disk. Errors are left to the identity check.
pub fn touch(slot: &Slot) {
    let _ =
        File::open(slot.path.join(IDENTITY)).and_then(|file| file.read_at(&mut [0], 0).and(file.sync_all()));
}

/// Removes the slots whose disks do not respond, and returns them. Each leaves a thread behind.
pub fn take_hung(slots: &mut Vec<Slot>) -> Vec<FailedDevice> {
    let probe = |slot: Slot| {
        let (running, ended) = channel::<()>();
        std::thread::spawn(move || {
            touch(&slot);
            drop(running);
        });
        ended
    };
    let (mut probes, begun) =
        (slots.iter().cloned().map(probe).collect::<Vec<_>>().into_iter(), Instant::now());
    let is_hung = |_: &mut Slot| {
        probes.next().is_some_and(|ended| {
            ended.recv_timeout(TIMEOUT.saturating_sub(begun.elapsed())) == Err(RecvTimeoutError::Timeout)
        })
    };
    let reason = "its disk has not responded since the start. It returns to service when the disk does";
    slots
        .extract_if(.., is_hung)
        .map(|slot| FailedDevice { name: slot.device, reason: reason.into() })
        .collect()
}

/// Whether a running node has the device in this folder open.
pub(crate) fn is_in_use(folder: &Path) -> bool {
    let is_locked = |lock: File| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock));
    File::open(folder.join("lock")).is_ok_and(is_locked)
}

/// Call it before a start is recorded on the disks. The node that uses them would not recognise them afterwards.
pub(crate) fn require_unused(slots: &[Slot]) -> Result<()> {
    match slots.iter().find(|slot| is_in_use(&slot.path)) {
        Some(Slot { device, path }) => bail!(
            "device {device} is in use by another process. Stop the node that uses {}, or correct storage.devices in \
             kodiak.toml. If the data directory is a copy of that node's, put this node's own back",
            path.display()
        ),
        None => Ok(()),
    }
}
