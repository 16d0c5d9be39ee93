//! Finds disks that hang, before a start or a reopening waits for them.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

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
