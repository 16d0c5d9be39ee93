//! The brake between finding an orphaned block and deleting it.
//!
//! The argument in [`super`] assumes that the node's files, settings and disks are right. One that is wrong can make every
//! owner look absent, and the collector deletes all copies, so replicas would not help. A block is therefore deleted only if
//! all of this holds:
//!
//! 1. *The node can find things* ([`super::probe`]). The block's place is a hash under the placement key, so the block itself
//!    shows whether the node has the key that wrote it. Records taken from the disks must be found by their names, which tests
//!    the ring and the policy's index. Neither test needs a live object, so a store of nothing but garbage is cleaned up too.
//! 2. *Two checks agree, [`WAIT`] apart.* The first only marks the block, and a pass that finds its owner removes the mark. The
//!    second is the whole check again, by this node and then by another one with its own key and map. A full device waits
//!    [`WAIT_WHEN_FULL`] instead. Only a node that is alone, or whose peers all run an older release, needs no other.
//! 3. *The share is plausible, or the operator has confirmed this block.* The share comes from a sample of all the device's
//!    blocks, so it does not depend on how the passes divide the work. Devices delete each other's copies, so a hold on one
//!    stops them all, on every node that responds.
//!
//! A mark permits nothing by itself: it only dates the first check. Losing it starts the wait again, so the
//! [file](super::marks::MarksFile) is dropped in any doubt, and the marks in memory suffice on a full disk.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use kodiak_storage_api::jobs::LocalDevice;
use kodiak_storage_api::{BlockKey, ObjectPath};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Owners;
use super::marks::{MAX_MARKS, Marks, MarksFile, Orphans, State};
use crate::store::Store;

/// From the first check to the deletion. It spans a weekend.
pub(super) const WAIT: Duration = Duration::from_secs(3 * 24 * 3600);
/// The same on a full device: until the next pass.
pub(super) const WAIT_WHEN_FULL: Duration = Duration::from_secs(3600);
/// So little on a whole node is plausible at any share, because one crash leaves it in a store that is nearly empty.
const FEW_UPLOADS: usize = 4;
const FEW_BYTES: u64 = 1 << 30;

/// What the garbage collector needs to know about its node and the other members.
#[async_trait]
pub trait CleanupHost: Send + Sync {
    /// This node's name.
    fn name(&self) -> &str;

    /// Whether a local device refuses new data.
    fn is_full(&self, device: &str) -> bool;

    /// The other members, by name.
    async fn peers(&self) -> Vec<(String, PeerState)>;

    /// The result of [`Store::is_orphan`] on another member. `None` also if it does not respond.
    async fn is_orphan(&self, peer: &str, block: BlockKey, owner: &ObjectPath) -> Option<bool>;
}

/// Whether another member can check blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PeerState {
    /// It can.
    Ready,
    /// It can, and its own cleanup waits for the operator.
    Holding,
    /// It runs a release that cannot.
    Older,
    /// It does not respond.
    Down,
}

/// Why the garbage collector of a device deletes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CleanupHold {
    /// These blocks are an implausible share, and wait for [`Store::confirm_cleanup`].
    Implausible(Orphans),
    /// This node's lookups are wrong, as the text says. No confirmation overrides that.
    Unreliable(String),
}

/// What the collectors of a node share.
#[derive(Default)]
pub(in crate::store) struct Brake {
    pub(super) host: OnceLock<Box<dyn CleanupHost>>,
    devices: Mutex<Vec<Weak<DeviceBrake>>>,
    /// See [`Store::note_unreferenced`].
    pub(super) unreferenced: Mutex<BTreeSet<BlockKey>>,
}

/// The state of one device. It lives as long as the device's collector runs.
pub(super) struct DeviceBrake {
    pub name: String,
    pub marks: Mutex<Marks>,
    /// What the last pass has found wrong with this node's lookups.
    pub fault: Mutex<Option<String>>,
    /// Starts the next pass at once.
    pub wake: Notify,
    file: tokio::sync::Mutex<MarksFile>,
}

impl DeviceBrake {
    pub async fn save(&self, now: u64) {
        self.file.lock().await.save(&self.marks, now).await;
    }
}

impl Brake {
    /// Counts all devices together, because each may have only a few blocks of a small store.
    pub(super) fn has_few_orphans(&self) -> bool {
        let mut uploads = BTreeSet::new();
        let mut bytes = 0;
        self.devices().iter().all(|device| {
            device.marks.lock().unconfirmed().all(|(upload, len)| {
                uploads.insert(upload);
                bytes += u64::from(len);
                uploads.len() <= FEW_UPLOADS && bytes <= FEW_BYTES
            })
        })
    }

    fn devices(&self) -> Vec<Arc<DeviceBrake>> {
        self.devices.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Store {
    /// Connects the garbage collectors to their node. Call it once, before they run.
    pub fn set_cleanup_host(&self, host: Box<dyn CleanupHost>) {
        self.brake.host.get_or_init(|| host);
    }

    /// Tells the collectors of blocks that no record on any device referenced at a time without uploads. They are checked
    /// whatever their age. Returns false when no more fit.
    pub fn note_unreferenced(&self, blocks: &[BlockKey]) -> bool {
        let mut known = self.brake.unreferenced.lock();
        let free = MAX_MARKS - known.len();
        known.extend(blocks.iter().take(free));
        known.len() < MAX_MARKS
    }

    /// The second check of a block that another node has marked. `owner` is what is stored with the block. `None` in doubt.
    pub async fn is_orphan(&self, block: BlockKey, owner: ObjectPath) -> Option<bool> {
        self.is_garbage(&block, owner, &mut Owners::new(None)).await
    }

    /// Whether blocks of this node wait for [`Store::confirm_cleanup`].
    pub fn holds_blocks(&self) -> bool {
        self.brake.devices().iter().any(|device| device.marks.lock().has(State::Held))
    }

    /// The collectors that have stopped, by the name of their device.
    pub fn cleanup_holds(&self) -> Vec<(String, CleanupHold)> {
        let hold = |device: Arc<DeviceBrake>| {
            let held = Some(device.marks.lock().count(State::Held)).filter(|held| held.blocks > 0);
            let fault = device.fault.lock().clone().map(CleanupHold::Unreliable);
            Some((device.name.clone(), fault.or(held.map(CleanupHold::Implausible))?))
        };
        self.brake.devices().into_iter().filter_map(hold).collect()
    }

    /// Releases the blocks that [`Store::cleanup_holds`] reports now, and returns them. Every collector then starts a pass.
    pub async fn confirm_cleanup(&self) -> Vec<(String, Orphans)> {
        let devices = self.brake.devices();
        let reliable = devices.iter().filter(|device| device.fault.lock().is_none());
        let mut released: Vec<_> = reliable.map(|it| (it.name.clone(), it.marks.lock().confirm())).collect();
        released.retain(|(_, orphans)| orphans.blocks > 0);

        for device in devices {
            device.save(self.now()).await;
            device.wake.notify_one();
        }
        released
    }

    /// Loads the marks of a device whose last pass ended at the second `last_pass`.
    pub(super) fn open_brake(&self, device: &LocalDevice, last_pass: u64) -> Arc<DeviceBrake> {
        let node = self.brake.host.get().map_or("", |host| host.name());
        let identity = self.map().account(&format!("\0marks\0{node}\0{}", device.name)).hash;
        let file = MarksFile::new(device.folder.as_deref(), identity);
        let brake = Arc::new(DeviceBrake {
            name: device.name.clone(),
            marks: Mutex::new(file.load(last_pass)),
            fault: Mutex::default(),
            wake: Notify::new(),
            file: file.into(),
        });

        let mut devices = self.brake.devices.lock();
        devices.retain(|device| device.strong_count() > 0);
        devices.push(Arc::downgrade(&brake));
        brake
    }
}
