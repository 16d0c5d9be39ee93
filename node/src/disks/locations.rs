//! Remembers which physical disks each device is on, because a dead disk no longer says so.
//!
//! Only a device that works is looked at. The directory of a missing disk is on the system's disk, which the operator
//! must not be told to pull.

use std::collections::BTreeMap;
use std::path::Path;

use kodiak_storage_node::{DeviceSettings, FailedDevice};

use super::drives;
use super::pools::file_system_of;
use crate::config::data;
use crate::config::settings::Settings;
use crate::report::Location;

/// A JSON map from a device's name to its [`Location`].
pub(crate) const FILE: &str = "drives.json";

fn load(settings: &Settings) -> BTreeMap<String, Location> {
    let text = std::fs::read(settings.state_file(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Where each configured device was when it last worked. Touches no device.
pub(crate) fn remembered(settings: &Settings) -> BTreeMap<String, Location> {
    let mut stored = load(settings);
    let location = |device: &DeviceSettings| {
        let directory = std::path::absolute(&device.path).unwrap_or_else(|_| device.path.clone());
        let drives = stored.remove(&device.name).unwrap_or_default().drives;
        (device.name.clone(), Location { directory, drives })
    };
    settings.storage.devices.iter().map(location).collect()
}

/// Like [`remembered`], after it has recorded the disks of the devices that have just been opened.
pub(crate) fn record(settings: &Settings, is_open: impl Fn(&str) -> bool) -> BTreeMap<String, Location> {
    let mut locations = remembered(settings);
    for (_, location) in locations.iter_mut().filter(|(name, _)| is_open(name)) {
        if let Ok(file_system) = file_system_of(&location.directory) {
            location.drives = drives::under(Path::new("/"), file_system);
        }
    }

    if locations != load(settings) {
        let save = || data::write_secret(&settings.state_file(FILE), &serde_json::to_vec(&locations)?);
        if let Err(error) = save() {
            tracing::warn!("failed to record the serial numbers of the disks: {error:#}");
        }
    }
    locations
}

/// [`record`] at the node's start.
pub(crate) fn record_working(settings: &Settings, failed: &[FailedDevice]) -> BTreeMap<String, Location> {
    record(settings, |name| failed.iter().all(|device| device.name != name))
}
