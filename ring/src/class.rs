//! Device classes, such as `ssd` and `hdd`.
//!
//! A ring that is limited to a class keeps the other devices, as if their weight were 0. They are drained like any such
//! device, and everything that must ask all possible holders of some data still finds them.

use std::collections::BTreeMap;

use crate::{Device, NewDevice, RingBuilder, RingError};

const MAX_NAME: usize = 32;
/// What commands call the absence of a limit. No class has this name.
pub const ANY_CLASS: &str = "any";

/// The class of each device of a ring, and the class that the ring is limited to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Classes {
    pub(crate) limit: Option<String>,
    /// By device id.
    pub(crate) devices: BTreeMap<u32, String>,
}

impl Classes {
    /// The only class that gets partitions, if there is one.
    pub fn limit(&self) -> Option<&str> {
        self.limit.as_deref()
    }

    /// The class of one of the ring's devices.
    pub fn of(&self, device: &Device) -> Option<&str> {
        self.devices.get(&device.id).map(String::as_str)
    }

    /// Whether the limit allows one of the ring's devices to hold data.
    pub fn admits(&self, device: &Device) -> bool {
        self.limit.is_none() || self.limit() == self.of(device)
    }

    /// Whether neither the ring nor any device has a class. Releases up to 0.3.0 read only such rings.
    pub fn is_empty(&self) -> bool {
        self.limit.is_none() && self.devices.is_empty()
    }
}

/// Checks the name of a class.
///
/// # Errors
/// When it is not valid.
pub fn check_class(name: &str) -> Result<(), RingError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(is_allowed) && name != ANY_CLASS;
    if is_valid { Ok(()) } else { Err(RingError::Class(name.to_owned())) }
}

impl RingBuilder {
    /// The classes of the ring and its devices.
    pub fn classes(&self) -> &Classes {
        &self.classes
    }

    /// Limits the ring to a class, or lifts the limit. Each later rebalance moves one replica of a partition.
    ///
    /// # Errors
    /// When the name is not valid.
    pub fn limit_to_class(&mut self, class: Option<&str>) -> Result<(), RingError> {
        class.map(check_class).transpose()?;
        self.classes.limit = class.map(str::to_owned);
        self.epoch += 1;
        Ok(())
    }

    /// Sets or removes a device's class.
    ///
    /// # Errors
    /// When there is no such device, or the name is not valid.
    pub fn set_device_class(&mut self, id: u32, class: Option<&str>) -> Result<(), RingError> {
        class.map(check_class).transpose()?;
        self.position(id)?;
        match class {
            Some(class) => self.classes.devices.insert(id, class.to_owned()),
            None => self.classes.devices.remove(&id),
        };
        self.epoch += 1;
        Ok(())
    }

    /// Adds the devices of another ring, with their weights and classes.
    ///
    /// # Errors
    /// When one of them is there already.
    pub fn add_devices_of(&mut self, other: &RingBuilder) -> Result<(), RingError> {
        for (device, _) in other.devices().filter(|(_, leaves)| !leaves) {
            let new = NewDevice::new(device.region, device.zone, &device.node, &device.name);
            let id = self.add_device(new.weight(device.weight))?;
            self.classes.devices.extend(other.classes.of(device).map(|class| (id, class.to_owned())));
        }
        Ok(())
    }

    /// The device of this name on a node, unless it is leaving.
    pub fn find_device(&self, node: &str, name: &str) -> Option<&Device> {
        let mut staying = self.devices().filter(|(_, leaves)| !leaves).map(|(device, _)| device);
        staying.find(|device| device.node == node && device.name == name)
    }

    /// The devices that a rebalance gives partitions to: they stay, have a weight and are of the ring's class.
    pub fn usable_devices(&self) -> impl Iterator<Item = &Device> {
        let positions = (0..self.devices.len()).filter(|position| self.effective_weight(*position) > 0.0);
        positions.map(|position| &self.devices[position])
    }
}
