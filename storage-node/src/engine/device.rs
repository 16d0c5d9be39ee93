//! One device: its volumes, its index, and the thread that writes them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kodiak_storage_api::{Assignment, Clock, NodeError, Tree};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::account_container::directories::Directories;
use crate::engine::apply::Applier;
use crate::engine::compact::{Cut, is_referenced};
use crate::engine::coverage::Coverage;
use crate::engine::deadline::Purpose;
use crate::engine::devices::Devices;
use crate::engine::folder::{Folder, VOLUMES};
use crate::engine::group::{Done, Request};
use crate::engine::health::Failure;
use crate::engine::index::{Index, IndexMemory, is_damaged, is_kept_closed};
use crate::engine::index_location::IndexSettings;
use crate::engine::log_end::LogEnd;
use crate::engine::log_identity::LogIdentity;
use crate::engine::recover::{self, Checkpoint, Replayed};
use crate::engine::reserve::Reserve;
use crate::engine::sources::{Opened, Sources};
use crate::engine::volume::{FIRST_NEEDLE, Tail, VolumeLimits, VolumeSet};
use crate::engine::writer::{Shared, Writer, refuse};
use crate::engine::{ballast, private, queue, rows};
use crate::node::{NodeSettings, OpenError};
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

/// A device whose own log has been replayed, before its writer runs.
pub struct Found {
    /// What the writer will share.
    pub shared: Arc<Shared>,
    /// What the replay found.
    pub replayed: Replayed,
    folder: Arc<Folder>,
    identity: LogIdentity,
    end: LogEnd,
}

impl Found {
    /// Opens the segments and the index, and replays the log. An unusable index is rebuilt from the whole log.
    pub fn open(number: usize, folder: &Arc<Folder>, context: &Context) -> Result<Found, OpenError> {
        let name = &folder.name;
        let failed = |source| OpenError::Io { device: name.clone(), source };
        let node_failed = |error: NodeError| OpenError::index(name, &error);
        let mut checkpoint = Checkpoint::load(folder.disk.as_ref(), &folder.path).map_err(failed)?;
        let mut identity = LogIdentity::open(folder.clone()).map_err(failed)?;
        let end = LogEnd::open(folder.clone(), identity.id());
        let first = checkpoint.volume.max(identity.first_unused_number()).max(end.first_unused_number());
        let volumes = VolumeSet::open(folder.disk.clone(), &folder.path.join(VOLUMES), first);
        let volumes = Arc::new(volumes.map_err(failed)?);
        ballast::tighten(&folder.path);
        identity.claim(&volumes).map_err(failed)?;
        let is_replicated = folder.health.deadline.is_replicated.load(Ordering::Relaxed);
        let short_segment = end.short_segment(&volumes, checkpoint);
        if let Some(segment) = &short_segment {
            if !is_replicated {
                return Err(failed(end.refusal(segment)));
            }
            tracing::error!(device = name, ?segment, "log records were lost: the device needs backfill");
        }
        folder.locate_index(&context.index).map_err(failed)?;
        let mut index = open_index(folder, &identity, &context.memory, &mut checkpoint)?;
        index.load_digests().map_err(node_failed)?;
        identity.label(&index).map_err(node_failed)?;
        index.operations = folder.health.deadline.operations.clone();
        let index = Arc::new(index);
        let opened =
            Opened { is_empty: volumes.all().is_empty(), is_rebuilt: checkpoint == Checkpoint::START };
        let shared = Shared {
            name: name.clone(),
            number,
            directories: Arc::new(Directories::new(index.clone()).map_err(node_failed)?),
            applier: Applier::new(index, volumes).map_err(node_failed)?,
            sources: Sources::open(folder.clone(), &context.devices.names(), &opened).map_err(failed)?,
            applied: Mutex::new((0, 0)),
            notes: Mutex::default(),
            checkpoint: Mutex::new(checkpoint),
            health: folder.health.clone(),
            clock: context.clock.clone(),
        };
        let mut replayed = recover::replay_index(&shared, checkpoint).map_err(node_failed)?;
        if opened.is_rebuilt && shared.applier.volumes.is_incomplete().map_err(failed)? {
            replayed.lost += 1;
        }
        replayed.lost += u64::from(short_segment.is_some());
        rows::replay_own(&shared, checkpoint).map_err(node_failed)?;
        identity.review_changed(&shared, is_replicated);
        Ok(Found { shared: Arc::new(shared), replayed, folder: folder.clone(), identity, end })
    }

    /// Reads the rest of the device's state. The clock must have seen the logs of all devices.
    pub fn lasting(&self) -> Result<Lasting, OpenError> {
        let (folder, clock) = (self.folder.clone(), self.shared.clock.clone());
        let failed = |source| OpenError::Io { device: folder.name.clone(), source };
        let is_new = self.shared.applier.volumes.all().is_empty();
        let ceiling = Ceiling::open(folder.disk.clone(), &folder.path, is_new, &clock).map_err(failed)?;
        let held = Arc::new(Held::open(folder.disk.clone(), &folder.path).map_err(failed)?);
        let is_unassigned = !held.was_assigned(Tree::Accounts);
        let history = History::open(folder.clone(), self.identity.id(), is_unassigned, clock.wall_micros());
        let history = Arc::new(history.map_err(failed)?);
        let rollback = Arc::new(Rollback::open(folder.clone(), held.clone()).map_err(failed)?);
        Ok(Lasting { folder, ceiling: Arc::new(ceiling), held, history, rollback, clock })
    }

    /// Starts the writer, once the device has the listing entries from the other devices' logs.
    pub fn start(self, context: &Context, lasting: Lasting) -> Result<Device, OpenError> {
        let Lasting { folder, ceiling, held, history, rollback, .. } = lasting;
        let (name, settings) = (self.shared.name.clone(), &context.settings);
        let failed = |source| OpenError::Io { device: name.clone(), source };
        let total = folder.disk.space(&folder.path).map_err(failed)?.total;
        let reserve = Arc::new(Reserve::new(settings.reserve, total));
        let limits = VolumeLimits {
            volume_size: settings.volume_size,
            allocate_step: settings.allocate_step,
            reserve: reserve.clone(),
        };
        let volumes = self.shared.applier.volumes.clone();
        if self.replayed.lost > 0 {
            // Before there is a checkpoint after which nobody sees the damage any more.
            held.doubt().map_err(failed)?;
            folder.set_unchecked(true);
        }
        if self.replayed.lost > self.replayed.quarantined {
            folder.mark_lost_records().map_err(failed)?;
        }
        // The writer begins a new volume: everything in the ones that are there has been applied.
        *self.shared.applied.lock() = (volumes.next_number(), FIRST_NEEDLE);
        let (sender, requests) = queue::channel();
        let (node, tail) = (context.devices.clone(), Tail::new(volumes, limits));
        let writer = Writer::new(self.shared.clone(), node, tail, requests, ceiling.clone());
        let thread = std::thread::Builder::new()
            .name(format!("write-{name}"))
            .spawn(move || writer.run())
            .map_err(failed)?;
        let device = Device {
            shared: self.shared,
            folder,
            reserve,
            identity: self.identity,
            end: self.end,
            sender,
            thread: Mutex::new(Some(thread)),
            stopping: AtomicBool::new(false),
            marked: Mutex::default(),
            inquiries: 0.into(),
            ceiling,
            held,
            history,
            rollback,
            courtesy: Courtesy::default(),
            evacuated: Mutex::default(),
            compaction_failure: Mutex::default(),
            has_surveyed: false.into(),
            damaged: Mutex::default(),
        };
        device.measure_index();
        device.list_segments();
        Ok(device)
    }
}

/// Opens the index. If it has to be rebuilt, resets the checkpoint.
fn open_index(
    folder: &Folder,
    identity: &LogIdentity,
    memory: &IndexMemory,
    checkpoint: &mut Checkpoint,
) -> Result<Index, OpenError> {
    let (name, path) = (&folder.name, folder.index_path());
    let failed = |source| OpenError::Io { device: name.clone(), source };
    let is_lost = !path.join("CURRENT").try_exists().map_err(failed)? && *checkpoint != Checkpoint::START;
    let loaded = *checkpoint;
    // Before there is a new index: a crash while it is filled would leave it beside a checkpoint that
    // says it needs nothing more.
    let mut reset = || {
        *checkpoint = Checkpoint::START;
        checkpoint.save(folder.disk.as_ref(), &folder.path).map_err(failed)
    };
    if is_lost {
        reset()?;
    }
    // RocksDB creates its files readable by all, so the folder has to protect them.
    let open = || private::create_folder(&path).map(|()| Index::open(&path, memory)).map_err(failed);
    if is_damaged(&path) {
        tracing::error!(device = name, "index is damaged: moving it aside and rebuilding it");
    } else {
        match open()? {
            Ok(index) if identity.is_foreign(&index) => {
                tracing::error!(device = name, "index is another disk's: moving it aside and rebuilding it");
            }
            Ok(index) if is_lost || !is_outdated(&index, folder, loaded) => {
                if let Some(coverage) = Coverage::of(&index) {
                    *checkpoint = coverage.replay_start(*checkpoint);
                }
                return Ok(index);
            }
            Ok(_) => tracing::error!(device = name, "index is outdated: moving it aside and rebuilding it"),
            Err(error) if is_kept_closed(&error) => return Err(OpenError::index(name, &error)),
            Err(error) => {
                tracing::error!(device = name, %error, "cannot open the index: moving it aside and rebuilding it");
            }
        }
    }
    reset()?;
    set_aside(&path).map_err(failed)?;
    open()?.map_err(|error| OpenError::index(name, &error))
}

fn is_outdated(index: &Index, folder: &Folder, checkpoint: Checkpoint) -> bool {
    index.sequence() < folder.flushed_sequence()
        || Coverage::of(index).is_some_and(|coverage| coverage.ends_before(checkpoint))
}

/// Keeps the last damaged index for diagnosis, without its tables: the new index needs their space.
fn set_aside(folder: &Path) -> std::io::Result<()> {
    let aside = folder.with_extension("damaged");
    // Files on a damaged file system may be impossible to delete, which must not prevent the rebuild.
    let _ = std::fs::remove_dir_all(&aside);
    let numbered = (1..u32::MAX).map(|number| folder.with_extension(format!("damaged-{number}")));
    let aside = std::iter::once(aside.clone()).chain(numbered).find(|path| !path.exists()).unwrap_or(aside);
    std::fs::rename(folder, &aside)?;

    let files = std::fs::read_dir(aside).into_iter().flatten().flatten().map(|entry| entry.path());
    for table in files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")) {
        let _ = std::fs::remove_file(table);
    }
    Ok(())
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

    /// See [`LogEnd::update`].
    pub fn note_log_end(&self) {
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
