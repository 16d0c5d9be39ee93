//! The node: its devices, and the work that keeps them in order.

mod attach;
mod positions;
mod upkeep;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use kodiak_storage_api::{
    Assignment, BlockKey, Clock, DeviceIndex, Holding, Item, ItemKey, NodeError, Partitions, Timestamp, Tree,
};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::account_container::directories::Fence;
use crate::engine::device::Device;
use crate::engine::devices::{Devices, Slot};
use crate::engine::disk::{Disk, Space, SystemDisk};
use crate::engine::group::Request;
use crate::engine::health::Failure;
use crate::engine::index_location::IndexSettings;
use crate::maintenance::Maintenance;
use crate::monitor;
use crate::object::sweep::{self, Snapshots};
use crate::repair::RepairSettings;
use crate::repair::on_demand::OnDemand;
use crate::replica::audit::{AuditCursor, Audited};
use crate::replica::{audit, digests, forget};
use crate::startup::{OnFailure, Opener};

/// One device of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceSettings {
    /// Its name in the rings.
    pub name: String,
    /// Its folder; made if it is not there.
    pub path: PathBuf,
}

/// Settings of a storage node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSettings {
    /// The devices.
    pub devices: Vec<DeviceSettings>,
    /// Memory for index blocks of all devices together, bytes. Default 128 MiB.
    pub index_cache: usize,
    /// Memory for index entries that are not flushed, of all devices together, bytes. Default 96 MiB.
    pub index_buffers: usize,
    /// Bytes at which a volume is sealed. Default 1 GiB.
    pub volume_size: u64,
    /// Room is reserved in a volume in steps of at most this many bytes. Default 64 MiB.
    pub allocate_step: u64,
    /// Free bytes of a device below which only deletes and metadata are written. Default a twentieth of
    /// the disk, at least 16 MiB and at most 1 GiB, plus the size of the index up to 2 GiB.
    pub reserve: Option<u64>,
    /// A checkpoint is made when a device has written this many bytes since the last one: what a start
    /// after a crash has to read again. Default 64 MiB.
    pub checkpoint_bytes: u64,
    /// Compaction copies at most this many bytes a second on each device; 0 means no limit. Default 64 MiB.
    pub compaction_rate: u64,
    /// Seconds between looks for volumes to compact. Default 30.
    pub compaction_interval: u64,
    /// How replicas are brought together, in a cluster.
    pub repair: RepairSettings,
}

impl Default for NodeSettings {
    fn default() -> NodeSettings {
        NodeSettings {
            devices: Vec::new(),
            index_cache: 128 << 20,
            index_buffers: 96 << 20,
            volume_size: 1 << 30,
            allocate_step: 64 << 20,
            reserve: None,
            checkpoint_bytes: 64 << 20,
            compaction_rate: 64 << 20,
            compaction_interval: 30,
            repair: RepairSettings::default(),
        }
    }
}

/// Why a node could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The device's folder or files cannot be used.
    #[error("device {device}: {source}")]
    Io {
        /// The device.
        device: String,
        /// What the system says.
        source: std::io::Error,
    },
    /// Another process has it open.
    #[error("device {device} is in use by another process ({source})")]
    InUse {
        /// The device.
        device: String,
        /// What the system says.
        source: std::io::Error,
    },
    /// The index cannot be opened or brought up to date.
    #[error("device {device}: {message}")]
    Index {
        /// The device.
        device: String,
        /// What is wrong.
        message: String,
    },
}

impl OpenError {
    pub(crate) fn index(device: &str, error: &dyn std::fmt::Display) -> OpenError {
        OpenError::Index { device: device.to_owned(), message: error.to_string() }
    }
}

/// A device that is out of service or no longer accepts writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedDevice {
    /// Its name in the rings.
    pub name: String,
    /// What failed and what the operator should do.
    pub reason: String,
}

/// A storage node in this process.
pub struct Node {
    pub(crate) devices: Arc<Devices>,
    /// Set while repair runs.
    pub(crate) on_demand: RwLock<Option<Arc<OnDemand>>>,
    maintenance: Arc<Maintenance>,
    stop: Mutex<Option<Sender<()>>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    stopped: Receiver<()>,
    monitors: Mutex<HashMap<DeviceIndex, JoinHandle<()>>>,
    opener: Arc<Opener>,
    /// Never falls when a device fails, which peers would take for a rollback.
    reached: Mutex<Timestamp>,
    evidence: positions::Evidence,
    disk: Arc<dyn Disk>,
    /// Ends last, because a shutdown still needs it.
    watchdog: Option<(Sender<()>, JoinHandle<()>)>,
    /// The start has passed over damaged needles: a record may be missing.
    damaged: bool,
}

/// Room of one device.
#[derive(Clone, Debug, Serialize)]
pub struct DeviceStatus {
    /// Its name.
    pub name: String,
    /// Free bytes.
    pub available: u64,
    /// Bytes in all.
    pub total: u64,
    /// It is out of service or accepts no writes. [`Node::failed_devices`] has the reason.
    pub failed: bool,
    /// Partitions that it is a replica of, but has not been filled with yet.
    pub missing: usize,
}

impl Drop for Node {
    /// A thread that outlived the node could close RocksDB while the process exits, after RocksDB's globals are
    /// destroyed, and crash. Unlike [`Node::shutdown`], this writes no checkpoint.
    fn drop(&mut self) {
        self.join_threads();
        if let Some((stop, thread)) = self.watchdog.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl Node {
    /// Opens the devices, replays what a crash left, and starts their writers. Blocks.
    pub fn open(settings: NodeSettings, clock: Arc<Clock>) -> Result<Arc<Node>, OpenError> {
        Node::open_on(settings, clock, Arc::new(SystemDisk))
    }

    /// Opens the devices on another kind of disk.
    pub fn open_on(
        settings: NodeSettings,
        clock: Arc<Clock>,
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<Node>, OpenError> {
        Node::start(Opener::new(settings, clock), &disk, OnFailure::Refuse)
    }

    /// Like [`Node::open`], but takes out the `excluded` devices and those that cannot be opened or replayed.
    ///
    /// The folder of an excluded device is not touched. A device that is out keeps its name and index, and every
    /// call to it returns [`NodeError::Unavailable`]. Fails only if another process uses a device, or if no
    /// device is usable.
    pub fn open_degraded(
        settings: NodeSettings,
        clock: Arc<Clock>,
        excluded: &[FailedDevice],
    ) -> Result<Arc<Node>, OpenError> {
        Node::open_degraded_on(settings, clock, excluded, Arc::new(SystemDisk))
    }

    /// [`Node::open_degraded`] on another kind of disk.
    pub fn open_degraded_on(
        settings: NodeSettings,
        clock: Arc<Clock>,
        excluded: &[FailedDevice],
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<Node>, OpenError> {
        Node::open_with_indexes(settings, IndexSettings::default(), clock, excluded, disk)
    }

    /// [`Node::open_degraded_on`] with the indexes on other paths.
    pub fn open_with_indexes(
        settings: NodeSettings,
        index: IndexSettings,
        clock: Arc<Clock>,
        excluded: &[FailedDevice],
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<Node>, OpenError> {
        let mut opener = Opener::new(settings, clock);
        opener.context.index = index;
        for slot in opener.context.devices.slots() {
            if let Some(device) = excluded.iter().find(|device| device.name == slot.settings.name) {
                slot.health.fail(Failure::Out, device.reason.clone());
            }
        }
        Node::start(opener, &disk, OnFailure::TakeOut)
    }

    fn start(opener: Opener, disk: &Arc<dyn Disk>, on_failure: OnFailure) -> Result<Arc<Node>, OpenError> {
        let (begun, (stop, stopped)) = (Instant::now(), bounded(1));
        let (opener, (watchdog, unwatched)) = (Arc::new(opener), bounded(1));
        let (devices, watched) = (opener.context.devices.clone(), opener.context.devices.clone());
        let maintenance = Arc::new(Maintenance::new(devices.clone()));
        // The node exists first, so that an error below drops it and stops the writers that have started.
        let mut node = Node {
            devices,
            on_demand: RwLock::default(),
            maintenance: maintenance.clone(),
            stop: Mutex::new(Some(stop)),
            threads: Mutex::default(),
            stopped: stopped.clone(),
            monitors: Mutex::default(),
            opener: opener.clone(),
            reached: Mutex::default(),
            evidence: positions::Evidence::default(),
            disk: disk.clone(),
            watchdog: None,
            damaged: false,
        };
        let failed = |source| OpenError::Io { device: "all".into(), source };
        let thread = std::thread::Builder::new().name("watchdog".into());
        node.watchdog =
            Some((watchdog, thread.spawn(move || monitor::watchdog(&watched, &unwatched)).map_err(failed)?));
        let started = opener.start(disk, on_failure)?;
        node.damaged = started.damaged;
        tracing::info!(
            devices = node.devices.open().count(),
            needles = started.needles,
            ms = begun.elapsed().as_millis() as u64,
            "storage node opened"
        );
        let settings = opener.context.settings.clone();
        node.spawn("maintenance", move || maintenance.run(&settings, &stopped, started.needles > 0))
            .and_then(|()| node.devices.slots().try_for_each(|slot| node.monitor(slot.index)))
            .map_err(failed)?;
        Ok(Arc::new(node))
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let thread = std::thread::Builder::new().name(name.into()).spawn(run)?;
        self.threads.lock().push(thread);
        Ok(())
    }

    /// Answers what waits, makes a checkpoint and closes. Blocks. Afterwards every call is refused.
    pub fn shutdown(&self) {
        self.maintenance.mark_synced();
        self.join_threads();
        self.devices.slots().filter_map(Slot::writable).for_each(|device| {
            let _ = device.detached(|device| {
                device.ceiling.close();
                Ok(())
            });
        });
        if let Err(error) = self.checkpoint() {
            tracing::error!(%error, "final checkpoint failed: the next start will replay the log");
        }
        self.devices.open().for_each(|device| device.shared.applier.index.stop());
    }

    fn join_threads(&self) {
        self.stop.lock().take();
        self.devices.each_running(Device::stop);
        let is_hung = || self.devices.numbered().any(|slot| slot.health.deadline.is_hung());
        for thread in self.threads.lock().drain(..) {
            // The sweeper reads the disks itself.
            let may_be_stuck = thread.thread().name() == Some("sweeper") && is_hung();
            if !may_be_stuck && thread.join().is_err() {
                tracing::error!("maintenance panicked");
            }
        }
        self.devices.numbered().for_each(|slot| self.join_monitor(slot));
        // The monitor may have reopened a device in the meantime.
        self.devices.each_running(Device::stop);
        self.devices.each_running(|device| {
            device.join();
            if device.folder.health.deadline.is_hung() {
                // Closing the index would wait for the disk.
                return std::mem::forget(device.shared.clone());
            }
            device.folder.check_presence();
            if device.folder.health.failure() == Some(Failure::Out) {
                device.shared.applier.index.abandon();
            }
        });
    }

    /// Deletes, in the background, the blocks of uploads that a crash interrupted. To be called before
    /// anything is written, and only if no other node may hold records that name this one's blocks.
    /// Deletes nothing while a device is out, because that device may hold such records.
    pub fn sweep_orphans(&self) -> std::io::Result<()> {
        self.start_sweeper(|device, blocks| sweep::delete(device, blocks).map(|()| true))
    }

    /// Like [`Node::sweep_orphans`], but deletes nothing. It passes the blocks to `found`, until that returns false.
    pub fn find_orphans(
        &self,
        mut found: impl FnMut(&[BlockKey]) -> bool + Send + 'static,
    ) -> std::io::Result<()> {
        self.start_sweeper(move |_, blocks| Ok(found(blocks)))
    }

    fn start_sweeper(
        &self,
        found: impl FnMut(&Device, &[BlockKey]) -> Result<bool, NodeError> + Send + 'static,
    ) -> std::io::Result<()> {
        if self.damaged {
            tracing::warn!("skipping orphaned block cleanup: some log records are damaged");
            return Ok(());
        }
        let Ok(devices) = self.devices.all() else {
            tracing::warn!("skipping orphaned block cleanup: a device is out");
            return Ok(());
        };
        let (taken, ready) = bounded(1);
        let sweep = move || {
            let snapshots = Snapshots::take(&devices);
            // Whoever waits has gone if this fails.
            let _ = taken.send(());
            match snapshots.sweep(found) {
                Ok(0) => {}
                Ok(blocks) => tracing::info!(blocks, "found orphaned blocks of interrupted uploads"),
                Err(_) if devices.iter().any(|device| device.stopping()) => {}
                Err(error) => tracing::warn!(%error, "failed to sweep orphaned blocks"),
            }
        };
        self.spawn("sweeper", sweep)?;
        ready.recv().map_err(std::io::Error::other)
    }

    /// The newest ballot that a device has taken, or may have before the start.
    pub fn reached(&self) -> Timestamp {
        let lasting = self.devices.slots().filter_map(Slot::lasting);
        let mut reached = self.reached.lock();
        *reached = lasting.map(|lasting| lasting.ceiling.reached_durably()).fold(*reached, Ord::max);
        *reached
    }

    /// The free space above the reserve that background copies leave to clients, on a file system of `total` bytes.
    pub fn headroom_of(total: u64) -> u64 {
        crate::engine::reserve::Reserve::headroom(total)
    }

    /// Room of the devices.
    pub fn status(&self) -> Vec<DeviceStatus> {
        let status = |slot: &Slot| {
            let space = slot.device().and_then(|device| device.folder.last_space());
            let Space { available, total } = space.unwrap_or(Space { available: 0, total: 0 });
            DeviceStatus {
                name: slot.settings.name.clone(),
                available,
                total,
                failed: !slot.health.is_ok() || slot.is_staged.load(Ordering::Acquire),
                missing: slot.lasting().map_or(0, |lasting| lasting.held.missing().len()),
            }
        };
        self.devices.slots().map(status).collect()
    }

    /// The devices that are out or have failed since the start. A device whose index stalled is listed until the
    /// node has reopened it.
    pub fn failed_devices(&self) -> Vec<FailedDevice> {
        let failed = |slot: &Slot| {
            let opening = || slot.is_staged.load(Ordering::Acquire).then(|| "it is being opened".to_owned());
            Some(FailedDevice {
                name: slot.settings.name.clone(),
                reason: slot.health.reason().or_else(opening)?,
            })
        };
        self.devices.slots().filter_map(failed).collect()
    }

    /// What the devices have of the rings' partitions. A failed device has no entries. Blocks.
    pub fn holdings(&self) -> Result<Vec<Holding>, NodeError> {
        let mut all = Vec::new();
        for device in self.devices.slots().filter_map(Slot::writable) {
            let (index, name) = (&device.shared.applier.index, &device.shared.name);
            for (tree, power, whole, missing) in device.held.assigned() {
                let found = digests::roots(index, tree, &Partitions::all(power))?.into_iter();
                let digests: HashMap<u32, u64> =
                    found.map(|(at, digest)| (at.number(), (digest.number() >> 64) as u64)).collect();
                let others = digests.keys().filter(|at| !whole.contains(at) && !missing.contains(at)).count();
                let whole = whole.into_iter().map(|at| (at, digests.get(&at).copied().unwrap_or(0)));
                all.push(Holding {
                    device: name.clone(),
                    tree,
                    whole: whole.collect(),
                    lacking: missing.into_iter().collect(),
                    for_others: others as u64,
                });
            }
        }
        Ok(all)
    }

    /// Makes everything that is acknowledged part of the flushed indexes, so that a start replays nothing.
    pub fn checkpoint(&self) -> Result<(), NodeError> {
        self.maintenance.checkpoint()
    }

    /// Compacts what is worth it now, and checkpoints. A `rate` of 0 means no limit. Blocks.
    pub fn compact(&self, rate: u64) -> Result<(), NodeError> {
        self.maintenance.compact(rate);
        self.checkpoint()
    }

    /// Whether the digests of all devices are those of what their indexes have: for tests.
    pub fn digests_are_right(&self) -> Result<bool, NodeError> {
        self.devices
            .open()
            .try_fold(true, |all, device| Ok(all && digests::are_right(&device.shared.applier.index)?))
    }

    /// A device is now a replica of these partitions, and of no others: see [`Assignment`]. To be called
    /// before any reader knows the rings. Does nothing for a device that is out. Blocks.
    pub fn adopt(&self, device: DeviceIndex, assignments: &[Assignment]) -> Result<(), NodeError> {
        self.adopt_with_cuts(device, assignments, &[])
    }

    /// Like [`Node::adopt`]. Each of `cuts` is a tree and the epoch of the cluster map that lowered its replica count.
    /// All the device's partitions of that tree become incomplete, each time until [`Node::confirm_cuts`].
    pub fn adopt_with_cuts(
        &self,
        device: DeviceIndex,
        assignments: &[Assignment],
        cuts: &[(Tree, u64)],
    ) -> Result<(), NodeError> {
        let slot = self.devices.slot(device)?;
        while let Some(lasting) = slot.lasting() {
            lasting.held.expect_cuts(cuts);
            let (owned, failures) = (assignments.to_vec(), slot.health.failures());
            let adopted = slot.health.detached(move || Ok(lasting.adopt(&owned)));
            let mut deferred = slot.deferred.lock();
            match adopted {
                Ok(result) => result?,
                Err(_) if slot.health.deadline.is_hung() => deferred.push(assignments.to_vec()),
                // It has hung and returned in the meantime.
                Err(_) if slot.health.failures() != failures => continue,
                Err(error) => return Err(error),
            }
            slot.is_staged.store(false, Ordering::Release);
            break;
        }
        Ok(())
    }

    /// Call it once the node accepts no more calls under a map from before its cuts. A vote that a device has regained
    /// under such a map must not outlast them. Blocks.
    pub fn confirm_cuts(&self) {
        for slot in self.devices.slots() {
            if let Some(lasting) = slot.lasting().filter(|lasting| lasting.held.has_unconfirmed_cuts()) {
                // A device that fails here only repeats its backfill.
                let _ = slot.health.detached(move || {
                    lasting.held.confirm_cuts();
                    Ok(())
                });
            }
        }
    }

    /// Its devices.
    pub fn device_indexes(&self) -> impl Iterator<Item = DeviceIndex> + use<> {
        self.devices.slots().map(|slot| slot.index).collect::<Vec<_>>().into_iter()
    }

    /// Reads about `limit` bytes of a device from a position on, and quarantines what is damaged.
    pub async fn audit(
        &self,
        device: DeviceIndex,
        from: AuditCursor,
        limit: u64,
    ) -> Result<Audited, NodeError> {
        audit::step(&self.at(device)?, from, limit).await
    }

    /// Deletes damaged blocks that belong to other devices; how many.
    pub async fn drop_strays(&self, device: DeviceIndex) -> Result<usize, NodeError> {
        let strays = self.at(device)?.blocking(audit::strays).await?;
        let count = strays.len();
        if count > 0 {
            self.at(device)?.ask(|done| Request::DeleteBlocks(strays, done)).await?;
        }
        Ok(count)
    }

    /// About how many bytes of a device are live.
    pub fn live_bytes(&self, device: DeviceIndex) -> Result<u64, NodeError> {
        Ok(crate::engine::compact::live_bytes(self.at(device)?.as_ref()))
    }

    /// Name and folder of a device.
    pub fn folder(&self, device: DeviceIndex) -> Option<(String, PathBuf)> {
        let DeviceSettings { name, path } = self.devices.slot(device).ok()?.settings.clone();
        Some((name, path))
    }

    /// Whether the devices know which partitions they are replicas of: then they can be repaired.
    pub fn is_assigned(&self) -> bool {
        self.devices.slots().filter_map(Slot::lasting).any(|lasting| !lasting.held.assigned().is_empty())
    }

    /// Whether a device was ever told its partitions of a tree. A device that is out may have been, so an empty
    /// disk beside it is not taken for a complete replica.
    pub fn was_assigned(&self, tree: Tree) -> bool {
        self.devices.slots().any(|slot| slot.lasting().is_none_or(|lasting| lasting.held.was_assigned(tree)))
    }

    /// A row that goes with an object is as durable as the object's needle. Where that is to be forgotten,
    /// the devices that show the row get a needle of it first. Fails if a device that might show it is out.
    pub(crate) async fn keep_rows(&self, device: DeviceIndex, items: &[Item]) -> Result<(), NodeError> {
        if !items.iter().any(|item| matches!(item.key, ItemKey::Object(_))) {
            return Ok(());
        }
        let items = items.to_vec();
        let rows =
            Arc::new(self.at(device)?.blocking(move |from| forget::rows_of(&from.shared, &items)).await?);
        if rows.is_empty() {
            return Ok(());
        }
        let mut kept = Vec::new();
        for holder in self.devices.all()? {
            let rows = rows.clone();
            let shown = holder.blocking(move |holder| {
                rows.iter().map(|(key, rows)| Ok((*key, forget::shown(&holder.shared, key, rows)?))).collect()
            });
            let shown: Vec<_> = shown.await?;
            kept.extend(shown.into_iter().map(|(directory, rows)| (holder.clone(), directory, rows)));
        }
        kept.retain(|(_, _, rows)| !rows.is_empty());
        for (holder, directory, rows) in kept {
            match holder.ask(|done| Request::Rows(directory, rows, Fence::Down, done)).await {
                Ok(()) | Err(NodeError::NoDirectory) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The device of this place.
    pub(crate) fn at(&self, device: DeviceIndex) -> Result<Arc<Device>, NodeError> {
        if self.awaits_witnesses() {
            return Err(NodeError::Unavailable("the node is starting".into()));
        }
        self.devices.get(device)
    }
}
