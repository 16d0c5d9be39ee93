//! The provider bridge, and the rules that keep guests away from the namespace and the machine.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::{CHASSIS, EXTERNAL_CIDR, EXTERNAL_DNS, EXTERNAL_GATEWAY, PHYSICAL_NETWORK, process};

pub(crate) const UPLINK_DEVICE: &str = "uplink";
/// The network between the namespace and slirp4netns: a documentation range, so it hides no real destination.
pub(crate) const UPLINK_CIDR: &str = "192.0.2.0/24";
const UPLINK_DNS: &str = "192.0.2.3";

const CONFIGURE_KERNEL: &str = r#"
    ip link set lo up
    echo 1 > /proc/sys/net/ipv4/ip_forward
    if [ -d /proc/sys/net/ipv6 ]; then echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6; fi
    printf %s "$1" | nft -f -"#;

/// The provider bridge has a fixed MAC address because routers cache it.
const CONFIGURE_SWITCH: &str = r#"
    ovs-vsctl --timeout=60 init -- set open_vswitch . "external_ids:system-id=$1" "external_ids:hostname=$1" \
        external_ids:ovn-remote=unix:/run/live/sb.sock external_ids:ovn-encap-type=geneve \
        external_ids:ovn-encap-ip=127.0.0.1 external_ids:ovn-bridge-datapath-type=netdev \
        "external_ids:ovn-bridge-mappings=$2:br-ex" \
        -- --may-exist add-br br-int -- set bridge br-int datapath_type=netdev fail_mode=secure \
        other_config:disable-in-band=true \
        -- --may-exist add-br br-ex -- set bridge br-ex datapath_type=netdev other_config:hwaddr=fa:16:3f:00:71:01
    ip address replace "$3" dev br-ex
    ip link set br-ex up"#;

/// Creates the bridges and gives the provider bridge its address.
pub(crate) async fn configure_switch(namespace: Namespace) -> Result<()> {
    let gateway = format!("{EXTERNAL_GATEWAY}/{}", EXTERNAL_CIDR.prefix_len());
    namespace.script("ovs-vsctl", CONFIGURE_SWITCH, &[CHASSIS, PHYSICAL_NETWORK, &gateway]).await.map(drop)
}

/// Replaces the rules in one transaction. `machine` lists the addresses of the machine.
pub(crate) async fn apply(namespace: Namespace, machine: &BTreeSet<Ipv4Net>) -> Result<()> {
    namespace.script("nft", CONFIGURE_KERNEL, &[&ruleset(machine)]).await.map(drop)
}

/// The userspace datapath only copies frames from a tap. The kernel receives them too, before any ACL, so it must
/// ignore every device but those named here. `outside` is an optional link that the operator adds.
fn ruleset(machine: &BTreeSet<Ipv4Net>) -> String {
    let machine: String = machine.iter().map(|network| format!(", {network}")).collect();
    let routed = format!(r#"{{ "lo", "br-ex", "{UPLINK_DEVICE}", "outside" }}"#);
    format!(
        r#"table inet kodiak; delete table inet kodiak
        table arp kodiak; delete table arp kodiak
        table arp kodiak {{
            chain input {{
                type filter hook input priority 0; policy drop
                iifname {routed} accept
            }}
        }}
        table inet kodiak {{
            set forbidden {{
                type ipv4_addr; flags interval; auto-merge
                elements = {{ 0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/3, {UPLINK_CIDR}{machine} }}
            }}
            chain early {{
                type filter hook prerouting priority -400; policy drop
                iifname {routed} accept
            }}
            chain dns {{
                type nat hook prerouting priority -100
                iifname "br-ex" ip daddr {EXTERNAL_DNS} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {UPLINK_DNS}
            }}
            chain input {{
                type filter hook input priority 0; policy drop
                ct state established,related accept
                iifname "lo" accept
                ip daddr {EXTERNAL_GATEWAY} icmp type echo-request accept
            }}
            chain forward {{
                type filter hook forward priority 0; policy drop
                ct state established,related accept
                iifname "outside" oifname "br-ex" accept
                iifname "br-ex" oifname "{UPLINK_DEVICE}" ct status dnat accept
                iifname "br-ex" oifname "{UPLINK_DEVICE}" ip saddr {EXTERNAL_CIDR} ip daddr != @forbidden accept
            }}
            chain masquerading {{
                type nat hook postrouting priority 100
                oifname "{UPLINK_DEVICE}" masquerade
            }}
        }}
        "#
    )
}

/// Every IPv4 destination that the machine delivers to itself.
pub(crate) async fn machine_addresses() -> Result<BTreeSet<Ipv4Net>> {
    let arguments = ["-json", "-4", "route", "show", "table", "all", "type", "local"];
    parse_routes(&process::run("ip", process::command("ip").args(arguments)).await?)
}

fn parse_routes(json: &str) -> Result<BTreeSet<Ipv4Net>> {
    #[derive(Deserialize)]
    struct Route {
        dst: String,
    }
    let unexpected = |text: &str| Error::program("ip", format!("unexpected route {text:?}"));
    let routes: Vec<Route> = serde_json::from_str(json).map_err(|_| unexpected(json))?;
    // A local default route serves a transparent proxy, and applies to marked packets only.
    let destinations = routes.iter().map(|route| route.dst.as_str()).filter(|text| *text != "default");
    destinations
        .map(|text| {
            text.parse().or(text.parse::<Ipv4Addr>().map(Ipv4Net::from)).map_err(|_| unexpected(text))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_and_prefixes_are_forbidden() {
        let routes = r#"[{"dst":"10.1.2.3","dev":"eth0"},{"dst":"172.20.0.0/16"},{"dst":"default"}]"#;
        let rules = ruleset(&parse_routes(routes).unwrap());
        assert!(rules.contains(", 10.1.2.3/32, 172.20.0.0/16 }"), "{rules}");
        assert!(parse_routes(r#"[{"dst":"} accept"}]"#).is_err());
    }
}
