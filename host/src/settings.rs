//! The `[host]` section of the configuration, and the role of the process that uses it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::external::OvnSettings;
use crate::{CHASSIS, EXTERNAL_CIDR, bridge, openflow};

/// The `[host]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Holds the daemons' databases, sockets and logs. Default `host`.
    pub folder: PathBuf,
    /// Whether guests can open connections to other machines. Default true.
    pub uplink: bool,
    /// What switches the guests' traffic. Default OVN.
    #[serde(skip_serializing_if = "is_default")]
    pub backend: Backend,
    /// The address of this machine to which other hosts send tunnel packets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel_address: Option<Ipv4Addr>,
    /// Prefixes in the machine's own subnets that guests may reach although `tunnel_address` is set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uplink_allow: Vec<String>,
    /// Further prefixes that guests cannot reach through the uplink.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uplink_deny: Vec<String>,
    /// Uses the system's libvirtd and Open vSwitch instead of private ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system: Option<SystemSettings>,
    /// Uses an external OVN instead of the built-in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ovn: Option<OvnSettings>,
    /// The settings of the `linuxbridge` back end.
    #[serde(skip_serializing_if = "is_default")]
    pub linuxbridge: bridge::Settings,
    /// The settings of the `openflow` back end.
    #[serde(skip_serializing_if = "is_default")]
    pub openflow: openflow::Settings,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            folder: "host".into(),
            uplink: true,
            backend: Backend::default(),
            tunnel_address: None,
            uplink_allow: Vec::new(),
            uplink_deny: Vec::new(),
            system: None,
            ovn: None,
            linuxbridge: bridge::Settings::default(),
            openflow: openflow::Settings::default(),
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What switches the guests' traffic on a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// Open vSwitch under ovn-controller.
    #[default]
    Ovn,
    /// Linux bridges, without Open vSwitch.
    Linuxbridge,
    /// Open vSwitch under an external OpenFlow controller.
    Openflow,
}

impl Backend {
    /// The name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Backend::Ovn => "ovn",
            Backend::Linuxbridge => "linuxbridge",
            Backend::Openflow => "openflow",
        }
    }
}

/// The `[host.system]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SystemSettings {
    /// The socket of the system's libvirtd.
    pub libvirt_socket: PathBuf,
    /// The run directory of the system's Open vSwitch, which holds `db.sock`.
    pub ovs_folder: PathBuf,
    /// The run directory of the system's OVN, which holds the pid file of its ovn-controller.
    pub ovn_folder: PathBuf,
    /// The datapath of the integration bridge.
    pub datapath: Datapath,
    /// Whether Kodiak runs and configures ovn-controller. Otherwise the system does. Default true.
    pub run_controller: bool,
    /// Whether this host offers to carry routers' external traffic. Default false.
    pub gateway: bool,
    /// The existing Open vSwitch bridge of each physical network.
    pub bridge_mappings: BTreeMap<String, String>,
}

impl Default for SystemSettings {
    fn default() -> SystemSettings {
        SystemSettings {
            libvirt_socket: "/run/libvirt/libvirt-sock".into(),
            ovs_folder: "/run/openvswitch".into(),
            ovn_folder: "/run/ovn".into(),
            datapath: Datapath::System,
            run_controller: true,
            gateway: false,
            bridge_mappings: BTreeMap::new(),
        }
    }
}

/// A datapath of Open vSwitch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Datapath {
    /// The kernel module.
    System,
    /// The userspace datapath.
    Netdev,
}

impl Datapath {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Datapath::System => "system",
            Datapath::Netdev => "netdev",
        }
    }
}

/// What a process uses its host for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// A control node that runs guests. Ports are bound to it by this name.
    Control(String),
    /// A control node without guests. It needs no libvirt.
    Network,
    /// A hypervisor host with this name. It runs neither OVN's central daemons nor an uplink.
    Joined(String),
}

impl Settings {
    /// Makes relative paths start at `base`.
    pub fn resolve(&mut self, base: &Path) {
        let mut paths = vec![&mut self.folder];
        if let Some(system) = &mut self.system {
            paths.extend([&mut system.libvirt_socket, &mut system.ovs_folder, &mut system.ovn_folder]);
        }
        if let Some(ovn) = &mut self.ovn {
            paths.extend([&mut ovn.ca_file, &mut ovn.cert_file, &mut ovn.key_file].into_iter().flatten());
        }
        for path in paths {
            *path = base.join(&*path);
        }
    }

    /// Refuses settings that contradict each other or the role. The error says what to change.
    pub fn check(&self, role: &Role) -> Result<(), String> {
        let backend = self.backend.name();
        let sections = [
            (Backend::Ovn, self.ovn.is_some()),
            (Backend::Linuxbridge, !is_default(&self.linuxbridge)),
            (Backend::Openflow, !is_default(&self.openflow)),
        ];
        if let Some((other, _)) = sections.iter().find(|(other, is_set)| *is_set && *other != self.backend) {
            let other = other.name();
            return Err(format!(
                "[host.{other}] is set, but host.backend is {backend:?}; change one of them"
            ));
        }
        self.check_addresses(role)?;
        match self.backend {
            Backend::Ovn => self.check_ovn(role),
            Backend::Linuxbridge => bridge::check(self),
            Backend::Openflow if self.tunnel_address.is_some() => {
                Err("the openflow back end has no tunnels; remove host.tunnel_address".into())
            }
            Backend::Openflow => openflow::check(self),
        }
    }

    /// Whether the private namespace holds the provider network, to which the uplink leads.
    pub(crate) fn has_provider_bridge(&self, role: &Role) -> bool {
        let is_own_switch = self.system.is_none() && self.backend != Backend::Linuxbridge;
        is_own_switch && self.ovn.is_none() && !matches!(role, Role::Joined(_))
    }

    fn check_addresses(&self, role: &Role) -> Result<(), String> {
        for (key, prefixes) in [("uplink_allow", &self.uplink_allow), ("uplink_deny", &self.uplink_deny)] {
            if let Some(text) = prefixes.iter().find(|text| text.parse::<Ipv4Net>().is_err()) {
                return Err(format!("host.{key} has {text:?}; write an IPv4 prefix such as \"10.1.2.0/24\""));
            }
            if !prefixes.is_empty() && !self.has_provider_bridge(role) {
                return Err(format!("host.{key} is set, but this host has no uplink; remove the key"));
            }
        }
        let Some(address) = self.tunnel_address else { return Ok(()) };
        let is_special = address.is_unspecified()
            || address.is_loopback()
            || address.is_link_local()
            || address.is_multicast()
            || address.is_broadcast();
        if is_special || EXTERNAL_CIDR.contains(&address) {
            return Err(format!(
                "host.tunnel_address is {address}; set an address of this machine that other hosts can reach, \
                 outside {EXTERNAL_CIDR}"
            ));
        }
        Ok(())
    }

    fn check_ovn(&self, role: &Role) -> Result<(), String> {
        let is_joined = matches!(role, Role::Joined(_));
        match &self.ovn {
            Some(ovn) => ovn.check(is_joined)?,
            None if self.system.is_some() && !is_joined => {
                return Err("[host.system] on a control node requires an external OVN; add [host.ovn]".into());
            }
            None => {}
        }
        if let Some(system) = &self.system {
            system.check(self)?;
        }
        let (Role::Control(name) | Role::Joined(name)) = role else { return Ok(()) };
        if !is_joined && self.ovn.is_none() {
            return Ok(());
        }
        if !is_plain_name(name) || (is_joined && name == CHASSIS) {
            return Err(format!(
                "the host name {name:?} cannot name an OVN chassis; use letters, digits, '.', '-' and '_', \
                 and not {CHASSIS:?}"
            ));
        }
        if self.tunnel_address.is_none() && self.system.as_ref().is_none_or(|system| system.run_controller) {
            return Err("host.tunnel_address is not set; set it to this machine's IPv4 address".into());
        }
        Ok(())
    }
}

impl SystemSettings {
    fn check(&self, settings: &Settings) -> Result<(), String> {
        let mut names = self.bridge_mappings.iter().flat_map(|(network, bridge)| [network, bridge]);
        if let Some(name) = names.find(|name| !is_plain_name(name)) {
            return Err(format!(
                "host.system.bridge_mappings has {name:?}; use letters, digits, '.', '-' and '_'"
            ));
        }
        let has_mappings = !self.bridge_mappings.is_empty();
        let problem = if self.run_controller {
            (self.gateway && !has_mappings)
                .then_some("host.system.gateway requires host.system.bridge_mappings")
        } else if settings.ovn.is_none() {
            Some("host.system.run_controller = false requires an external OVN; add [host.ovn]")
        } else {
            (self.gateway || has_mappings || settings.tunnel_address.is_some()).then_some(
                "with host.system.run_controller = false the system configures OVN; remove \
                 host.tunnel_address, host.system.gateway and host.system.bridge_mappings",
            )
        };
        problem.map_or(Ok(()), |problem| Err(problem.into()))
    }
}

/// Whether a name is safe in OVN's lists and in a certificate's common name.
pub(crate) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(role: &Role, settings: Value) -> Result<(), String> {
        serde_json::from_value::<Settings>(settings).unwrap().check(role)
    }

    #[test]
    fn the_defaults_serialize_as_before() {
        let written = serde_json::to_value(Settings::default()).unwrap();
        assert_eq!(written, json!({"folder": "host", "uplink": true}));
        assert_eq!(check(&Role::Control("any name".into()), written), Ok(()));
    }

    #[test]
    fn contradictory_settings_are_refused_by_name() {
        let (control, joined) = (Role::Control("local".into()), Role::Joined("a".into()));
        let (address, ovn) = ("10.0.0.1", json!({"southbound": ["unix:/sb"]}));
        assert_eq!(check(&joined, json!({"tunnel_address": address, "system": {}, "ovn": ovn})), Ok(()));
        assert_eq!(check(&joined, json!({"system": {"run_controller": false}, "ovn": ovn})), Ok(()));
        for (role, settings, expected) in [
            (&joined, json!({}), "host.tunnel_address is not set"),
            (&control, json!({"tunnel_address": "127.0.0.1"}), "host.tunnel_address is 127.0.0.1"),
            (&control, json!({"tunnel_address": "203.0.113.5"}), "outside 203.0.113.0/24"),
            (&Role::Joined(CHASSIS.into()), json!({"tunnel_address": address}), "cannot name"),
            (&Role::Joined("a,b".into()), json!({"tunnel_address": address}), "cannot name"),
            (&control, json!({"uplink_deny": ["} accept"]}), "write an IPv4 prefix"),
            (&joined, json!({"uplink_allow": ["10.0.0.0/8"]}), "has no uplink"),
            (&control, json!({"system": {}}), "add [host.ovn]"),
            (&control, json!({"ovn": ovn}), "host.ovn.northbound"),
            (&control, json!({"ovn": ovn, "backend": "linuxbridge"}), "[host.ovn] is set"),
            (&joined, json!({"ovn": {"southbound": ["ssl:a:6642"]}}), "host.ovn.ca_file"),
            (&joined, json!({"ovn": {"southbound": ["a:6642"]}}), "ssl:HOST:PORT"),
            (&joined, json!({"system": {"gateway": true}}), "requires host.system.bridge_mappings"),
            (&joined, json!({"system": {"bridge_mappings": {"a": "b,c:d"}}}), "\"b,c:d\""),
            (&joined, json!({"system": {"run_controller": false}}), "requires an external OVN"),
        ] {
            let problem = check(role, settings.clone()).unwrap_err();
            assert!(problem.contains(expected), "{settings}: {problem}");
        }
    }
}
