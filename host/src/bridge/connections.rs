//! The nftables rules for IP packets: security groups, and the senders of VXLAN packets.
//!
//! Rules match the packet that opened a connection, and are checked for every packet. Removing a rule therefore also
//! stops the connections that it allowed. Ids never appear in the text: chains and sets are named by position.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::frames::{APPROVED, SENDER_SHIFT, TABLE, set, verdict_map};
use super::links::{BRIDGE, GUEST, SERVICE, UPLINK, VXLAN_PORT};
use super::numbers::{MAX, Numbered, Numbers};
use super::{Rule, State, Uplink};
use crate::ports::device_name;

pub(super) fn table(state: &State, numbers: &Numbers, ports: &[Numbered]) -> String {
    let groups = groups(state);
    let chains: String = ports.iter().filter_map(|port| port_chains(state, port)).collect();
    let dispatch = |chain: &str, shift: u32| {
        let secured = ports.iter().filter(|port| port.port.security.is_some());
        let entries = secured.map(|port| format!("{} : goto {chain}_{}", port.number << shift, port.number));
        verdict_map(&format!("iifname \"{BRIDGE}*\" meta mark & {}", MAX << shift), entries)
    };
    let (senders, receivers) = (dispatch("from", SENDER_SHIFT), dispatch("to", 0));
    let zone = |id: &String| {
        Some(format!("iifname \"{}\" ct zone set {}\n", device_name(BRIDGE, id), numbers.get(id)?))
    };
    let zones: String = state.networks.keys().filter_map(zone).collect();
    let tunnels: String = state.networks.values().map(|network| tunnel_senders(&network.uplink)).collect();
    let ours = set([GUEST, SERVICE, UPLINK]);
    // Zones are set before reassembly (-400), so that fragments of different networks do not mix. Bridged packets come
    // from the bridge itself; one from a port means that the port has lost its bridge.
    format!(
        "table inet {TABLE} {{
            {groups}
            {chains}
            chain zones {{
                type filter hook prerouting priority -450
                iifgroup {ours} drop
                {zones}
            }}
            chain input {{
                type filter hook input priority 0
                iifname \"{BRIDGE}*\" drop
                {tunnels}
            }}
            chain senders {{
                type filter hook forward priority -3
                {senders}
            }}
            chain receivers {{
                type filter hook forward priority -2
                {receivers}
            }}
            chain approve {{
                type filter hook forward priority -1
                iifname \"{BRIDGE}*\" meta mark set {APPROVED}
            }}
        }}\n"
    )
}

/// Only hosts on the network may send to it. The VNI is 12 bytes into the UDP datagram.
fn tunnel_senders(uplink: &Uplink) -> String {
    let Uplink::Vxlan { vni, peers, .. } = uplink else { return String::new() };
    let packets = format!("udp dport {VXLAN_PORT} @th,96,24 {vni}");
    match peers.is_empty() {
        true => format!("{packets} drop\n"),
        false => format!("{packets} ip saddr {} accept\n{packets} drop\n", set(peers)),
    }
}

fn position<T>(groups: &BTreeMap<String, T>, id: &str) -> Option<usize> {
    groups.keys().position(|other| other == id)
}

/// A packet that belongs to no connection has no direction, and is dropped. The connection's mark proves that this port
/// opened it: a port without port security could otherwise forge the first packet, and then send "replies".
fn port_chains(state: &State, port: &Numbered) -> Option<String> {
    let (number, security) = (port.number, port.port.security.as_ref()?);
    let jumps = |direction: &str| -> String {
        let groups = security.groups.iter().filter_map(|id| position(&state.rules, id));
        groups.map(|group| format!("jump {direction}_{group}\n")).collect()
    };
    let (egress, ingress) = (jumps("egress"), jumps("ingress"));
    Some(format!(
        "chain outbound_{number} {{\n{egress}drop\n}}
        chain inbound_{number} {{\n{ingress}drop\n}}
        chain from_{number} {{
            ct direction original ct state new,established ct mark set {number}
            ct direction original goto outbound_{number}
            ct direction reply goto inbound_{number}
            drop
        }}
        chain to_{number} {{
            ct direction original goto inbound_{number}
            ct mark {number} goto outbound_{number}
            drop
        }}\n"
    ))
}

fn groups(state: &State) -> String {
    let mut text = String::new();
    for (group, members) in state.members.values().enumerate() {
        for version in [4, 6] {
            let addresses: Vec<&IpAddr> =
                members.iter().filter(|ip| ip.is_ipv4() == (version == 4)).collect();
            let elements =
                if addresses.is_empty() { String::new() } else { format!("elements = {}", set(addresses)) };
            text += &format!("set members{version}_{group} {{\ntype ipv{version}_addr\n{elements}\n}}\n");
        }
    }
    for (group, rules) in state.rules.values().enumerate() {
        for (direction, is_ingress) in [("ingress", true), ("egress", false)] {
            let rules = rules.iter().filter(|rule| rule.is_ingress == is_ingress);
            let rules: String = rules.filter_map(|rule| accept(state, rule)).collect();
            text += &format!("chain {direction}_{group} {{\n{rules}}}\n");
        }
    }
    text
}

/// `None` if the rule can match nothing.
fn accept(state: &State, rule: &Rule) -> Option<String> {
    let (version, family) = if rule.is_ipv6 { (6, "ip6") } else { (4, "ip") };
    let remote = format!("ct original {family} {}", if rule.is_ingress { "saddr" } else { "daddr" });
    let mut text = format!("meta nfproto ipv{version}");
    if let Some(prefix) = rule.remote_prefix.filter(|prefix| prefix.length > 0) {
        text += &format!(" {remote} {prefix}");
    }
    if let Some(group) = &rule.remote_group {
        text += &format!(" {remote} @members{version}_{}", position(&state.members, group)?);
    }
    if let Some(protocol) = rule.protocol {
        text += &format!(" ct original protocol {protocol}");
    }
    let [min, max] = match (rule.protocol, rule.min, rule.max) {
        (_, None, None) => return Some(text + " accept\n"),
        // Connection tracking stores the ICMP type and code as the two bytes of the destination port.
        (Some(1 | 58), Some(kind), code) => {
            [code.unwrap_or(0), code.unwrap_or(255)].map(|code| (kind << 8) | code)
        }
        (Some(_), Some(min), Some(max)) if min <= max => [min, max],
        _ => return None,
    };
    let ports = if min == max { min.to_string() } else { format!("{min}-{max}") };
    Some(format!("{text} ct original proto-dst {ports} accept\n"))
}
