//! Security groups as port groups and ACLs.
//!
//! OVN silently ignores an ACL that does not parse. So the only ACLs that drop are the fixed ones here, security groups only
//! allow, and matches are built from numbers, addresses and UUIDs.

use kodiak_host::{METADATA_ADDRESS, RA_GUARD_DSCP};
use serde_json::json;

use super::rows::{Row, RowId, Table};
use crate::model::{Direction, Port, SecurityGroupId, SecurityRule};

const SECURED: &str = "secured_ports";
const DROP_PRIORITY: i64 = 1001;
const ALLOW_PRIORITY: i64 = 1002;

/// The group of all ports with port security.
pub fn secured_ports() -> RowId {
    Table::PortGroup.of(SECURED)
}

/// Drops all IP traffic of secured ports except DHCP and requests to the metadata service.
pub fn baseline() -> Vec<Row> {
    let dhcp =
        format!("ip4.dst == {{255.255.255.255, {METADATA_ADDRESS}}} && udp.src == 68 && udp.dst == 67");
    let acls = [
        (Direction::Ingress, "drop", "ip".to_owned()),
        (Direction::Egress, "drop", "ip".to_owned()),
        (Direction::Egress, "allow-related", format!("ip4.dst == {METADATA_ADDRESS} && tcp.dst == 80")),
        (Direction::Egress, "allow", dhcp),
        (Direction::Egress, "allow", "ip6.dst == ff02::1:2 && udp.src == 546 && udp.dst == 547".to_owned()),
    ];
    let acls = acls.into_iter().map(|(direction, action, condition)| {
        let id = Table::Acl.derived(SECURED, &format!("{} {condition}", direction.word()));
        acl(id, SECURED, direction, action, &condition).under(secured_ports())
    });
    [Row::new(secured_ports()).with("name", SECURED)].into_iter().chain(acls).collect()
}

/// Marks a port's router advertisements for the hosts to drop, which no ACL can.
pub fn ra_guard(port: &Port) -> Row {
    Row::new(Table::Qos.derived(&port.id, ""))
        .with("direction", "from-lport")
        .with("priority", i16::MAX)
        .with("match", format!("inport == \"{}\" && icmp6.type == 134", port.id))
        .with("action", json!(["map", [["dscp", RA_GUARD_DSCP]]]))
        .under(Table::Switch.of(&port.network_id))
}

/// A match cannot name a group that has `-` in its name.
fn group_name(group: &SecurityGroupId) -> String {
    format!("pg_{}", Table::PortGroup.of(group).uuid.simple())
}

pub fn group(group: &SecurityGroupId, rules: &[SecurityRule]) -> Vec<Row> {
    let (id, name) = (Table::PortGroup.of(group), group_name(group));
    let acls = rules.iter().map(|rule| {
        acl(Table::Acl.of(&rule.id), &name, rule.direction, "allow-related", &condition(rule)).under(id)
    });
    [Row::new(id).with("name", &*name)].into_iter().chain(acls).collect()
}

fn acl(id: RowId, group: &str, direction: Direction, action: &str, condition: &str) -> Row {
    let (stage, port) = match direction {
        Direction::Ingress => ("to-lport", "outport"),
        Direction::Egress => ("from-lport", "inport"),
    };
    Row::new(id)
        .with("direction", stage)
        .with("priority", if action == "drop" { DROP_PRIORITY } else { ALLOW_PRIORITY })
        .with("match", format!("{port} == @{group} && {condition}"))
        .with("action", action)
}

fn condition(rule: &SecurityRule) -> String {
    let version = rule.ethertype.version();
    let remote = format!("ip{version}.{}", if rule.direction == Direction::Ingress { "src" } else { "dst" });
    let mut terms = vec![format!("ip{version}")];
    terms.extend(
        rule.remote_cidr().filter(|prefix| prefix.length() > 0).map(|prefix| format!("{remote} == {prefix}")),
    );
    // OVN keeps an address set with the addresses of each port group.
    terms.extend(
        rule.remote_group_id.iter().map(|group| format!("{remote} == ${}_ip{version}", group_name(group))),
    );
    if let Some(protocol) = rule.protocol {
        let mut transport = vec![format!("ip.proto == {}", protocol.number(rule.ethertype))];
        match (protocol.with_ports(), rule.port_range_min, rule.port_range_max) {
            (Some(name), Some(min), Some(max)) if min == max => {
                transport.push(format!("{name}.dst == {min}"))
            }
            (Some(name), Some(min), Some(max)) => {
                transport.push(format!("{name}.dst >= {min} && {name}.dst <= {max}"))
            }
            (_, kind, code) => {
                transport.extend(kind.map(|kind| format!("icmp{version}.type == {kind}")));
                transport.extend(code.map(|code| format!("icmp{version}.code == {code}")));
            }
        }
        // The userspace datapath matches each fragment alone. Later ones have no ports, and in IPv6 no protocol.
        // Connection tracking holds them until the first has passed too.
        terms.push(format!("(({}) || ip.later_frag)", transport.join(" && ")));
    }
    terms.join(" && ")
}
