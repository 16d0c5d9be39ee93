//! One device: its volumes, its index, and the thread that writes them.

mod open;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kodiak_storage_api::{Assignment, Clock, NodeError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::open::Found;
use crate::engine::compact::{Cut, is_referenced};
use crate::engine::coverage::Coverage;
use crate::engine::deadline::Purpose;
use crate::engine::devices::Devices;
use crate::engine::folder::Folder;
use crate::engine::group::{Done, Request};
use crate::engine::health::Failure;
use crate::engine::index::IndexMemory;
use crate::engine::index_location::IndexSettings;
use crate::engine::log_end::LogEnd;
use crate::engine::log_identity::LogIdentity;
use crate::engine::queue;
use crate::engine::recover::Checkpoint;
use crate::engine::reserve::Reserve;
use crate::engine::volume::FIRST_NEEDLE;
use crate::engine::writer::{Shared, refuse};
use crate::node::NodeSettings;
use crate::object::promise::Ceiling;
use crate::replica::courtesy::Courtesy;
use crate::replica::held::Held;
use crate::replica::position::History;
use crate::replica::rollback::Rollback;

/// Requests that may wait for the writer while the disk is slow and other replicas can take the writes.
const SLOW_QUEUE: usize = 8;

/// With less room than so many times what is kept for deletes, what was replaced goes at once.
const SHORT: u64 = 4;
/// What an index writes beside what it has in memory, bytes.
const MARGIN: u64 = 1 << 20;

/// How long compaction leaves a damaged segment alone. Reading a bad sector can take a disk many seconds.
const DAMAGED_SEGMENT_PAUSE: Duration = Duration::from_secs(3600);

/// What the devices of a node have in common.
pub struct Context {
    /// The node's settings.
    pub settings: NodeSettings,
    /// Where the indexes are kept.
    pub index: IndexSettings,
    /// The memory of all indexes.
    pub memory: IndexMemory,
    /// The node's clock.
    pub clock: Arc<Clock>,
    /// All devices, for listing entries whose container is on another one.
    pub devices: Arc<Devices>,
}

/// A device that is open.
pub struct Device {
    /// What its writer shares.
    pub shared: Arc<Shared>,
    /// Its locked folder.
    pub folder: Arc<Folder>,
    /// The space that it keeps for deletes, compaction and the index.
    pub reserve: Arc<Reserve>,
    identity: LogIdentity,
    end: LogEnd,
    /// The last open segment that [`Device::note_log_end`] has listed.
    listed: AtomicU32,
    sender: queue::Sender,
    thread: Mutex<Option<JoinHandle<()>>>,
    stopping: AtomicBool,
    /// The log position after the last record of [`Device::mark_synced`].
    marked: Mutex<(u32, u64)>,
    /// Counts the calls by which other replicas look for a difference.
    pub inquiries: AtomicU64,
    /// See there.
    pub ceiling: Arc<Ceiling>,
    /// Which partitions it holds whole.
    pub held: Arc<Held>,
    /// The positions that it has passed.
    pub history: Arc<History>,
    /// Whether its disk was restored from a snapshot.
    pub rollback: Arc<Rollback>,
    /// Lets clients go before the repair.
    pub courtesy: Courtesy,
    /// What may be deleted after the next checkpoint.
    evacuated: Mutex<Vec<Cut>>,
    /// Why the last pass of compaction failed.
    pub compaction_failure: Mutex<Option<NodeError>>,
    /// Whether compaction has looked for garbage among the metadata records while the device was full.
    pub has_surveyed: AtomicBool,
    /// Segments in which compaction found damage, and when.
    damaged: Mutex<HashMap<u32, Instant>>,
}

/// The parts of a device that are kept when it is reopened.
#[derive(Clone)]
pub struct Lasting {
    /// Its locked folder.
    pub folder: Arc<Folder>,
    /// The bound on the ballots it has accepted.
    pub ceiling: Arc<Ceiling>,
    /// The partitions it holds completely.
    pub held: Arc<Held>,
    /// The positions that it has passed.
    pub history: Arc<History>,
    /// Whether its disk was restored from a snapshot.
    pub rollback: Arc<Rollback>,
    clock: Arc<Clock>,
}

impl Lasting {
    /// See [`crate::Node::adopt`].
    pub fn adopt(&self, assignments: &[Assignment]) -> Result<(), NodeError> {
        let health = &self.folder.health;
        self.folder.check_presence();
        if health.failure() == Some(Failure::Out) {
            return Ok(());
        }
        health.deadline.is_replicated.store(assignments.iter().all(|it| !it.alone), Ordering::Relaxed);
        let Err(error) = self.save_assignments(assignments) else { return Ok(()) };
        self.folder.probe();
        if health.failure() < Some(Failure::ReadOnly) {
            return Err(error);
        }
        // A dead disk must not keep the node on the old rings, and must not serve reads by them.
        health.fail(Failure::Out, format!("{error}. {}", super::advice_for(&error.to_string())));
        Ok(())
    }

    fn save_assignments(&self, assignments: &[Assignment]) -> Result<(), NodeError> {
        self.held.adopt(assignments).map_err(|error| {
            NodeError::Unavailable(format!("cannot save the device's partition state: {error}"))
        })?;
        if assignments.iter().all(|it| !it.alone) {
            // The backfill restores what was lost. The next rings try again after a failure.
            let _ = self.folder.unmark_lost_records();
        }
        if self.held.missing().is_empty() {
            return Ok(());
        }
        // It takes writes of what it lacks: none that is older than what it may have lost.
        self.ceiling.bar(self.clock.now())
    }
}

impl Device {
    /// The parts that are kept when it is reopened.
    pub fn lasting(&self) -> Lasting {
        Lasting {
            folder: self.folder.clone(),
            ceiling: self.ceiling.clone(),
            held: self.held.clone(),
            history: self.history.clone(),
            rollback: self.rollback.clone(),
            clock: self.shared.clock.clone(),
        }
    }

    /// Asks the writer and waits for its answer.
    pub async fn ask<T>(&self, request: impl FnOnce(Done<T>) -> Request) -> Result<T, NodeError> {
        let (done, answer) = oneshot::channel();
        self.send(request(done))?;
        self.shared.health.unless_hung(answer).await?.unwrap_or_else(|_| Err(stopped()))
    }

    /// Runs a step that may wait for the disk on a blocking thread.
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Device) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.blocking_for(Purpose::Upkeep, step).await
    }

    /// Like [`Device::blocking`], for a step that a client waits for.
    pub async fn blocking_for<T: Send + 'static>(
        self: &Arc<Self>,
        purpose: Purpose,
        step: impl FnOnce(&Device) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let device = self.clone();
        self.shared.health.blocking(purpose, move || step(&device)).await
    }

    /// See [`Health::detached`](crate::engine::health::Health::detached).
    pub fn detached<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Device) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let device = self.clone();
        self.shared.health.detached(move || step(&device))
    }

    /// Fails the writes that a stuck writer has not taken, which frees their data.
    pub fn refuse_queued(&self) {
        for request in self.sender.drain() {
            refuse(request, self.shared.health.refusal());
        }
    }

    /// Appends an empty record to an only replica. It shows a replay that damage before it is no torn write. Blocks.
    pub fn mark_synced(&self) -> Result<(), NodeError> {
        let position = *self.shared.applied.lock();
        if self.held.has_only_replicas() && position.1 > FIRST_NEEDLE && position != *self.marked.lock() {
            let (done, response) = oneshot::channel();
            self.send(Request::DeleteBlocks(Vec::new(), done))?;
            response.blocking_recv().map_err(|_| stopped())??;
            *self.marked.lock() = *self.shared.applied.lock();
        }
        Ok(())
    }

    fn send(&self, request: Request) -> Result<(), NodeError> {
        if self.sender.waiting() >= SLOW_QUEUE && self.shared.health.deadline.is_shedding() {
            return Err(self.shared.health.too_slow());
        }
        self.sender.try_send(request)
    }

    /// Sends a request however full the queue is, for a thread that waits for its responses.
    pub fn send_blocking(&self, request: Request) -> Result<(), NodeError> {
        self.sender.send(request)
    }

    /// Whether the device is being closed.
    pub fn stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Lets its background work end soon.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Ends the writer when it has answered everything that waits.
    pub fn join(&self) {
        self.sender.close();
        if let Some(thread) = self.thread.lock().take() {
            self.shared.health.join(thread);
        }
    }

    /// Notes a part of the log that nothing will refer to after the next checkpoint.
    pub fn evacuated(&self, cut: Cut) {
        assert!(cut.volume < self.shared.applied.lock().0, "the open segment is never cut");
        self.evacuated.lock().push(cut);
    }

    /// The parts of the log that nothing refers to, once what is in memory now is flushed.
    pub fn evacuated_volumes(&self) -> Vec<Cut> {
        self.evacuated.lock().clone()
    }

    /// Notes a segment that compaction must keep because it is damaged.
    pub fn postpone_compaction(&self, number: u32) {
        self.damaged.lock().insert(number, Instant::now());
    }

    /// Whether a segment is neither waiting for its deletion nor recently found damaged.
    pub fn may_compact(&self, number: u32) -> bool {
        self.evacuated.lock().iter().all(|cut| cut.volume != number) && !self.is_postponed(number)
    }

    /// Whether a segment was recently found damaged.
    pub fn is_postponed(&self, number: u32) -> bool {
        self.damaged.lock().get(&number).is_some_and(|at| at.elapsed() <= DAMAGED_SEGMENT_PAUSE)
    }

    /// Deletes or truncates segments whose live records are in a checkpoint elsewhere.
    pub fn remove_volumes(&self, cuts: &[Cut]) -> Result<(), NodeError> {
        for cut in cuts {
            let applied = self.apply_cut(cut);
            self.evacuated.lock().retain(|evacuated| evacuated != cut);
            applied?;
        }
        if !cuts.is_empty() {
            self.list_segments();
        }
        Ok(())
    }

    fn apply_cut(&self, cut: &Cut) -> Result<(), NodeError> {
        let applier = &self.shared.applier;
        let failed = |error: std::io::Error| NodeError::Unavailable(error.to_string());
        // A compaction that overlapped the previous checkpoint reports its segments again.
        let Some(volume) = applier.volumes.get(cut.volume) else { return Ok(()) };
        let checkpoint = *self.shared.checkpoint.lock();
        assert!(cut.volume < checkpoint.volume, "a start never replays a segment that was cut");
        debug_assert!(
            is_referenced(&self.shared, cut.volume, &(cut.offset..volume.sealed_len())) != Ok(true),
            "the index refers to nothing that is cut"
        );

        if cut.offset == FIRST_NEEDLE {
            applier.volumes.remove(cut.volume).map_err(failed)?;
            applier.forget_volume(cut.volume)?;
            tracing::info!(device = self.shared.name, volume = cut.volume, "removed compacted log segment");
        } else if cut.offset < volume.file.size().map_err(failed)? {
            volume.truncate(cut.offset).and_then(|()| volume.file.sync()).map_err(failed)?;
            applier.uncount(cut.volume, cut.usage)?;
        }
        Ok(())
    }

    /// Flushes the index and moves the checkpoint. `applied` has, by device index, the position that each
    /// working device had reached before this call.
    pub fn checkpoint(&self, applied: &[Option<Checkpoint>]) -> Result<(), NodeError> {
        let Shared { sources, applier, name, number, .. } = &*self.shared;
        let failed = |error| NodeError::Unavailable(format!("checkpoint of device {name}: {error}"));
        let position = applied.get(*number).copied().flatten().ok_or_else(stopped)?;
        debug_assert!(
            self.shared.checkpoint.lock().volume <= position.volume,
            "a checkpoint never moves back"
        );
        debug_assert!(
            position <= Checkpoint::at(*self.shared.applied.lock()),
            "it covers only indexed records"
        );
        applier.queue_journals()?;
        let previous = *self.shared.checkpoint.lock();
        Coverage::record(&applier.index, previous, position)?;
        let (covered, sequence) = (sources.begin_flush(), applier.index.sequence());
        applier.index.flush()?;
        self.folder.renew_index_token(sequence).map_err(failed)?;
        sources.end_flush(&covered, applied).map_err(failed)?;
        position.save(self.folder.disk.as_ref(), &self.folder.path).map_err(failed)?;
        *self.shared.checkpoint.lock() = position;
        self.note_log_end();
        self.list_segments();
        self.measure_index();
        Ok(())
    }

    fn list_segments(&self) {
        let open = self.shared.applied.lock().0;
        self.identity.list_segments(&self.shared.applier.volumes, open);
    }

    /// Lists a new segment, so that a start after a crash notices a foreign one. See also [`LogEnd::update`].
    pub fn note_log_end(&self) {
        let open = self.shared.applied.lock().0;
        if self.shared.applier.volumes.get(open).is_some()
            && self.listed.fetch_max(open, Ordering::AcqRel) < open
        {
            self.list_segments();
        }
        self.end.update(&self.shared, self.identity.id());
    }

    /// The segments of an only replica that were missing or cut short at the start, and that the index refers to.
    pub fn lacking_segments(&self) -> Vec<PathBuf> {
        self.identity.lacking().map(|number| self.shared.applier.volumes.path(number)).collect()
    }

    /// Lets the reserve follow the size of an index that is on the device itself.
    fn measure_index(&self) {
        if self.folder.index_path().starts_with(&self.folder.path) {
            self.reserve.allow_for_index(self.shared.applier.index.on_disk());
        }
    }

    /// Room on its file system, bytes.
    pub fn space(&self) -> std::io::Result<crate::engine::disk::Space> {
        self.folder.disk.space(&self.folder.path)
    }

    /// Whether what the index has in memory can go to the disk. What is kept free suffices for that, however full the disk is of
    /// our own; but somebody else may have taken it.
    pub fn has_room_for_index(&self) -> bool {
        let mut needed = self.space_for_index();
        if !self.evacuated.lock().is_empty() {
            // Compaction left that much before its last copies were indexed, and only this flush returns their space.
            needed -= needed.min(MARGIN) / 2;
        }
        self.space().is_ok_and(|space| space.available > needed) && self.folder.has_spare_inodes()
    }

    /// The free bytes that the next flush of the index may need.
    pub fn space_for_index(&self) -> u64 {
        (self.shared.applier.index.in_memory() + MARGIN).min(self.reserve.base() / 4)
    }

    /// Whether the index should be flushed early, while there is still space for that. Does not touch the disk.
    pub fn is_index_outgrowing_space(&self) -> bool {
        let Some(space) = self.folder.last_space().filter(|space| space.available < 1 << 30) else {
            return false;
        };
        self.shared.applier.index.in_memory() > space.available / 4
    }

    /// Whether it had less than twice its reserve when it was last measured.
    pub fn is_nearly_full(&self) -> bool {
        self.folder.last_space().is_some_and(|space| space.available / 2 < self.reserve.size())
    }

    /// Whether it had no space for a few more blocks when it was last measured.
    pub fn is_full(&self) -> bool {
        self.folder
            .last_space()
            .is_some_and(|space| space.available < self.reserve.size().saturating_add(16 << 20))
    }

    /// Whether its file system has little more left than is kept for deletes.
    pub fn is_short_of_room(&self) -> bool {
        let limit = self.reserve.size().saturating_add((SHORT - 1).saturating_mul(self.reserve.base()));
        self.space().is_ok_and(|space| space.available < limit)
    }
}

pub(super) fn stopped() -> NodeError {
    NodeError::Unavailable("the device is stopped".into())
}
