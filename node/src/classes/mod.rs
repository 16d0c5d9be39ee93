//! Device classes: which one a disk has, and which ones the rings use.

pub mod proposed;

use std::collections::BTreeMap;

use kodiak_storage_api::Placement;

/// The class of disks that do not rotate.
pub const SSD: &str = "ssd";
pub const HDD: &str = "hdd";
/// The positions of the account ring and the container ring in [`Placement::rings`]. The policies follow them.
pub const METADATA_RINGS: std::ops::Range<usize> = 0..2;

/// The class of each device that has one, by node and name.
pub fn assigned(placement: &Placement) -> BTreeMap<(&str, &str), &str> {
    let mut classes = BTreeMap::new();
    for ring in placement.rings() {
        for device in ring.devices() {
            let key = (device.node.as_str(), device.name.as_str());
            classes.extend(ring.classes().of(device).map(|class| (key, class)));
        }
    }
    classes
}

/// Whether any ring gives data to devices of this class, or to those without one.
pub fn is_used(placement: &Placement, class: Option<&str>) -> bool {
    placement.rings().any(|ring| ring.classes().limit().is_none_or(|limit| Some(limit) == class))
}

/// Parses an option of the form `NAME=CLASS`.
pub fn parse_assignment(text: &str) -> Result<(String, String), String> {
    match text.rsplit_once('=') {
        Some((name, class)) if !name.is_empty() && !class.is_empty() => Ok((name.into(), class.into())),
        _ => Err("expected the class after an equals sign, such as =ssd".into()),
    }
}
