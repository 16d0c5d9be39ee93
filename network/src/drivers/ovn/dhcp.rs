//! Rows for OVN's DHCP responder. It answers from the metadata address, which exists with or without a router.

use std::fmt::Display;

use kodiak_host::{EXTERNAL_DNS, METADATA_ADDRESS, METADATA_MAC};

use super::rows::{Options, Row, RowId, Table};
use crate::model::dhcp::Value;
use crate::model::{Ipv6Mode, Network, Port, Subnet};

const LEASE_SECONDS: u32 = 12 * 3600;

pub fn is_served(subnet: &Subnet) -> bool {
    subnet.enable_dhcp && subnet.ipv6_mode() != Some(Ipv6Mode::Slaac)
}

/// Every subnet has this row, so enabling DHCP only changes its ports.
pub fn for_subnet(network: &Network, subnet: &Subnet) -> Row {
    row(Table::Dhcp.of(&subnet.id), subnet, options(network, subnet))
}

/// A port with extra options has a row of its own.
pub fn for_port(network: &Network, subnet: &Subnet, port: &Port) -> Option<Row> {
    let extra = port.extra_dhcp_opts.iter().filter(|option| option.ip_version == subnet.ip_version);
    let extra: Options = extra.filter_map(|option| Some((option.name()?, encode(option.value()?)))).collect();
    let id = Table::Dhcp.derived(&port.id, &subnet.ip_version.to_string());
    (!extra.is_empty()).then(|| row(id, subnet, options(network, subnet).into_iter().chain(extra).collect()))
}

fn row(id: RowId, subnet: &Subnet, options: Options) -> Row {
    Row::new(id).with("cidr", subnet.cidr.to_string()).map("options", options)
}

fn encode(value: Value) -> String {
    match value {
        Value::Text(text) => format!("\"{text}\""),
        Value::Addresses(addresses) => list(addresses),
        Value::Number(number) => number.to_string(),
    }
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("{{{}}}", items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", "))
}

fn options(network: &Network, subnet: &Subnet) -> Options {
    let mut options = Options::new();
    if !subnet.dns_nameservers.is_empty() {
        options.insert("dns_server", list(subnet.dns_nameservers.iter()));
    } else if network.is_lan() {
        options.extend(subnet.gateway_ip.map(|gateway| ("dns_server", list([gateway]))));
    } else if subnet.ip_version == 4 {
        // As in Neutron's OVN driver, guests fall back to the machine's resolver.
        options.insert("dns_server", list([EXTERNAL_DNS]));
    }
    if subnet.ip_version == 6 {
        options.insert("server_id", METADATA_MAC.into());
        options.extend(subnet.uses_slaac().then(|| ("dhcpv6_stateless", "true".into())));
        return options;
    }
    // A client that receives classless routes ignores the router option, so they include the default route.
    let mut routes = vec![format!("{METADATA_ADDRESS}/32,0.0.0.0")];
    routes.extend(subnet.host_routes.iter().map(|route| format!("{},{}", route.destination, route.nexthop)));
    if !subnet.host_routes.iter().any(|route| route.destination.length() == 0) {
        routes.extend(subnet.gateway_ip.map(|gateway| format!("0.0.0.0/0,{gateway}")));
    }
    options.extend(subnet.gateway_ip.map(|gateway| ("router", gateway.to_string())));
    options.extend(network.search_domain().map(|domain| ("domain_name", encode(Value::Text(domain)))));
    options.extend([
        ("server_id", METADATA_ADDRESS.to_string()),
        ("server_mac", METADATA_MAC.into()),
        ("lease_time", LEASE_SECONDS.to_string()),
        ("mtu", network.mtu.to_string()),
        ("classless_static_route", list(routes)),
    ]);
    options
}
