//! VLANs and trunks in the XML encoding of the OpenConfig models.

use kodiak_service::{Error, Result};
use quick_xml::escape::escape;
use serde::Deserialize;

use super::plan::{Config, Plan, Trunk, vlan_name};
use crate::store::switches::Entry;

const INSTANCES: &str = "http://openconfig.net/yang/network-instance";
const INTERFACES: &str = "http://openconfig.net/yang/interfaces";
const VLAN: &str = "http://openconfig.net/yang/vlan";
/// The session declares the prefix.
const DELETE: &str = r#" nc:operation="delete""#;

fn in_instance(instance: &str, vlans: &str) -> String {
    format!(
        "<network-instances xmlns=\"{INSTANCES}\"><network-instance><name>{}</name>{vlans}\
         </network-instance></network-instances>",
        escape(instance)
    )
}

/// The subtree filter for what [`parse`] reads.
pub fn filter(instance: &str) -> String {
    format!("{}<interfaces xmlns=\"{INTERFACES}\"/>", in_instance(instance, "<vlans/>"))
}

/// The content of an `edit-config` that carries out the plan.
pub fn edit(instance: &str, config: &Config, plan: &Plan) -> String {
    let (mut vlans, mut interfaces) = (String::new(), String::new());
    for Entry { vlan, .. } in plan.remove.iter().filter(|entry| entry.trunk.is_none()) {
        vlans += &format!("<vlan{DELETE}><vlan-id>{vlan}</vlan-id></vlan>");
    }
    for Entry { vlan, .. } in plan.create.iter().filter(|entry| entry.trunk.is_none()) {
        let (id, name) = (format!("<vlan-id>{vlan}</vlan-id>"), vlan_name(*vlan));
        vlans += &format!("<vlan>{id}<config>{id}<name>{name}</name></config></vlan>");
    }
    for (name, trunk) in &config.trunks {
        let mut items = String::new();
        for (entries, operation) in [(&plan.create, ""), (&plan.remove, DELETE)] {
            for entry in entries.iter().filter(|entry| entry.trunk.as_ref() == Some(name)) {
                items += &format!("<trunk-vlans{operation}>{}</trunk-vlans>", entry.vlan);
            }
        }
        if !items.is_empty() {
            let (tag, module) =
                if trunk.is_aggregate { ("aggregation", "aggregate") } else { ("ethernet", "ethernet") };
            interfaces += &format!(
                "<interface><name>{}</name><{tag} xmlns=\"{INTERFACES}/{module}\"><switched-vlan xmlns=\"{VLAN}\">\
                 <config>{items}</config></switched-vlan></{tag}></interface>",
                escape(name.as_str())
            );
        }
    }
    let mut edit = String::new();
    if !vlans.is_empty() {
        edit += &in_instance(instance, &format!("<vlans>{vlans}</vlans>"));
    }
    if !interfaces.is_empty() {
        edit += &format!("<interfaces xmlns=\"{INTERFACES}\">{interfaces}</interfaces>");
    }
    edit
}

#[derive(Deserialize)]
struct Reply {
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    #[serde(default, rename = "network-instances")]
    instances: List<Instance>,
    #[serde(default)]
    interfaces: List<Interface>,
}

/// A container that holds one list.
#[derive(Deserialize)]
struct List<T> {
    #[serde(default = "Vec::new", rename = "vlan", alias = "interface", alias = "network-instance")]
    items: Vec<T>,
}

impl<T> Default for List<T> {
    fn default() -> List<T> {
        List { items: Vec::new() }
    }
}

#[derive(Deserialize)]
struct Instance {
    name: String,
    #[serde(default)]
    vlans: List<Vlan>,
}

#[derive(Deserialize)]
struct Vlan {
    #[serde(rename = "vlan-id")]
    id: i64,
    #[serde(default)]
    config: Leaves,
}

#[derive(Deserialize)]
struct Interface {
    name: String,
    #[serde(default)]
    ethernet: Layer,
    #[serde(default)]
    aggregation: Layer,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Layer {
    switched_vlan: SwitchedVlan,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SwitchedVlan {
    config: Leaves,
}

/// The leaves of a `config` container that the driver reads.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Leaves {
    name: String,
    interface_mode: String,
    trunk_vlans: Vec<String>,
}

/// Reads the reply to a `get-config`.
pub fn parse(reply: &str, instance: &str) -> Result<Config> {
    let Reply { data } = quick_xml::de::from_str(reply)
        .map_err(|error| Error::Unavailable(format!("Cannot read the switch's configuration: {error}.")))?;
    let Some(found) = data.instances.items.into_iter().find(|found| found.name.trim() == instance) else {
        return Err(Error::Unavailable(format!(
            "The switch has no OpenConfig network instance {instance}. Set network_instance."
        )));
    };
    let mut config = Config::default();
    config.vlans.extend(found.vlans.items.iter().map(|vlan| (vlan.id, vlan.config.name.trim().to_owned())));
    for interface in data.interfaces.items {
        for (layer, is_aggregate) in [(&interface.ethernet, false), (&interface.aggregation, true)] {
            let leaves = &layer.switched_vlan.config;
            if leaves.interface_mode.trim() == "TRUNK" {
                let allowed = leaves.trunk_vlans.iter().map(|item| item.trim().to_owned()).collect();
                config.trunks.insert(interface.name.trim().to_owned(), Trunk { is_aggregate, allowed });
            }
        }
    }
    Ok(config)
}
