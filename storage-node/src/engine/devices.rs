//! The configured devices of a node, each of which is open or out of service.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use kodiak_storage_api::{Assignment, DeviceIndex, NodeError};
use parking_lot::{Mutex, RwLock};

use crate::engine::device::{Device, Lasting};
use crate::engine::health::{Failure, Health};
use crate::node::DeviceSettings;

/// The devices that can be attached between two starts.
const SPARE_SLOTS: usize = 1024;

/// The place of one device. A disk that is attached under the same name gets a new slot, so threads that are stuck on
/// the old disk cannot affect it.
pub struct Slot {
    /// The device's name and folder.
    pub settings: DeviceSettings,
    /// Whether it has failed.
    pub health: Arc<Health>,
    /// Its position among all slots.
    pub index: DeviceIndex,
    /// It was detached, or another slot has its name.
    pub is_retired: AtomicBool,
    /// It was attached, and serves nothing until it knows its partitions.
    pub is_staged: AtomicBool,
    /// The rings that it has missed while it was hung, oldest first.
    pub deferred: Mutex<Vec<Vec<Assignment>>>,
    /// Its log segments when it was last closed.
    pub segments: Mutex<Vec<PathBuf>>,
    state: RwLock<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Out,
    Open(Arc<Device>),
    Reopening(Lasting),
}

impl Slot {
    /// The open device, unless it was taken out. It may be read-only.
    pub fn device(&self) -> Option<Arc<Device>> {
        self.responsive().filter(|_| !self.is_staged.load(Ordering::Acquire))
    }

    /// Like [`Slot::device`], and also a staged one.
    pub fn responsive(&self) -> Option<Arc<Device>> {
        self.running()
            .filter(|_| self.health.failure() != Some(Failure::Out) && !self.health.deadline.is_hung())
    }

    /// The device while it has a writer, whatever its health.
    pub fn running(&self) -> Option<Arc<Device>> {
        match &*self.state.read() {
            State::Open(device) => Some(device.clone()),
            State::Out | State::Reopening(_) => None,
        }
    }

    /// The open device, if it accepts writes.
    pub fn writable(&self) -> Option<Arc<Device>> {
        self.device().filter(|_| self.health.is_ok())
    }

    /// The state that outlasts a reopening, unless the device was taken out.
    pub fn lasting(&self) -> Option<Lasting> {
        match &*self.state.read() {
            _ if self.health.failure() == Some(Failure::Out) => None,
            State::Open(device) => Some(device.lasting()),
            State::Reopening(lasting) => Some(lasting.clone()),
            State::Out => None,
        }
    }

    /// Puts a device into service.
    pub fn install(&self, device: Device) {
        *self.state.write() = State::Open(Arc::new(device));
    }

    /// Removes the device from service and returns it. Its lock is kept if it is to be reopened.
    pub fn remove(&self) -> Option<Arc<Device>> {
        let mut state = self.state.write();
        let (lasting, device) = match std::mem::take(&mut *state) {
            State::Open(device) => (Some(device.lasting()), Some(device)),
            State::Reopening(lasting) => (Some(lasting), None),
            State::Out => (None, None),
        };
        if let Some(lasting) = lasting.filter(|_| self.health.failure() != Some(Failure::Out)) {
            *state = State::Reopening(lasting);
        }
        device
    }
}

/// All slots, in the order of their [`DeviceIndex`].
pub struct Devices(Box<[OnceLock<Box<Slot>>]>);

impl Devices {
    /// Empty slots for the configured devices.
    pub fn new(configured: &[DeviceSettings]) -> Devices {
        let devices = Devices((0..configured.len() + SPARE_SLOTS).map(|_| OnceLock::new()).collect());
        configured.iter().for_each(|settings| _ = devices.push(settings, false));
        devices
    }

    /// Adds an empty slot, unless the limit is reached. Calls must not overlap.
    pub fn push(&self, settings: &DeviceSettings, is_staged: bool) -> Option<&Slot> {
        let number = self.numbered().count();
        let slot = Slot {
            settings: settings.clone(),
            health: Arc::new(Health::new(&settings.name)),
            index: DeviceIndex(number as u16),
            is_retired: false.into(),
            is_staged: is_staged.into(),
            deferred: Mutex::default(),
            segments: Mutex::default(),
            state: RwLock::default(),
        };
        Some(self.0.get(number)?.get_or_init(|| Box::new(slot)))
    }

    /// Every slot by its index, including retired ones.
    pub fn numbered(&self) -> impl Iterator<Item = &Slot> {
        self.0.iter().map_while(|slot| slot.get().map(Box::as_ref))
    }

    /// The slots of the node's present devices.
    pub fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.numbered().filter(|slot| !slot.is_retired.load(Ordering::Acquire))
    }

    /// The present slot of a device.
    pub fn named(&self, name: &str) -> Option<&Slot> {
        self.slots().find(|slot| slot.settings.name == name)
    }

    /// The device names by index. A retired slot has none.
    pub fn names(&self) -> Vec<Option<String>> {
        self.numbered()
            .map(|slot| (!slot.is_retired.load(Ordering::Acquire)).then(|| slot.settings.name.clone()))
            .collect()
    }

    /// The slot at an index.
    pub fn slot(&self, index: DeviceIndex) -> Result<&Slot, NodeError> {
        let missing = || NodeError::Unavailable(format!("no device {}", index.0));
        self.0.get(usize::from(index.0)).and_then(OnceLock::get).map(Box::as_ref).ok_or_else(missing)
    }

    /// The device at an index, or [`NodeError::Unavailable`] with the reason why it is out.
    pub fn get(&self, index: DeviceIndex) -> Result<Arc<Device>, NodeError> {
        let slot = self.slot(index)?;
        slot.device().ok_or_else(|| slot.health.refusal())
    }

    /// The open devices.
    pub fn open(&self) -> impl Iterator<Item = Arc<Device>> {
        self.slots().filter_map(Slot::device)
    }

    /// Every configured device, or an error if one is out. For decisions that need to see the whole node.
    pub fn all(&self) -> Result<Vec<Arc<Device>>, NodeError> {
        self.slots().map(|slot| slot.device().ok_or_else(|| slot.health.refusal())).collect()
    }

    /// Calls `visit` for each device that still has a writer, including failed ones.
    pub fn each_running(&self, visit: impl Fn(&Device)) {
        self.numbered().filter_map(Slot::running).for_each(|device| visit(&device));
    }
}
