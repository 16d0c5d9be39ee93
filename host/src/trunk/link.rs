//! The machine's side of the trunk, which needs `CAP_NET_ADMIN`.
//!
//! A Linux bridge gets the trunk as a port. Any other interface keeps its addresses and routes, and nftables copies frames
//! between the two. No rule drops or diverts a frame of the machine, so attaching the LAN cannot cut the machine off.

use ipnet::{IpNet, Ipv6Net};
use serde_json::Value;

use super::{DEVICE, LanFacts, Trunk};
use crate::error::Result;
use crate::lan::link::{find, gateways, ip, list};
use crate::{Datapath, Host, process};

/// Marks a guest's frame on its way through the interface, so that no copy returns to the guests.
const MARK: u32 = 0x6b6f_6469;

/// nftables can only transmit a frame. The device `$1` turns what it is to transmit into a frame received on `$2`.
const CREATE_LOOP: &str = r#"
    ip link show dev "$1" > /dev/null 2>&1 || ip link add name "$1" type veth peer name "$3"
    ip link set dev "$1" mtu "$4" arp off up
    tc qdisc replace dev "$1" clsact
    tc filter replace dev "$1" egress prio 1 handle 800::1 protocol all u32 match u32 0 0 \
        action mirred ingress redirect dev "$2"
    exec ip link set dev "$2" promisc on"#;
const REMOVE_LOOP: &str = r#"
    nft delete table netdev "$3" 2> /dev/null || true
    ip link delete dev "$1" 2> /dev/null || exit 0
    ip link set dev "$2" promisc off || true"#;

pub(super) async fn run(script: &'static str, arguments: &[&str]) -> Result<String> {
    let name = "connecting the LAN";
    process::run(name, process::command("sh").args(["-ec", script, name]).args(arguments)).await
}

pub(super) async fn facts(device: &Value, interface: &str) -> Result<LanFacts> {
    let listed = list(&["address", "show", "dev", interface, "scope", "global"]).await?;
    let mut facts = LanFacts { mtu: mtu(device), ..LanFacts::default() };
    for entry in listed.iter().filter_map(|device| device["addr_info"].as_array()).flatten() {
        let address = format!("{}/{}", entry["local"].as_str().unwrap_or_default(), entry["prefixlen"]);
        match address.parse::<IpNet>().map(|address| address.trunc()) {
            // The shared address has a prefix of its own.
            Ok(IpNet::V4(subnet)) if subnet.prefix_len() < 31 => facts.subnet = facts.subnet.or(Some(subnet)),
            Ok(IpNet::V6(prefix))
                if is_advertised(entry, prefix) && !facts.ipv6_prefixes.contains(&prefix) =>
            {
                facts.ipv6_prefixes.push(prefix);
            }
            _ => {}
        }
    }
    facts.gateway =
        gateways().await?.into_iter().find(|it| facts.subnet.is_some_and(|subnet| subnet.contains(it)));
    Ok(facts)
}

fn is_advertised(address: &Value, prefix: Ipv6Net) -> bool {
    address["dynamic"] == true && prefix.prefix_len() == 64
}

pub(super) fn mtu(device: &Value) -> u16 {
    device["mtu"].as_u64().map_or(1500, |mtu| mtu.try_into().unwrap_or(u16::MAX))
}

/// An attribute of one of the machine's devices. Reading it starts no program.
fn attribute(device: &str, name: &str) -> Option<String> {
    std::fs::read_to_string(format!("/sys/class/net/{device}/{name}")).ok().map(|text| text.trim().to_owned())
}

impl Trunk {
    /// Whether both ends of a veth are known to be up.
    pub(super) fn is_up(&self, kind: char) -> bool {
        attribute(&self.device(kind), "operstate").is_some_and(|state| state == "up")
    }

    pub(super) fn device(&self, kind: char) -> String {
        format!("kodiak{kind}{:08x}", self.id)
    }

    /// The guests' frames go to the LAN and to the machine. The guests get copies of the frames that may be theirs.
    fn rules(&self, own_mac: &str) -> String {
        let (interface, trunk, to_machine) = (&self.interface, self.device('t'), self.device('m'));
        format!(
            r#"table netdev {trunk}; delete table netdev {trunk}
            table netdev {trunk} {{
                set guests {{ type ether_addr; flags dynamic, timeout; timeout 1h; size 65535; }}
                chain from_guests {{
                    type filter hook ingress device "{trunk}" priority 0; policy drop
                    update @guests {{ ether saddr }}
                    meta mark set {MARK}
                    ether daddr {own_mac} meta pkttype set host fwd to "{to_machine}"
                    dup to "{to_machine}"
                    fwd to "{interface}"
                }}
                chain from_lan {{
                    type filter hook ingress device "{interface}" priority -500
                    meta mark {MARK} meta mark set 0 accept
                    ether daddr != {own_mac} dup to "{trunk}"
                }}
                chain from_machine {{
                    type filter hook egress device "{interface}" priority 0
                    meta mark {MARK} meta mark set 0 accept
                    ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 dup to "{trunk}"
                    ether daddr @guests dup to "{trunk}"
                }}
            }}"#
        )
    }

    /// Undoes what the helper has done to the machine. It needs `CAP_NET_ADMIN`.
    pub async fn disconnect(&self) -> Result<()> {
        self.remove_underlay().await?;
        run(REMOVE_LOOP, &[&self.device('m'), &self.interface, &self.device('t')]).await.map(drop)
    }

    pub(super) async fn has_rules(&self, table: &str) -> Result<bool> {
        Ok(run("exec nft list tables netdev", &[]).await?.contains(table))
    }
}

impl Host {
    /// Changes when the helper of `interface` has work, except after a flush of the machine's nftables. It starts no program.
    pub fn lan_fingerprint(&self, interface: &str) -> String {
        let (trunk, lan) = (self.trunk().ok().flatten(), self.lan().ok().flatten());
        let namespace = self.private_member().map(|member| member.pid);
        let inside = [DEVICE, crate::lan::DEVICE].map(|device| self.has_device(device));
        let outside = ["ifindex", "address", "mtu"].map(|name| attribute(interface, name));
        let underlay = (self.offered_underlay().ok(), trunk.as_ref().map(|trunk| trunk.is_up('u')));
        format!("{trunk:?} {lan:?} {namespace:?} {inside:?} {outside:?} {underlay:?}")
    }

    /// Whether the guests' frames reach the LAN. `None` while there is no namespace.
    pub fn is_trunk_connected(&self, trunk: &Trunk) -> Option<bool> {
        let state = |device: &str| attribute(device, "operstate");
        let is_up = |device: &str| state(device).is_some_and(|it| matches!(it.as_str(), "up" | "unknown"));
        // The helper brings its device up last. This process may have the sysfs of another network namespace.
        let outside = trunk.device('t');
        let has_carrier = state(&outside).is_none() || is_up(&outside) && is_up(&trunk.interface);
        Some(self.has_trunk_device()? && has_carrier)
    }

    /// Connects a running namespace to the trunk's interface. It needs `CAP_NET_ADMIN`, and is cheap to repeat.
    ///
    /// `applied` remembers what the rules were made for. It is empty at first.
    pub async fn connect_trunk(&self, trunk: &Trunk, applied: &mut String) -> Result<()> {
        let (Some(member), Some(has_device)) = (self.private_member(), self.has_trunk_device()) else {
            return Ok(());
        };
        let (interface, outside) = (trunk.interface.as_str(), trunk.device('t'));
        let device = find(interface).await?;
        let mtu = mtu(&device).to_string();
        if !has_device {
            applied.clear();
            // A bridge takes the lowest address of its ports.
            let address =
                trunk.id.to_be_bytes().iter().fold("fe:6c".to_owned(), |mac, it| format!("{mac}:{it:02x}"));
            let own = ["link", "add", "name", &outside, "address", &address, "mtu", &mtu, "type", "veth"];
            let peer = ["peer", "name", DEVICE, "mtu", &mtu, "netns", &member.pid.to_string()];
            ip(&[&own[..], &peer].concat()).await?;
        }

        // A network manager may have recreated the interface, and a firewall may have flushed all tables.
        let own_mac = device["address"].as_str().unwrap_or_default();
        let wanted = format!("{} {own_mac}", device["ifindex"]);
        let is_bridge = device["linkinfo"]["info_kind"] == "bridge";
        if *applied != wanted || !is_bridge && !trunk.has_rules(&outside).await? {
            // A kernel without IPv6 refuses this.
            let _ = ip(&["link", "set", "dev", &outside, "addrgenmode", "none"]).await;
            if self.datapath() == Datapath::Netdev {
                // The userspace datapath neither completes checksums nor segments packets.
                run(r#"exec ethtool --offload "$1" tx off"#, &[&outside]).await?;
            }
            if !is_bridge {
                run(CREATE_LOOP, &[&trunk.device('m'), interface, &trunk.device('p'), &mtu]).await?;
                run(r#"exec nft "$1""#, &[&trunk.rules(own_mac)]).await?;
            }
            if is_bridge {
                ip(&["link", "set", "dev", &outside, "master", interface]).await?;
            }
            if is_bridge && device["linkinfo"]["info_data"]["vlan_filtering"] == 1 {
                run(r#"exec bridge vlan add dev "$1" vid 2-4094"#, &[&outside]).await?;
            }
            ip(&["link", "set", "dev", interface, "up"]).await?;
            ip(&["link", "set", "dev", &outside, "arp", "off", "up"]).await?;
            tracing::info!(interface, "connected the guests to the LAN");
            *applied = wanted;
        }
        if is_bridge {
            ip(&["link", "set", "dev", &outside, "master", interface]).await?;
        }
        Ok(())
    }
}
