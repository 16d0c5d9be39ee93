//! Lets the kernel carry tunnel packets to the other machines of the LAN.
//!
//! The helper adds the veth `underlay` to the namespace, and nftables forwards tunnel packets between it and the trunk's
//! interface. They have the same addresses as through slirp4netns, so each host can change over alone. slirp4netns keeps
//! the peers behind a router, and takes over whenever the veth is missing or down.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::Trunk;
use super::link::{mtu, run};
use crate::error::Result;
use crate::lan::link::{addresses, find, ip};
use crate::tunnel::GENEVE_PORT;
use crate::{Backend, Datapath, Host};

const DEVICE: &str = "underlay";
const MAC: &str = "fa:16:3f:00:71:03";
/// The tunnel address of a running host with the kernel datapath. The helper's own settings may be older.
const FILE: &str = "live/kernel-tunnel";
/// nftables does not fragment what it forwards, and a tunnel packet has up to this size.
const MIN_MTU: u16 = 1500;

const SHOW_ROUTE: &str = "ip route show table 81 dev underlay 2> /dev/null || true";
/// `$1` is the tunnel address and `$2` its subnet. The others are the machine's addresses, which are not on the wire.
const ROUTE: &str = r#"
    own=$1 subnet=$2; shift 2
    echo 0 > /proc/sys/net/ipv4/conf/underlay/rp_filter
    echo 1 > /proc/sys/net/ipv4/conf/underlay/ignore_routes_with_linkdown
    ip link set dev underlay arp off up
    for address; do ip route replace "$address" via 169.254.81.2 dev br-tun src "$own" table 81; done
    exec ip route replace "$subnet" dev underlay src "$own" table 81"#;
const LOAD: &str = r#"exec nft "$1""#;
const REMOVE: &str = r#"
    nft delete table netdev "$1" 2> /dev/null || true
    ip link delete dev "$1" 2> /dev/null || true"#;

fn outgoing_rules(interface: &str, outside: &str, own: Ipv4Net) -> String {
    format!(
        r#"add table netdev {outside}
        add chain netdev {outside} outgoing {{ type filter hook ingress device "{outside}" priority 0; policy drop; }}
        add rule netdev {outside} outgoing ip saddr {} ip protocol udp fwd ip to ip daddr device "{interface}""#,
        own.addr()
    )
}

/// Frames with a VLAN tag and fragments are left to the machine.
fn incoming_rules(interface: &str, outside: &str, own: Ipv4Net) -> String {
    let addressed =
        format!("meta pkttype host ether type ip ip saddr {} ip daddr {}", own.trunc(), own.addr());
    let is_tunnel = format!("ip frag-off & 0x3fff == 0 udp dport {GENEVE_PORT}");
    format!(
        r#"add chain netdev {outside} incoming {{ type filter hook ingress device "{interface}" priority 500; }}
        add rule netdev {outside} incoming {addressed} {is_tunnel} ether daddr set {MAC} fwd to "{outside}""#
    )
}

impl Trunk {
    pub(super) async fn remove_underlay(&self) -> Result<()> {
        run(REMOVE, &[&self.device('u')]).await.map(drop)
    }
}

impl Host {
    /// Whether this running host could attach the LAN, and slirp4netns carries all of its tunnel packets.
    pub fn has_userspace_tunnels(&self) -> bool {
        self.can_have_trunk() && self.settings().tunnel_address.is_some() && !self.has_kernel_underlay()
    }

    fn has_kernel_underlay(&self) -> bool {
        self.has_device(DEVICE) == Some(true)
    }

    /// Tells the helper the tunnel address.
    pub(crate) fn offer_underlay(&self) -> Result<()> {
        let is_kernel = self.settings().backend == Backend::Ovn && self.datapath() == Datapath::System;
        let address = self.settings().tunnel_address.filter(|_| is_kernel);
        self.folder().write(FILE, &address.map(|address| address.to_string()).unwrap_or_default())
    }

    pub(super) fn offered_underlay(&self) -> Result<Option<Ipv4Addr>> {
        Ok(self.folder().read(FILE)?.and_then(|text| text.parse().ok()))
    }

    /// The tunnel address with its prefix length, if the kernel can forward its packets on the interface.
    async fn underlay_address(&self, interface: &str) -> Result<Option<Ipv4Net>> {
        let Some(offered) = self.offered_underlay()? else { return Ok(None) };
        let on_interface = format!("{offered}/32");
        let shown = ip(&["-oneline", "address", "show", "dev", interface, "to", &on_interface]).await?;
        // Forwarding would bypass IPsec. A kernel without it refuses the command.
        let has_ipsec =
            ip(&["xfrm", "policy", "list", "nosock"]).await.is_ok_and(|list| !list.trim().is_empty());
        if shown.trim().is_empty() || has_ipsec || mtu(&find(interface).await?) < MIN_MTU {
            return Ok(None);
        }
        Ok(addresses().await?.into_iter().find(|own| own.addr() == offered && own.prefix_len() < 32))
    }

    /// Connects the namespace's tunnels to the trunk's interface, or disconnects them. It needs `CAP_NET_ADMIN`, and is cheap
    /// to repeat. `applied` remembers what the rules were made for, and is `None` at first.
    pub async fn connect_underlay(&self, trunk: &Trunk, applied: &mut Option<String>) -> Result<()> {
        let result = self.try_connect_underlay(trunk, applied).await;
        if result.is_err() {
            *applied = None;
            trunk.remove_underlay().await?;
        }
        result
    }

    async fn try_connect_underlay(&self, trunk: &Trunk, applied: &mut Option<String>) -> Result<()> {
        let (interface, outside) = (trunk.interface.as_str(), trunk.device('u'));
        let Some((member, own)) = self.private_member().zip(self.underlay_address(interface).await?) else {
            if applied.replace(String::new()).is_none_or(|before| !before.is_empty()) {
                trunk.remove_underlay().await?;
            }
            return Ok(());
        };
        let wanted = format!("{} {own}", find(interface).await?["ifindex"]);
        let complete = format!("{wanted} incoming");
        let is_current = applied.as_ref().is_some_and(|it| *it == wanted || *it == complete);
        if !(is_current && self.has_kernel_underlay() && trunk.has_rules(&outside).await?) {
            trunk.remove_underlay().await?;
            let peer = ["peer", "name", DEVICE, "address", MAC, "netns", &member.pid.to_string()];
            ip(&[&["link", "add", "name", &outside, "type", "veth"][..], &peer].concat()).await?;
            // A kernel without IPv6 refuses this.
            let _ = ip(&["link", "set", "dev", &outside, "addrgenmode", "none"]).await;
            run(LOAD, &[&outgoing_rules(interface, &outside, own)]).await?;
            ip(&["link", "set", "dev", &outside, "arp", "off", "up"]).await?;
            *applied = Some(wanted);
        }

        // Incoming packets stay with slirp4netns until the namespace has brought its end up.
        if applied.as_ref() != Some(&complete) && find(&outside).await?["operstate"] == "UP" {
            run(LOAD, &[&incoming_rules(interface, &outside, own)]).await?;
            tracing::info!(interface, "the kernel carries the tunnels to the LAN's machines");
            *applied = Some(complete);
        }
        Ok(())
    }

    /// Routes the LAN's tunnel packets to a new device.
    pub(super) async fn route_underlay(&self) -> Result<()> {
        let Some(tunnel) = self.settings().tunnel_address.filter(|_| self.has_kernel_underlay()) else {
            return Ok(());
        };
        let namespace = self.namespace()?;
        if !namespace.script("ip", SHOW_ROUTE, &[]).await?.trim().is_empty() {
            return Ok(());
        }
        let all = addresses().await?;
        let Some(subnet) = all.iter().find(|own| own.addr() == tunnel).map(Ipv4Net::trunc) else {
            return Ok(());
        };
        let local = all.iter().map(Ipv4Net::addr).filter(|address| subnet.contains(address));
        let mut arguments = vec![tunnel.to_string(), subnet.to_string()];
        arguments.extend(local.map(|address| address.to_string()));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        namespace.script("routing the tunnels", ROUTE, &arguments).await.map(drop)
    }
}
