//! Detects a disk that neither completes nor fails its I/O, and limits what waits for it.
//!
//! A system call cannot be cancelled. So only a device's own threads touch its disk, and callers stop waiting for those
//! threads when the device is declared hung. Time is counted in watchdog ticks, so a paused process blames no disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, bounded};
use kodiak_storage_api::fair::{FairPermit, FairSemaphore, Flow, cpu};
use kodiak_storage_api::{DataId, DirectoryKey, NodeError};
use tokio::sync::Notify;

use crate::engine::health::Health;

/// The period of the watchdog.
pub const TICK: Duration = Duration::from_secs(1);
/// A device is hung when one operation has taken this many ticks.
pub const HUNG_TICKS: usize = 25;
/// After this many ticks, a device with other replicas stops queueing calls.
const SLOW_TICKS: usize = 3;
/// RocksDB's scans and flushes are not counted as operations. A step that takes this long asks for a probe, which is.
const PROBE_AFTER: Duration = Duration::from_secs(3);
/// The blocking threads that the reads of one device can occupy.
pub const READ_THREADS: usize = 32;
/// Containers are hashed into this many groups, so that slow listings rarely hold up those of another container.
const LISTING_GROUPS: usize = 16;
const SLOTS: usize = 32;

/// What a blocking thread is needed for. Reads name no account, so each variant gets an equal share of the turns.
#[derive(Clone, Copy, Hash)]
pub enum Purpose {
    /// An object's record, which includes a small object's data.
    Record,
    SmallRange(DataId),
    LargeRange(DataId),
    /// The record of an account or a container, or a change to its listing.
    Directory(DirectoryKey),
    /// A page of a listing.
    Listing(DirectoryKey),
    /// Repair and other background work.
    Upkeep,
}

/// The disk operations of one device that are in progress.
#[derive(Default)]
pub struct Operations {
    tick: AtomicUsize,
    /// Counts by the tick at which they began.
    begun: [AtomicU32; SLOTS],
}

/// An operation that is in progress until this is dropped.
pub struct Operation<'a>(&'a AtomicU32);

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Operations {
    /// Counts an operation.
    pub fn begin(&self) -> Operation<'_> {
        let count = &self.begun[self.tick.load(Ordering::Relaxed) % SLOTS];
        count.fetch_add(1, Ordering::Relaxed);
        Operation(count)
    }

    /// The age of the oldest operation in ticks, at most [`HUNG_TICKS`].
    fn age(&self) -> usize {
        let now = self.tick.load(Ordering::Relaxed) + SLOTS;
        (0..=HUNG_TICKS).rfind(|age| self.begun[(now - age) % SLOTS].load(Ordering::Relaxed) > 0).unwrap_or(0)
    }
}

/// Whether a device responds, and what waits for it.
pub struct Deadline {
    /// Shared with the device's index.
    pub operations: Arc<Operations>,
    /// Whether every partition of the device has another replica.
    pub is_replicated: AtomicBool,
    is_hung: AtomicBool,
    declared: Notify,
    readers: FairSemaphore,
    /// A cached listing only computes. More threads than cores would take CPU time from all other requests.
    listers: [FairSemaphore; LISTING_GROUPS],
    /// Cloned by each thread of [`Health::detached`].
    helpers: Arc<()>,
}

impl Default for Deadline {
    fn default() -> Deadline {
        let listing_threads = cpu::cores().min(READ_THREADS / 2);
        Deadline {
            operations: Arc::default(),
            is_replicated: false.into(),
            is_hung: false.into(),
            declared: Notify::new(),
            readers: FairSemaphore::new(READ_THREADS),
            listers: std::array::from_fn(|_| FairSemaphore::new(listing_threads)),
            helpers: Arc::default(),
        }
    }
}

impl Deadline {
    fn listers_of(&self, key: DirectoryKey) -> &FairSemaphore {
        // The first bytes select the partition, so they vary less on one device.
        let [.., last] = key.hash.0;
        &self.listers[usize::from(last) % LISTING_GROUPS]
    }

    /// Advances the time. Returns whether the device has just become hung.
    pub fn tick(&self) -> bool {
        if self.operations.age() < HUNG_TICKS {
            self.operations.tick.fetch_add(1, Ordering::Relaxed);
        }
        let is_new = self.operations.age() == HUNG_TICKS && !self.is_hung.swap(true, Ordering::SeqCst);
        if is_new {
            self.declared.notify_waiters();
        }
        is_new
    }

    /// Stays true until [`Deadline::clear`].
    pub fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::SeqCst)
    }

    /// Whether a call should go to another replica instead of joining a queue.
    pub fn is_shedding(&self) -> bool {
        self.is_replicated.load(Ordering::Relaxed) && self.is_slow()
    }

    /// Whether an operation has been running for some seconds.
    pub fn is_slow(&self) -> bool {
        self.operations.age() >= SLOW_TICKS
    }

    /// Whether everything that was stuck has ended.
    pub fn has_drained(&self) -> bool {
        !self.is_slow() && Arc::strong_count(&self.helpers) == 1
    }

    /// Puts the device back into service.
    pub fn clear(&self) {
        self.is_hung.store(false, Ordering::SeqCst);
    }
}

impl Health {
    /// The response to a call that was shed.
    pub fn too_slow(&self) -> NodeError {
        NodeError::Unavailable(format!("device {} is not responding", self.name))
    }

    /// Waits for a result, unless the device is declared hung first.
    pub async fn unless_hung<T>(&self, result: impl Future<Output = T>) -> Result<T, NodeError> {
        let declared = self.deadline.declared.notified();
        if self.deadline.is_hung() {
            return Err(self.refusal());
        }
        tokio::select! {
            biased;
            result = result => Ok(result),
            () = declared => Err(self.refusal()),
        }
    }

    /// Runs a step on one of the device's blocking threads.
    pub async fn blocking<T: Send + 'static>(
        &self,
        purpose: Purpose,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let run = async move {
            let lister = match purpose {
                Purpose::Listing(key) => Some(self.acquire(self.deadline.listers_of(key), purpose).await?),
                _ => None,
            };
            let reader = self.acquire(&self.deadline.readers, purpose).await?;
            let mut running = tokio::task::spawn_blocking(move || {
                let _permits = (lister, reader);
                step()
            });
            let ended = match tokio::time::timeout(PROBE_AFTER, &mut running).await {
                Ok(ended) => ended,
                Err(_) => {
                    self.suspect();
                    running.await
                }
            };
            ended.map_err(|error| NodeError::Unavailable(error.to_string()))?
        };
        // Boxed, so that the futures of cached reads stay small.
        Box::pin(self.unless_hung(run)).await?
    }

    /// Waits for a thread, unless the call should go to another replica instead.
    async fn acquire(&self, threads: &FairSemaphore, purpose: Purpose) -> Result<FairPermit, NodeError> {
        match threads.try_acquire() {
            Some(permit) => Ok(permit),
            None if self.deadline.is_shedding() => Err(self.too_slow()),
            None => Ok(threads.acquire(Flow::new(std::mem::discriminant(&purpose), purpose, ())).await),
        }
    }

    /// Runs a step for a thread that also serves other devices. If the device hangs, the step is left behind.
    pub fn detached<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.detached_until(Deadline::is_hung, step)
    }

    /// Like [`Health::detached`], with another reason to give up.
    pub fn detached_until<T: Send + 'static>(
        &self,
        gives_up: fn(&Deadline) -> bool,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let ((done, result), helper) = (bounded(1), self.deadline.helpers.clone());
        if gives_up(&self.deadline) {
            return Err(self.too_slow());
        }
        let spawned = std::thread::Builder::new().spawn(move || drop((done.send(step()), helper)));
        spawned.map_err(|error| NodeError::Unavailable(format!("cannot start a thread: {error}")))?;
        loop {
            match result.recv_timeout(TICK) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if gives_up(&self.deadline) => return Err(self.too_slow()),
                Err(RecvTimeoutError::Timeout) => self.suspect(),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(NodeError::Unavailable(format!("a thread of device {} panicked", self.name)));
                }
            }
        }
    }

    /// Waits for one of the device's threads, unless the device hangs.
    pub fn join(&self, thread: std::thread::JoinHandle<()>) {
        while !thread.is_finished() {
            if self.deadline.is_hung() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        if thread.join().is_err() {
            tracing::error!(device = self.name, "a thread of the device panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_busy_disk_is_not_hung_but_one_stuck_operation_is() {
        let deadline = Deadline::default();
        let mut running = std::collections::VecDeque::new();
        for _ in 0..100 {
            running.push_front(deadline.operations.begin());
            running.truncate(HUNG_TICKS - 1);
            assert!(!deadline.tick());
        }
        running.truncate(1);
        let declared: Vec<usize> = (2..100).filter(|_| deadline.tick()).collect();
        assert_eq!((declared, deadline.has_drained()), (vec![HUNG_TICKS], false));
        running.clear();
        assert!(deadline.is_hung() && deadline.has_drained());
    }

    #[tokio::test]
    async fn the_listings_of_a_container_take_one_thread_for_each_core() {
        let health = Health::new("d1");
        let listing = |name| Purpose::Listing(DirectoryKey { hash: kodiak_storage_api::KeyHash([name; 16]) });
        let (finish, finished) = bounded::<()>(0);
        let mut flood = Vec::new();
        for _ in 0..2 * READ_THREADS {
            let finished = finished.clone();
            let mut page = Box::pin(health.blocking(listing(1), move || Ok(finished.recv())));
            assert!(page.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            flood.push(page);
        }

        let busy = READ_THREADS - health.deadline.readers.available_permits();
        assert_eq!(busy, cpu::cores().min(READ_THREADS / 2));
        assert_eq!(health.blocking(listing(2), || Ok(())).await, Ok(()));
        drop(finish);
        futures_util::future::try_join_all(flood).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_read_passes_the_queued_reads_of_large_objects() {
        for purpose in [Purpose::Record, Purpose::SmallRange(DataId([0; 16]))] {
            let health = Health::new("d1");
            let mut busy: Vec<_> = std::iter::from_fn(|| health.deadline.readers.try_acquire()).collect();
            let flood = (0..100).map(|object| Purpose::LargeRange(DataId([object; 16])));
            let mut reads = Vec::new();
            for purpose in flood.chain([purpose]) {
                let mut read = Box::pin(health.blocking(purpose, || Ok(())));
                assert!(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
                reads.push(read);
            }

            // The large reads are not polled again, so they keep any thread that they get.
            busy.truncate(READ_THREADS - 2);
            let small = reads.pop().unwrap();
            assert_eq!(tokio::time::timeout(TICK, small).await, Ok(Ok(())));
        }
    }
}
