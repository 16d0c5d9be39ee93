//! Opens a device: checks its files against each other, replays its log, and starts its writer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::{NodeError, Tree};
use parking_lot::Mutex;

use super::{Context, Device, Lasting};
use crate::account_container::directories::Directories;
use crate::engine::apply::Applier;
use crate::engine::coverage::Coverage;
use crate::engine::folder::{Folder, VOLUMES};
use crate::engine::index::{Index, IndexMemory, is_damaged, is_kept_closed};
use crate::engine::log_end::LogEnd;
use crate::engine::log_identity::LogIdentity;
use crate::engine::recover::{self, Checkpoint, Replayed};
use crate::engine::reserve::Reserve;
use crate::engine::sources::{Opened, Sources};
use crate::engine::volume::{FIRST_NEEDLE, Tail, VolumeLimits, VolumeSet};
use crate::engine::writer::{Shared, Writer};
use crate::engine::{ballast, private, queue, rows};
use crate::node::OpenError;
use crate::object::promise::Ceiling;
use crate::replica::courtesy::Courtesy;
use crate::replica::held::Held;
use crate::replica::position::History;
use crate::replica::rollback::Rollback;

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
        let opened = Opened {
            is_empty: volumes.all().is_empty(),
            is_rebuilt: checkpoint == Checkpoint::START,
            log: identity.id(),
        };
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
        identity.review_lengths(&shared, is_replicated);
        // The operator repeats the whole replay to recover lost records, which a short segment may lack too.
        replayed.lost += u64::from(opened.is_rebuilt && identity.lacking().next().is_some());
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
            listed: 0.into(),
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
