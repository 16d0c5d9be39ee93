//! What a port with port security may send to the machines' LAN.
//!
//! OVN's port security also drops packets *to* other addresses, such as a DHCP server's offer of a new one. So it lets a leased
//! port use its whole subnet, and ACLs narrow what the port sends to its lease.

use kodiak_host::RA_GUARD_DSCP;
use serde_json::json;

use super::rows::{Row, Table};
use crate::model::{Port, Segment};

/// All are above the priorities of security groups.
const FORGERY: i64 = 1100;
const DHCP_CLIENT: i64 = 1200;
const DHCP_SERVER: i64 = 1300;

/// The port's own addresses for OVN's port security, each after a space. A prefix length admits the subnet's broadcasts.
pub fn allowed_addresses(port: &Port, segment: &Segment) -> String {
    let mut allowed = vec![port.mac_address.link_local().to_string()];
    if port.is_leased {
        let subnets = segment.subnets.iter().filter(|subnet| subnet.ip_version == 4);
        allowed.extend(subnets.map(|subnet| subnet.cidr.to_string()));
    }
    for fixed in port.fixed_ips.iter() {
        let (address, subnet) = (fixed.ip_address, segment.subnet(&fixed.subnet_id));
        match subnet.filter(|_| address.version() == 4) {
            Some(_) if port.is_leased => {}
            Some(subnet) => allowed.push(format!("{address}/{}", subnet.cidr.length())),
            None => allowed.push(address.to_string()),
        }
    }
    allowed.iter().map(|address| format!(" {address}")).collect()
}

/// Marks the port's DHCP requests, so that its host compares the addresses in them with their source.
pub fn dhcp_guard(port: &Port) -> Row {
    Row::new(Table::Qos.derived(&port.id, "dhcp"))
        .with("direction", "from-lport")
        .with("priority", i16::MAX)
        .with("match", format!("inport == \"{}\" && ip4 && udp.dst == 67", port.id))
        .with("action", json!(["map", [["dscp", RA_GUARD_DSCP]]]))
        .under(Table::Switch.of(&port.network_id))
}

pub fn acls(port: &Port) -> Vec<Row> {
    let acl = |name: &str, priority: i64, (stage, side): (&str, &str), action: &str, condition: &str| {
        Row::new(Table::Acl.derived(&port.id, name))
            .with("direction", stage)
            .with("priority", priority)
            .with("match", format!("{side} == \"{}\" && {condition}", port.id))
            .with("action", action)
            .under(Table::Switch.of(&port.network_id))
    };
    let (sent, received) = (("from-lport", "inport"), ("to-lport", "outport"));
    let mut rows = vec![acl("server", DHCP_SERVER, sent, "drop", "udp.dst == {68, 546}")];
    if !port.is_leased {
        return rows;
    }

    let request = "udp.src == 68 && udp.dst == 67";
    let lease = port.addresses().find(|address| address.version() == 4);
    let unicast = lease.map(|lease| format!(" || ip4.src == {lease}")).unwrap_or_default();
    let (forged_ip, forged_arp) = match lease {
        Some(lease) => (format!("ip4 && ip4.src != {lease}"), format!("arp && arp.spa != {lease}")),
        None => ("ip4".to_owned(), "arp".to_owned()),
    };
    rows.extend([
        acl(
            "request",
            DHCP_CLIENT,
            sent,
            "allow",
            &format!("{request} && (ip4.dst == 255.255.255.255{unicast})"),
        ),
        acl("reply", DHCP_CLIENT, received, "allow", "ip4 && udp.src == 67 && udp.dst == 68"),
        acl("ip", FORGERY, sent, "drop", &forged_ip),
        acl("arp", FORGERY, sent, "drop", &forged_arp),
    ]);
    rows
}
