//! Attributes of Neutron's extensions that this service lacks. Clients send them with their default values.

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde_json::Value;

use super::input::is_neutral;

fn attributes_of(resource: &str) -> &'static [&'static str] {
    match resource {
        "network" => &[
            "availability_zone_hints",
            "is_default",
            "qinq",
            "qos_policy_id",
            "vlan_qinq",
            "vlan_transparent",
        ],
        "subnet" => &["dns_publish_fixed_ip", "segment_id", "service_types"],
        "subnetpool" => &["address_scope_id"],
        "port" => &[
            "device_profile",
            "hints",
            "mac_learning_enabled",
            "numa_affinity_policy",
            "propagate_uplink_status",
            "qos_policy_id",
            "tags",
        ],
        "router" => &["availability_zone_hints", "distributed", "enable_ndp_proxy", "flavor_id", "ha"],
        "floatingip" => &["dns_domain", "dns_name", "qos_policy_id"],
        "security_group_rule" => &["remote_address_group_id"],
        _ => &[],
    }
}

/// Removes these attributes from a request, and refuses any that asks for the feature.
pub fn take(resource: &str, attributes: &mut Attributes) -> Result<()> {
    let is_used = |value: Value| !is_neutral(&value);
    match attributes_of(resource).iter().find(|name| attributes.remove(**name).is_some_and(is_used)) {
        Some(name) => Err(Error::invalid(format!("The attribute '{name}' is not supported. Remove it."))),
        None => Ok(()),
    }
}
