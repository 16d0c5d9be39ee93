//! Keeps a disk that hangs from blocking the start. Each step runs on a thread that can be left behind.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::{RecvTimeoutError, bounded};
use kodiak_storage_api::NodeError;

use crate::engine::deadline::TICK;
use crate::engine::device::Found;
use crate::engine::devices::Slot;
use crate::engine::disk::Disk;
use crate::engine::folder::Folder;
use crate::engine::health::Health;
use crate::engine::{index, rows};
use crate::node::OpenError;

pub const REASON: &str =
    "its disk has not responded since the start. It returns to service when the disk does";

/// Runs a step, and calls `watch` each tick until it ends. An error of `watch` leaves the step behind.
fn watched<T: Send + 'static>(
    step: impl FnOnce() -> T + Send + 'static,
    watch: impl Fn() -> Result<(), OpenError>,
) -> Result<T, OpenError> {
    let (done, result) = bounded(1);
    let spawned = thread::Builder::new().spawn(move || drop(done.send(step())));
    let running = spawned.map_err(|source| OpenError::Io { device: "all".into(), source })?;
    loop {
        match result.recv_timeout(TICK) {
            Ok(result) => return Ok(result),
            Err(RecvTimeoutError::Timeout) => watch()?,
            Err(RecvTimeoutError::Disconnected) => {
                std::panic::resume_unwind(running.join().err().unwrap_or_else(|| Box::new(())))
            }
        }
    }
}

fn require_response(health: &Health) -> Result<(), OpenError> {
    match health.deadline.is_hung() {
        true => Err(OpenError::Io { device: health.name.clone(), source: io::Error::other(REASON) }),
        false => Ok(()),
    }
}

/// Runs a step that uses these folders, unless one of their disks hangs.
pub fn unless_hung<T: Send + 'static>(
    folders: &[Arc<Folder>],
    step: impl FnOnce() -> T + Send + 'static,
) -> Result<T, OpenError> {
    let require_all = || folders.iter().try_for_each(|folder| require_response(&folder.health));
    require_all()?;
    watched(step, || {
        // The watchdog does not see RocksDB's I/O, but it sees a probe.
        for folder in folders.iter().filter(|folder| !folder.health.deadline.is_slow()) {
            let folder = folder.clone();
            drop(thread::Builder::new().spawn(move || folder.probe()));
        }
        require_all()
    })
}

pub fn open_folder(slot: &Slot, disk: Arc<dyn Disk>) -> Result<Folder, OpenError> {
    let (settings, health) = (slot.settings.clone(), slot.health.clone());
    let open = move || {
        let _operation = health.deadline.operations.begin();
        Folder::open(&settings, disk, health.clone())
    };
    watched(open, || require_response(&slot.health))?
}

pub fn has_damaged_index(folder: &Arc<Folder>) -> bool {
    let path = folder.index_path();
    unless_hung(std::slice::from_ref(folder), move || index::is_damaged(&path)).unwrap_or(false)
}

/// Runs [`rows::exchange`] between the devices that were found, and again without each one that hangs meanwhile.
pub fn exchange_rows(
    folders: &[(usize, Arc<Folder>)],
    found: &mut [Result<Found, OpenError>],
) -> HashMap<usize, NodeError> {
    loop {
        let open =
            folders.iter().zip(&*found).filter_map(|((_, folder), it)| Some((folder, it.as_ref().ok()?)));
        let (used, shared): (Vec<_>, Vec<_>) =
            open.map(|(folder, it)| (folder.clone(), it.shared.clone())).unzip();
        let numbers: Vec<usize> = shared.iter().map(|shared| shared.number).collect();

        let error =
            match unless_hung(&used, move || rows::exchange(&Vec::from_iter(shared.iter().map(Arc::as_ref))))
            {
                Ok(failures) => return failures,
                Err(error) => NodeError::Unavailable(error.to_string()),
            };
        if used.iter().all(|folder| !folder.health.deadline.is_hung()) {
            return numbers.into_iter().map(|number| (number, error.clone())).collect();
        }
        for ((_, folder), found) in folders.iter().zip(&mut *found) {
            if let Err(error) = require_response(&folder.health) {
                // Closing its index would wait for the disk.
                let hung = std::mem::replace(found, Err(error));
                drop(thread::Builder::new().spawn(move || drop(hung)));
            }
        }
    }
}
