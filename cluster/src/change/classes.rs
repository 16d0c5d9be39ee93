//! Changes of device classes. The rings hold them, so the map's own format is unchanged.

use std::collections::BTreeMap;
use std::fmt;

use kodiak_ring::{NewDevice, RingBuilder, RingError};
use serde::{Deserialize, Serialize};

use super::rings::{refuses, settle_rings};
use super::{ChangeError, Moment, NewPolicy, Standings};
use crate::{ClusterMap, Member, RingFile};

/// The position of the first policy's ring in [`ClusterMap::rings`].
pub(super) const FIRST_POLICY: usize = 2;

/// New classes for devices and rings. `None` removes a class, and whatever is not named keeps its own.
///
/// It is not a [`Change`](super::Change), because that cannot gain a variant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClassChange {
    /// By node and device.
    pub devices: BTreeMap<String, BTreeMap<String, Option<String>>>,
    /// By position in [`ClusterMap::rings`]. A record ring gets the class of its policy.
    pub rings: BTreeMap<usize, Option<String>>,
}

impl ClassChange {
    /// The next map, in which the first replica of each affected partition moves. `None` if nothing changes.
    ///
    /// # Errors
    /// When a device is unknown, a name is not valid, or a class has too few devices for a ring.
    pub fn apply(
        &self,
        map: &ClusterMap,
        now: u64,
        standings: &Standings,
    ) -> Result<Option<ClusterMap>, ChangeError> {
        let mut next = map.clone();
        for (node, devices) in &self.devices {
            for device in devices.keys() {
                super::members::device_mut(&mut next, node, device)?;
            }
        }
        for (position, ((name, file, wanted), changed)) in map.rings().zip(files(&mut next)).enumerate() {
            let mut ring = file.builder().map_err(|error| refuses(&name, &error))?;
            if self.apply_to_ring(position, &name, &mut ring, wanted.into())? {
                *changed = RingFile::of(&ring);
            }
        }
        if next == *map {
            return Ok(None);
        }

        settle_rings(&mut next, Moment { now, standings })?;
        next.epoch = map.epoch.next();
        next.follows = map.digest()?;
        Ok(Some(next))
    }

    /// Changes the classes of the ring at `position`, without a rebalance. Returns whether any differ.
    ///
    /// # Errors
    /// When a name is not valid, or the ring would lose devices that its `replicas` need.
    pub fn apply_to_ring(
        &self,
        position: usize,
        name: &str,
        ring: &mut RingBuilder,
        replicas: usize,
    ) -> Result<bool, ChangeError> {
        let before = ring.classes().clone();
        let needed = replicas.min(ring.usable_devices().count());

        for (node, devices) in &self.devices {
            for (device, class) in devices {
                let Some(id) = ring.find_device(node, device).map(|it| it.id) else { continue };
                ring.set_device_class(id, class.as_deref()).map_err(|error| refuses(name, &error))?;
            }
        }
        let position = ring.records_of().map_or(position, |policy| FIRST_POLICY + usize::from(policy.0));
        if let Some(class) = self.rings.get(&position) {
            ring.limit_to_class(class.as_deref()).map_err(|error| refuses(name, &error))?;
        }

        require_devices(name, ring, ring.usable_devices().count(), needed)?;
        Ok(*ring.classes() != before)
    }
}

impl fmt::Display for ClassChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::new();
        for (position, class) in &self.rings {
            words.push(format!("ring{position}={}", class.as_deref().unwrap_or_default()));
        }
        for (node, devices) in &self.devices {
            for (device, class) in devices {
                words.push(format!("{node}/{device}={}", class.as_deref().unwrap_or_default()));
            }
        }
        f.write_str(&words.join(" "))
    }
}

impl ClusterMap {
    /// Whether any ring or device has a class. Releases up to 0.3.0 cannot decode such a map.
    pub fn has_classes(&self) -> bool {
        self.rings().any(|(_, file, _)| file.builder().is_ok_and(|ring| !ring.classes().is_empty()))
    }
}

/// The released changes cannot gain fields, so a new policy or device is sent as `NAME/CLASS`. Neither kind of name may
/// contain a slash, so an older release refuses the change.
pub(crate) fn join_class(name: &str, class: &str) -> String {
    format!("{name}/{class}")
}

pub(super) fn split_class(text: &str) -> (&str, Option<&str>) {
    text.split_once('/').map_or((text, None), |(name, class)| (name, Some(class)))
}

impl NewPolicy {
    /// The same policy, limited to the devices of a class.
    #[must_use]
    pub fn on_class(self, class: &str) -> NewPolicy {
        NewPolicy { name: join_class(&self.name, class), ..self }
    }

    /// The inverse of [`NewPolicy::on_class`].
    pub fn split_class(&self) -> (NewPolicy, Option<String>) {
        let (name, class) = split_class(&self.name);
        (NewPolicy { name: name.to_owned(), ..self.clone() }, class.map(str::to_owned))
    }
}

/// In the order of [`ClusterMap::rings`].
pub(super) fn files(map: &mut ClusterMap) -> impl Iterator<Item = &mut RingFile> {
    let policies = map.policies.iter_mut().map(|policy| &mut policy.ring);
    [&mut map.accounts, &mut map.containers].into_iter().chain(policies)
}

/// Puts a new device into every ring with its class. It gets its weight when the rings are next settled.
pub(super) fn introduce(map: &mut ClusterMap, device: &NewDevice, class: &str) -> Result<(), RingError> {
    for file in files(map) {
        let mut ring = file.builder()?;
        let id = ring.add_device(device.clone().weight(0.0))?;
        ring.set_device_class(id, Some(class))?;
        *file = RingFile::of(&ring);
    }
    Ok(())
}

/// For each node that has any, the number of its devices that have a weight and are of the ring's class.
pub(super) fn devices_per_node(members: &[Member], ring: &RingBuilder) -> Vec<usize> {
    let classes = ring.classes();
    let count = |member: &Member| {
        let is_admitted = |name: &str| {
            classes.limit().is_none()
                || ring.find_device(&member.name, name).is_some_and(|it| classes.admits(it))
        };
        member.devices.iter().filter(|device| device.weight > 0 && is_admitted(&device.name)).count()
    };
    members.iter().map(count).filter(|count| *count > 0).collect()
}

/// Refuses a ring whose class would have fewer `devices` than `needed`.
pub(super) fn require_devices(
    name: &str,
    ring: &RingBuilder,
    devices: usize,
    needed: usize,
) -> Result<(), ChangeError> {
    let Some(class) = ring.classes().limit().filter(|_| devices < needed) else { return Ok(()) };
    let error = format!(
        "it needs {needed} devices of class {class}, but would have {devices}. Add devices of that class, or choose \
         another class"
    );
    Err(ChangeError::Ring { ring: name.to_owned(), error })
}

/// Refuses a raised replica count that a ring's class cannot hold. The ring would stay weaker than was asked for.
pub(super) fn check_raised_counts(before: &ClusterMap, after: &ClusterMap) -> Result<(), ChangeError> {
    for ((_, _, old), (name, file, new)) in before.rings().zip(after.rings()) {
        if new > old {
            let ring = file.builder().map_err(|error| refuses(&name, &error))?;
            require_devices(&name, &ring, ring.usable_devices().count(), new.into())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
