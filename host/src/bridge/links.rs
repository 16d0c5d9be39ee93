//! Bridges, VXLAN devices, and what is attached to them.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};

use super::{METADATA_ALIAS, Network, State, TAP_ALIAS, Uplink, files};
use crate::error::Result;
use crate::ports::device_name;
use crate::{Host, tap_name};

/// Prefixes of device names. The network's id follows.
pub(super) const BRIDGE: &str = "kbr";
pub(super) const VXLAN: &str = "kvx";
pub(super) const DHCP: &str = "kdh";
pub(super) const METADATA: &str = "md";

/// Device groups, by which the rules tell taps, DHCP and metadata ports, and uplinks from other devices.
pub(super) const GUEST: u32 = 19201;
pub(super) const SERVICE: u32 = 19202;
pub(super) const UPLINK: u32 = 19203;

pub(super) const VXLAN_PORT: u16 = 4789;

/// A device, as `ip` describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Link {
    ifname: String,
    pub ifalias: String,
    flags: Vec<String>,
    mtu: u32,
    master: Option<String>,
    group: String,
    linkinfo: Value,
    addr_info: Vec<Value>,
}

pub(super) type Links = BTreeMap<String, Link>;

pub(super) async fn list(host: &Host) -> Result<Links> {
    let links: Vec<Link> = files::query(host, "ip", &["-json", "-details", "address", "show"]).await?;
    Ok(links.into_iter().map(|link| (link.ifname.clone(), link)).collect())
}

impl Link {
    fn is_up(&self) -> bool {
        self.flags.iter().any(|flag| flag == "UP")
    }

    fn is_in(&self, group: u32) -> bool {
        self.group == group.to_string()
    }

    pub fn is_attached(&self, bridge: &str) -> bool {
        self.is_up() && self.master.as_deref() == Some(bridge)
    }

    /// Whether it has these options of its device type.
    fn has(&self, options: &Value) -> bool {
        options
            .as_object()
            .into_iter()
            .flatten()
            .all(|(key, value)| self.linkinfo["info_data"][key] == *value)
    }
}

/// The `ip` commands that make the devices match a state.
pub(super) struct Plan<'a> {
    host: &'a Host,
    links: &'a Links,
    wanted: BTreeSet<String>,
    pub commands: Vec<String>,
    /// Why networks, by id, cannot reach other hosts.
    pub problems: BTreeMap<String, String>,
}

impl<'a> Plan<'a> {
    pub fn new(host: &'a Host, links: &'a Links, state: &State) -> Plan<'a> {
        let mut plan =
            Plan { host, links, wanted: BTreeSet::new(), commands: Vec::new(), problems: BTreeMap::new() };
        for (id, network) in &state.networks {
            plan.network(id, network);
        }
        // Removals come first, because a new network may reuse a VNI.
        let unwanted = links.values().filter(|link| !plan.wanted.contains(&link.ifname));
        let mut commands: Vec<String> = unwanted.filter_map(removal).collect();
        commands.append(&mut plan.commands);
        Plan { commands, ..plan }
    }

    fn network(&mut self, id: &str, network: &Network) {
        let (links, bridge, mtu) = (self.links, device_name(BRIDGE, id), network.mtu);
        let options = json!({"nf_call_iptables": 1, "nf_call_ip6tables": 1, "stp_state": 0});
        let kind = "bridge nf_call_iptables 1 nf_call_ip6tables 1 stp_state 0 mcast_snooping 0";
        match links.get(&bridge) {
            Some(link) if link.has(&options) && link.is_up() && link.mtu == mtu => {}
            found => {
                let verb = if found.is_some() { "set dev" } else { "add" };
                self.commands.push(format!("link {verb} {bridge} type {kind}"));
                self.commands.push(format!("link set dev {bridge} addrgenmode none"));
                self.commands.push(format!("link set dev {bridge} mtu {mtu} up"));
            }
        }
        self.wanted.insert(bridge.clone());
        if let Err(problem) = self.uplink(id, network, &bridge) {
            self.problems.insert(id.to_owned(), problem);
        }
        for name in [DHCP, METADATA].map(|prefix| device_name(prefix, id)) {
            if let Some(link) = links.get(&name) {
                self.attach(&name, Some(link), &bridge, SERVICE, None);
            }
        }
        for (port, _) in network.ports.iter().filter(|(_, port)| port.is_enabled) {
            let name = tap_name(port);
            if let Some(link) = links.get(&name).filter(|link| link.ifalias.starts_with(TAP_ALIAS)) {
                self.attach(&name, Some(link), &bridge, GUEST, Some(mtu));
            }
        }
    }

    fn uplink(&mut self, id: &str, network: &Network, bridge: &str) -> Result<(), String> {
        let (links, settings) = (self.links, self.host.settings());
        match (&network.uplink, settings.tunnel_address) {
            (Uplink::Flat(physical), _) => {
                let name = settings.linuxbridge.interfaces.get(physical).ok_or_else(|| {
                    format!("physical network {physical} has no interface. Set host.linuxbridge.interfaces")
                })?;
                let link = links.get(name).ok_or_else(|| {
                    format!("interface {name} of physical network {physical} is not in the guests' namespace")
                })?;
                let has_address = link.addr_info.iter().any(|address| address["scope"] != "link");
                if has_address || link.master.as_ref().is_some_and(|master| !master.starts_with(BRIDGE)) {
                    return Err(format!(
                        "interface {name} has an IP address or a master. Use a free interface"
                    ));
                }
                self.attach(name, Some(link), bridge, UPLINK, None);
            }
            (Uplink::Vxlan { peers, .. }, None) if peers.is_empty() => {}
            (Uplink::Vxlan { .. }, None) => {
                return Err("the network has ports on other hosts. Set host.tunnel_address".into());
            }
            (Uplink::Vxlan { vni, .. }, Some(local)) => {
                let name = device_name(VXLAN, id);
                let options = json!({"id": vni, "local": local, "port": VXLAN_PORT, "learning": false});
                let link = links.get(&name).filter(|link| link.has(&options));
                if link.is_none() {
                    self.commands.extend(links.get(&name).and_then(removal));
                    let mut kind = format!("vxlan id {vni} local {local} dstport {VXLAN_PORT} nolearning");
                    // The private namespace's way out carries one source port.
                    if !self.host.is_system() {
                        kind += &format!(" srcport {VXLAN_PORT} {}", VXLAN_PORT + 1);
                    }
                    self.commands.push(format!("link add {name} type {kind}"));
                }
                self.attach(&name, link, bridge, UPLINK, Some(network.mtu));
            }
        }
        Ok(())
    }

    /// `link` is `None` for a device that this plan creates.
    fn attach(&mut self, name: &str, link: Option<&Link>, bridge: &str, group: u32, mtu: Option<u32>) {
        self.wanted.insert(name.to_owned());
        let is_right = |link: &Link| {
            link.is_attached(bridge) && link.is_in(group) && mtu.is_none_or(|mtu| mtu == link.mtu)
        };
        if !link.is_some_and(is_right) {
            self.commands.push(format!("link set dev {name} addrgenmode none"));
            self.commands.extend(mtu.map(|mtu| format!("link set dev {name} mtu {mtu}")));
            // The kernel sets the group first, so the device is never up or attached without its rules.
            self.commands.push(format!("link set dev {name} group {group} master {bridge} up"));
        }
    }
}

/// The command that disposes of a device that no network needs, if it is ours.
fn removal(link: &Link) -> Option<String> {
    let name = &link.ifname;
    let is_named = |prefix: &str| name.len() == 15 && name.starts_with(prefix);
    if [BRIDGE, VXLAN, DHCP].into_iter().any(is_named) {
        Some(format!("link delete dev {name}"))
    } else if link.is_in(UPLINK) {
        Some(format!("link set dev {name} nomaster group 0"))
    } else {
        let is_plugged = link.ifalias.starts_with(TAP_ALIAS) || link.ifalias.starts_with(METADATA_ALIAS);
        let is_connected = link.is_up() || link.master.is_some();
        (is_plugged && is_connected).then(|| format!("link set dev {name} down nomaster"))
    }
}
