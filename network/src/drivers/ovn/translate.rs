//! The pure mapping from resources to northbound rows. Of the text that users choose, only validated DNS names and
//! DHCP options reach OVN.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kodiak_host::{
    EXTERNAL_GATEWAY, GATEWAY_MARKER, METADATA_ADDRESS, METADATA_MAC, PHYSICAL_NETWORK, TUNNEL_MARKER,
    chassis_hostname, metadata_port,
};
use serde_json::json;

use super::gateways::Gateways;
use super::rows::{Options, Row, RowId, Table};
use super::{dhcp, firewall, lan};
use crate::model::dns::Records;
use crate::model::{
    FLOATING_IP, FixedIp, FloatingIp, Ipv6Mode, Link, Mac, Network, NetworkType, Port, PortContext,
    ROUTER_GATEWAY, Router, Segment, Subnet, Unit,
};

pub fn rows(unit: &Unit, gateways: &Gateways) -> Vec<Row> {
    match unit {
        Unit::Network(segment, records) => {
            let markers = markers(&segment.network, gateways);
            network(segment).into_iter().chain(dns(segment, records)).chain(markers).collect()
        }
        Unit::SecurityGroup(group, rules) => firewall::group(&group.id, rules),
        Unit::Router(resource, links) => router(resource, links),
        // This port only reserves the address.
        Unit::Port(port, ..) if port.device_owner == FLOATING_IP => Vec::new(),
        Unit::Port(port, segment, context) if port.is_on_router() => {
            router_port(port, segment, context, gateways)
        }
        Unit::Port(port, segment, context) => guest_port(port, segment, context),
        Unit::FloatingIp(floating, host) => floating_ip(floating, host, gateways),
    }
}

fn network(segment: &Segment) -> Vec<Row> {
    let (network, id) = (&segment.network, &segment.network.id);
    let switch = Table::Switch.of(id);
    let port = |kind: &str| Row::new(Table::SwitchPort.derived(id, kind)).with("type", kind).under(switch);
    let metadata = port("localport").with("name", metadata_port(id));
    let mut rows = vec![
        Row::new(switch).with("name", format!("neutron-{id}")),
        metadata.with("addresses", format!("{METADATA_MAC} {METADATA_ADDRESS}")),
    ];
    if let Some(physical) = &network.physical_network {
        let uplink = port("localnet").with("name", format!("provnet-{id}")).with("addresses", "unknown");
        let uplink = uplink.map("options", [("network_name", physical.clone())].into());
        rows.push(match network.segmentation_id {
            Some(vlan) => uplink.with("tag_request", vlan),
            None => uplink,
        });
    }
    rows.extend(segment.subnets.iter().map(|subnet| dhcp::for_subnet(network, subnet)));
    rows
}

/// With this row, OVN examines each DNS query of the network, whichever server it is sent to.
fn dns(segment: &Segment, records: &Records) -> Option<Row> {
    let forward = records.addresses.iter().map(|(name, addresses)| {
        (name.clone(), addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    });
    let pairs: Vec<(String, String)> = forward.chain(records.reverse.clone()).collect();

    let id = &segment.network.id;
    let row = Row::new(Table::Dns.derived(id, "")).under(Table::Switch.of(id));
    (!pairs.is_empty()).then(|| row.with("records", json!(["map", pairs])))
}

fn switch_port(port: &Port, segment: &Segment) -> Row {
    Row::new(Table::SwitchPort.of(&port.id))
        .with("name", &*port.id)
        .with("enabled", port.admin_state_up && segment.network.admin_state_up)
        .under(Table::Switch.of(&port.network_id))
}

fn guest_port(port: &Port, segment: &Segment, context: &PortContext) -> Vec<Row> {
    let mut row = switch_port(port, segment).map("options", binding(port));
    if let Some((address, parents)) = &context.virtual_ip {
        // OVN then leaves ARP to the parents, and routes to the one that last announced the address.
        let parents = parents.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let options = [("virtual-ip", address.to_string()), ("virtual-parents", parents)];
        row = row.with("type", "virtual").map("options", options.into());
    }
    let own: String = port.addresses().map(|address| format!(" {address}")).collect();
    let mut addresses = vec![format!("{}{own}", port.mac_address)];
    let mut rows = Vec::new();
    if port.port_security_enabled {
        let is_lan = segment.network.is_lan();
        if is_lan {
            rows.extend(lan::acls(port));
            rows.push(lan::dhcp_guard(port));
        }
        let own = if is_lan { lan::allowed_addresses(port, segment) } else { own };
        let mut allowed: BTreeMap<Mac, String> = [(port.mac_address, own)].into();
        for pair in port.allowed_address_pairs.iter() {
            *allowed.entry(pair.mac_address).or_default() += &format!(" {}", pair.ip_address.normalized());
        }
        addresses.extend(allowed.keys().filter(|mac| **mac != port.mac_address).map(Mac::to_string));
        // OVN lets a MAC address without IP addresses use any. The link-local address is one that it allows anyway.
        let entry = |(mac, ips): (Mac, String)| match ips.is_empty() {
            true => format!("{mac} {}", mac.link_local()),
            false => format!("{mac}{ips}"),
        };
        // Port security drops all IPv6 of a port that has only IPv4 addresses.
        if allowed.values().any(|ips| ips.is_empty() || ips.contains(':')) {
            rows.push(firewall::ra_guard(port));
        }
        row = row.set("port_security", allowed.into_iter().map(entry)).under(firewall::secured_ports());
        row.parents.extend(port.security_groups.iter().map(|group| Table::PortGroup.of(group)));
    } else {
        addresses.push("unknown".into());
    }
    for (version, column) in [(4, "dhcpv4_options"), (6, "dhcpv6_options")] {
        let is_served = |subnet: &&Subnet| subnet.ip_version == version && dhcp::is_served(subnet);
        let Some(subnet) = subnets(port, segment).find(is_served) else { continue };
        if version == 4 && port.is_leased {
            continue;
        }
        let own = dhcp::for_port(&segment.network, subnet, port);
        row = row.refer(column, own.as_ref().map_or(Table::Dhcp.of(&subnet.id), |own| own.id));
        rows.extend(own);
    }
    rows.push(row.set("addresses", addresses));
    rows
}

/// Only the requested chassis may claim a bound port, so a guest that has moved gets no traffic on its old host. The
/// target of a live migration stays blocked until QEMU announces the guest there with RARP.
fn binding(port: &Port) -> Options {
    let host = chassis_hostname(&port.host_id);
    match &port.migrating_to {
        _ if host.is_empty() => Options::new(),
        None => [("requested-chassis", host)].into(),
        Some(target) => {
            let both = format!("{host},{}", chassis_hostname(target));
            [("requested-chassis", both), ("activation-strategy", "rarp".to_owned())].into()
        }
    }
}

fn subnets<'a>(port: &'a Port, segment: &'a Segment) -> impl Iterator<Item = &'a Subnet> {
    port.fixed_ips.iter().filter_map(|fixed| segment.subnet(&fixed.subnet_id))
}

fn router_port(port: &Port, segment: &Segment, context: &PortContext, gateways: &Gateways) -> Vec<Row> {
    let with_length = |fixed: &FixedIp| {
        Some(format!("{}/{}", fixed.ip_address, segment.subnet(&fixed.subnet_id)?.cidr.length()))
    };
    let networks: Vec<String> = port.fixed_ips.iter().filter_map(with_length).collect();
    if networks.is_empty() {
        return Vec::new();
    }
    let (id, name) = (Table::RouterPort.derived(&port.id, ""), format!("lrp-{}", port.id));
    let mut inner = Row::new(id)
        .map("options", mtu_check(&name, segment.network.mtu, &context.router_mtus))
        .with("name", &*name)
        .with("mac", port.mac_address.to_string())
        .with("enabled", port.admin_state_up && segment.network.admin_state_up)
        .set("networks", networks)
        .under(Table::Router.of(&port.device_id));
    let mut options = Options::from([("router-port", name.clone())]);
    let mut rows = Vec::new();
    if port.device_owner == ROUTER_GATEWAY {
        // Announces floating IPs by gratuitous ARP.
        options.insert("nat-addresses", "router".into());
        let chosen = gateways.choose(&port.id, segment.network.physical_network.as_deref());
        rows.extend(gateway_chassis(&port.id, id, chosen));
    } else if let Some(advertised) = subnets(port, segment).find_map(|subnet| advertisements(subnet, segment))
    {
        inner = inner.map("ipv6_ra_configs", advertised);
    }
    let outer = switch_port(port, segment).with("type", "router").with("addresses", "router");
    rows.extend([inner, outer.map("options", options)]);
    rows
}

fn gateway_chassis(port: &str, parent: RowId, chosen: Vec<&str>) -> Vec<Row> {
    let row = |(priority, chassis): (i64, &str)| {
        let row = Row::new(Table::GatewayChassis.derived(port, chassis)).with("chassis_name", chassis);
        row.with("name", format!("lrp-{port}-{chassis}")).with("priority", priority).under(parent)
    };
    (1..).zip(chosen).map(row).collect()
}

/// Routers that only respond to ARP. They tell a control node the state of its own OVN, without any database.
fn markers(network: &Network, gateways: &Gateways) -> Vec<Row> {
    let physical = network.physical_network.as_deref();
    let is_built_in = network.network_type == NetworkType::Flat && physical == Some(PHYSICAL_NETWORK);
    if !is_built_in || gateways.candidates().is_empty() {
        return Vec::new();
    }
    let marker = |name: &str, mac: &str, address: String, chosen: Vec<&str>| {
        let router = Row::new(Table::Router.of(name)).with("name", name);
        let inner = Row::new(Table::RouterPort.of(name))
            .with("name", format!("lrp-{name}"))
            .with("mac", mac)
            .set("networks", [address])
            .under(router.id);
        let outer = Row::new(Table::SwitchPort.of(name))
            .with("name", name)
            .with("type", "router")
            .with("addresses", "router")
            .map("options", [("router-port", format!("lrp-{name}"))].into())
            .under(Table::Switch.of(&network.id));
        let chassis = gateway_chassis(name, inner.id, chosen);
        [vec![router, inner, outer], chassis].concat()
    };
    [
        marker(
            "gateway-marker",
            "fa:16:3f:00:71:04",
            GATEWAY_MARKER.to_string(),
            gateways.choose("", physical),
        ),
        marker("tunnel-marker", "fa:16:3f:00:71:05", TUNNEL_MARKER.to_string(), gateways.candidates()),
    ]
    .concat()
}

/// Makes a router port reject large packets with an ICMP error. A gateway checks inbound packets for all the router's
/// networks: after NAT, the error would quote an address that the sender does not know.
fn mtu_check(port: &str, own: i64, behind: &[i64]) -> Options {
    let smallest = behind.iter().copied().fold(own, i64::min);
    let mut options = Options::from([("gateway_mtu", smallest.to_string())]);
    if behind.iter().max().is_some_and(|largest| *largest <= own) {
        // Every outbound packet fits.
        options.insert("gateway_mtu_bypass", format!("outport == \"{port}\""));
    }
    options
}

fn advertisements(subnet: &Subnet, segment: &Segment) -> Option<Options> {
    let mode = match subnet.ipv6_mode()? {
        Ipv6Mode::Slaac => "slaac",
        Ipv6Mode::Stateless => "dhcpv6_stateless",
        Ipv6Mode::Stateful => "dhcpv6_stateful",
    };
    let mtu = segment.network.mtu.to_string();
    let mut options =
        Options::from([("address_mode", mode.into()), ("send_periodic", "true".into()), ("mtu", mtu)]);
    options.extend(subnet.dns_nameservers.first().map(|server| ("rdnss", server.to_string())));
    Some(options)
}

fn router(router: &Router, links: &[Link]) -> Vec<Row> {
    let (id, parent) = (&router.id, Table::Router.of(&router.id));
    let mut routes: Vec<(String, String)> = router
        .routes
        .iter()
        .map(|route| (route.destination.to_string(), route.nexthop.to_string()))
        .collect();
    let gateways = || links.iter().filter(|link| link.is_gateway);
    for (version, default) in [(4, "0.0.0.0/0"), (6, "::/0")] {
        let nexthop = gateways().filter_map(|link| link.subnet.gateway_ip).find(|ip| ip.version() == version);
        if !routes.iter().any(|(destination, _)| destination == default) {
            routes.extend(nexthop.map(|nexthop| (default.to_owned(), nexthop.to_string())));
        }
    }
    let mut rows =
        vec![Row::new(parent).with("name", format!("neutron-{id}")).with("enabled", router.admin_state_up)];
    rows.extend(routes.into_iter().map(|(destination, nexthop)| {
        let row = Row::new(Table::Route.derived(id, &format!("{destination} {nexthop}")));
        row.with("ip_prefix", destination).with("nexthop", nexthop).under(parent)
    }));
    if let Some(gateway) = gateways().find(|link| router.enable_snat && link.address.version() == 4) {
        let inside = links.iter().filter(|link| !link.is_gateway && link.address.version() == 4);
        let inside: BTreeMap<_, _> = inside.map(|link| (&link.subnet.id, link.subnet.cidr)).collect();
        let sources = inside.values().map(ToString::to_string).chain([gateway.address.to_string()]);
        rows.extend(source_filter(router, gateway, &sources.collect::<Vec<_>>()));
        rows.extend(inside.into_iter().map(|(subnet, cidr)| {
            let row = Row::new(Table::Nat.derived(id, subnet)).with("type", "snat").under(parent);
            row.with("external_ip", gateway.address.to_string()).with("logical_ip", cidr.to_string())
        }));
    }
    rows
}

/// Drops outbound packets that SNAT would not translate. A project can turn port security off on its own network, and
/// could otherwise reach another project's floating IP from an address that its security groups trust.
fn source_filter(router: &Router, gateway: &Link, sources: &[String]) -> [Row; 2] {
    let outbound = format!("outport == \"lrp-{}\" && ip4", gateway.port_id);
    let policy = |priority: i64, condition: &str, action: &str| {
        let row = Row::new(Table::Policy.derived(&router.id, action)).under(Table::Router.of(&router.id));
        row.with("priority", priority).with("match", condition).with("action", action)
    };
    [
        policy(2, &format!("{outbound} && ip4.src == {{{}}}", sources.join(", ")), "allow"),
        policy(1, &outbound, "drop"),
    ]
}

/// `host` is the one to which the floating IP's port is bound.
fn floating_ip(floating: &FloatingIp, host: &str, gateways: &Gateways) -> Vec<Row> {
    let (Some(port), Some(fixed), Some(router)) =
        (&floating.port_id, floating.fixed_ip_address, &floating.router_id)
    else {
        return Vec::new();
    };
    let (address, router) = (floating.floating_ip_address, Table::Router.of(router));
    let nat = |id: RowId| {
        let row = Row::new(id).with("type", "dnat_and_snat").under(router);
        row.with("external_ip", address.to_string()).with("logical_ip", fixed.to_string())
    };
    let (IpAddr::V4(own), true) = (address.0, gateways.is_served_by(host, address)) else {
        return vec![nat(Table::Nat.of(&floating.id))];
    };

    // Release 0.4.0 does not know the two further columns. It replaces a row with another id.
    let nat = nat(Table::Nat.derived(&floating.id, "distributed"));
    let mac = own.octets().iter().fold("0a:6d".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"));
    // A migrated guest runs on its new host before its port is bound there. Its packets would leave with the router's
    // address meanwhile, and its peers would reset their connections.
    let is_early =
        format!("ip4.src == {fixed} && reg0 == {EXTERNAL_GATEWAY} && !is_chassis_resident(\"{port}\")");
    let hold = Row::new(Table::Policy.derived(&floating.id, "hold")).under(router);
    vec![
        nat.with("logical_port", &**port).with("external_mac", mac),
        hold.with("priority", 3).with("match", is_early).with("action", "drop"),
    ]
}
