//! The nftables rules for frames: port security, and what keeps guests away from the host.
//!
//! The bridge family knows a frame's ports but cannot track connections on every kernel. It therefore puts the numbers
//! of both ports in the mark, and `br_netfilter` passes IP packets to the rules in `connections`. A frame leaves a
//! bridge only with the mark [`APPROVED`], so nothing passes if those rules do not run.

use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;

use super::links::{GUEST, SERVICE, UPLINK};
use super::numbers::Numbered;
use super::{Mac, Prefix, Security};

pub(super) const TABLE: &str = "kodiak_bridge";
pub(super) const APPROVED: u32 = 1 << 31;
/// The sender's number is in the upper half of the mark, and the receiver's in the lower.
pub(super) const SENDER_SHIFT: u32 = 16;

/// Formats an anonymous set, which must not be empty.
pub(super) fn set(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("{{ {} }}", items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", "))
}

/// A rule that looks up `key`, or nothing if there are no entries.
pub(super) fn verdict_map(key: &str, entries: impl Iterator<Item = String>) -> String {
    let entries: Vec<String> = entries.collect();
    if entries.is_empty() { String::new() } else { format!("{key} vmap {}", set(entries)) }
}

pub(super) fn tables(ports: &[Numbered]) -> String {
    let chains: String = ports.iter().map(port_chains).collect();
    let dispatch = |key: &str, verdict: &str| {
        verdict_map(key, ports.iter().map(|port| format!("\"{}\" : {verdict}_{}", port.tap, port.number)))
    };
    let (sources, senders) = (dispatch("iifname", "goto source"), dispatch("iifname", "jump from"));
    let receivers = dispatch("oifname", "goto to");
    let ours = set([GUEST, SERVICE, UPLINK]);
    format!(
        "table arp {TABLE} {{
            chain input {{
                type filter hook input priority 0
                iifgroup {ours} drop
            }}
        }}
        table bridge {TABLE} {{
            chain approve {{
                meta mark set {APPROVED} accept
            }}
            chain deliver {{
                iifgroup {GUEST} oifgroup {SERVICE} goto approve
                iifgroup {SERVICE} oifgroup {GUEST} goto approve
                iifgroup {SERVICE} drop
                oifgroup {SERVICE} drop
                ether type != {{ ip, ip6 }} goto approve
                ether type ip6 icmpv6 type {{ 130-136, 143 }} goto approve
                accept
            }}
            {chains}
            chain prerouting {{
                type filter hook prerouting priority -300
                iifgroup != {GUEST} accept
                ether type {{ 0x8100, 0x88a8 }} drop
                {sources}
                drop
            }}
            chain forward {{
                type filter hook forward priority -200
                iifgroup != {ours} oifgroup != {ours} accept
                meta mark set 0
                {senders}
                {receivers}
                oifgroup {GUEST} drop
                goto deliver
            }}
            chain postrouting {{
                type filter hook postrouting priority 0
                oifgroup != {ours} accept
                meta mark != {APPROVED} drop
                meta mark set 0
            }}
            chain input {{
                type filter hook input priority -200
                iifgroup {ours} drop
            }}
            chain output {{
                type filter hook output priority -200
                oifgroup {ours} drop
            }}
        }}\n"
    )
}

/// `source` runs before connection tracking, so that a forged packet cannot change a connection's state. `from` and
/// `to` run after fragments are reassembled.
fn port_chains(port: &Numbered) -> String {
    let number = port.number;
    let Some(security) = &port.port.security else {
        return format!(
            "chain source_{number} {{\naccept\n}}\nchain from_{number} {{\n}}\nchain to_{number} {{\ngoto deliver\n}}\n"
        );
    };
    let sources: String = security.sources.iter().map(|(mac, prefixes)| sources(*mac, prefixes)).collect();
    let macs = set(security.sources.keys());
    let clients = set(security.sources.keys().map(|mac| format!("{:#x}", mac.0)));
    let (mark, targets) = (number << SENDER_SHIFT, neighbour_targets(security));
    // A DHCP client's hardware address is 36 bytes into the UDP datagram. Guests may not act as DHCP servers, or send
    // router advertisements (134) or redirects (137).
    format!(
        "chain source_{number} {{
            {sources}
            drop
        }}
        chain from_{number} {{
            ether type ip udp dport 67 @th,288,48 != {clients} drop
            ether type ip udp sport 67 udp dport 68 drop
            ether type ip6 udp sport 547 udp dport 546 drop
            meta mark set {mark}
            {targets}
            icmpv6 type {{ 134, 136, 137 }} drop
        }}
        chain to_{number} {{
            ether type != {{ ip, ip6, arp }} drop
            ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 ether daddr != {macs} drop
            meta mark set meta mark | {number} goto deliver
        }}\n"
    )
}

/// nft refuses a set whose prefixes overlap.
fn merged<'a>(prefixes: impl IntoIterator<Item = &'a Prefix>) -> Vec<IpNet> {
    let parsed = prefixes.into_iter().filter_map(|prefix| IpNet::new(prefix.address, prefix.length).ok());
    IpNet::aggregate(&parsed.collect())
}

/// QEMU announces a migrated guest with reverse ARP (0x8035). A guest without an address yet sends ARP probes, DHCP
/// requests, neighbour solicitations (135) and multicast reports (131, 143).
fn sources(mac: Mac, prefixes: &[Prefix]) -> String {
    let (v4, v6): (Vec<IpNet>, Vec<IpNet>) =
        merged(prefixes).into_iter().partition(|prefix| prefix.addr().is_ipv4());
    let mut allowed = vec![
        "ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp sport 68 udp dport 67".to_owned(),
        format!("arp saddr ether {mac} arp saddr ip 0.0.0.0"),
        "ip6 saddr :: icmpv6 type { 131, 135, 143 }".to_owned(),
        "ether type 0x8035".to_owned(),
    ];
    if !v6.is_empty() {
        allowed.insert(0, format!("ip6 saddr {}", set(&v6)));
    }
    if !v4.is_empty() {
        allowed.insert(0, format!("ip saddr {}", set(&v4)));
        allowed.push(format!("arp saddr ether {mac} arp saddr ip {}", set(&v4)));
    }
    allowed.iter().map(|condition| format!("ether saddr {mac} {condition} accept\n")).collect()
}

/// A neighbour advertisement (136) claims the address that is 8 bytes into the message.
fn neighbour_targets(security: &Security) -> String {
    let rule = |prefix: IpNet| match (prefix.network(), prefix.netmask()) {
        (IpAddr::V6(address), IpAddr::V6(mask)) => {
            let (address, mask) = (address.to_bits(), mask.to_bits());
            Some(format!("icmpv6 type 136 @th,64,128 & {mask:#x} == {address:#x} return\n"))
        }
        _ => None,
    };
    merged(security.sources.values().flatten()).into_iter().filter_map(rule).collect()
}
