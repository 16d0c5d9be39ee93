//! Bounds the wait for the small files that a start reads and writes on each disk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::Duration;

use parking_lot::Mutex;

const TIMEOUT: Duration = Duration::from_secs(25);

/// The folders with a step that was left behind. The channel closes when it ends.
static HUNG: Mutex<BTreeMap<PathBuf, Receiver<()>>> = Mutex::new(BTreeMap::new());

/// Runs a step in a device's folder on a thread of its own.
///
/// # Errors
/// Those of the step, or a timeout if it or an earlier step in this folder has not ended in 25 s.
#[doc(hidden)]
pub fn unless_hung<T: Send + 'static>(
    folder: &Path,
    step: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "the disk has not responded");
    if HUNG.lock().get(folder).is_some_and(|ended| ended.try_recv() == Err(TryRecvError::Empty)) {
        return Err(timed_out());
    }

    let (running, ended) = channel();
    let thread = std::thread::Builder::new().spawn(move || {
        let _running = running;
        step()
    })?;
    if ended.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout) {
        HUNG.lock().insert(folder.to_owned(), ended);
        return Err(timed_out());
    }
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
