//! The part of a summary that is computed for each device class.

use std::collections::{BTreeSet, HashSet};

use kodiak_ring::Ring;
use kodiak_storage_api::Placement;
use serde::Serialize;

use super::{Count, Space, Summary};
use crate::classes;
use crate::finding::Code;
use crate::health::Node;
use crate::health::margin::{self, Margins};

/// The devices of one class.
#[derive(Serialize)]
pub(super) struct Class {
    pub name: String,
    pub devices: Count,
    /// Whether accounts and listings use it.
    pub metadata: bool,
    /// The policies that use it.
    pub policies: Vec<String>,
    /// Failures within this class, while nothing else fails. `None` if it holds nothing.
    pub may_fail: Option<Margins>,
    /// `None` while none of its devices is up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub space: Option<Space>,
}

impl Class {
    pub fn all(placement: &Placement, nodes: &[Node]) -> Vec<Class> {
        let names = BTreeSet::from_iter(classes::assigned(placement).into_values());
        names.into_iter().map(|name| Class::of(name, placement, nodes)).collect()
    }

    fn of(name: &str, placement: &Placement, nodes: &[Node]) -> Class {
        let mut members = classes::assigned(placement);
        members.retain(|_, class| *class == name);
        let uses = |ring: &Ring| ring.classes().limit().is_none_or(|class| class == name);
        let mut class = Class {
            name: name.to_owned(),
            devices: Count { up: 0, total: members.len() },
            metadata: uses(&placement.containers),
            policies: placement
                .policies()
                .filter(|(_, it)| uses(&it.ring))
                .map(|(_, it)| it.name.clone())
                .collect(),
            may_fail: margin::of_class(placement, nodes, name),
            space: None,
        };

        for node in nodes {
            let Ok(status) = &node.status else { continue };
            let mut file_systems = HashSet::new();
            for device in &status.devices {
                if device.failed || !members.contains_key(&(node.name.as_str(), device.name.as_str())) {
                    continue;
                }
                class.devices.up += 1;
                if file_systems.insert(status.report.file_systems.get(&device.name).ok_or(&device.name)) {
                    class.space.get_or_insert_default().add(device);
                }
            }
        }
        class
    }
}

impl Summary {
    /// The devices that a ring can write to.
    pub(super) fn devices_for(&self, ring: &Ring) -> &Count {
        let class = self.classes.iter().find(|class| ring.classes().limit() == Some(&class.name));
        class.map_or(&self.devices, |class| &class.devices)
    }

    pub(super) fn add_unused_devices(&mut self, placement: &Placement) {
        for device in placement.accounts.devices() {
            let reason = match placement.accounts.classes().of(device) {
                class if classes::is_used(placement, class) => continue,
                Some(class) => format!("no policy uses its class {class}"),
                None => "it has no class".to_owned(),
            };
            let message = format!(
                "Device {} of node {} gets no data, because {reason}. See `kodiak cluster class --help`.",
                device.name, device.node
            );
            self.add_of_device(&device.node, &device.name, Code::DEVICE_UNUSED, message);
        }
    }

    /// The name, the size and the available bytes of each class for which they are known.
    pub(in crate::health) fn class_space(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        self.classes.iter().filter_map(|class| {
            let space = class.space.as_ref()?;
            Some((class.name.as_str(), space.size_bytes, space.available_bytes))
        })
    }
}
