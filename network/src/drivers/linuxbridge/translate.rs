//! The pure mapping from units to the desired state of a host. Names and descriptions never reach a host.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use kodiak_host::bridge::{self, Prefix, State, Uplink};

use super::hosts::Addresses;
use crate::model::{
    AddressOrCidr, Cidr, Direction, Ethertype, Mac, NetworkType, Port, SecurityRule, Segment, Subnet, Unit,
};

/// All units, indexed so that a host's state costs only as much as its own networks.
#[derive(Default)]
pub struct Cloud {
    segments: HashMap<String, Arc<Segment>>,
    rules: HashMap<String, Vec<bridge::Rule>>,
    /// The fixed addresses in each security group.
    members: HashMap<String, BTreeSet<IpAddr>>,
    /// Bound ports.
    by_host: HashMap<String, Vec<Arc<Port>>>,
    by_network: HashMap<String, Vec<Arc<Port>>>,
}

impl Cloud {
    pub fn new(units: Vec<Unit>) -> Cloud {
        let mut cloud = Cloud::default();
        for unit in units {
            match unit {
                Unit::SecurityGroup(group, rules) => {
                    cloud.rules.insert(group.id.to_string(), rules.iter().filter_map(rule).collect());
                }
                Unit::Port(port, segment, _) => cloud.add_port(Arc::new(port), segment),
                Unit::Network(..) | Unit::Router(..) | Unit::FloatingIp(..) => {}
            }
        }
        cloud
    }

    fn add_port(&mut self, port: Arc<Port>, segment: Arc<Segment>) {
        for group in port.security_groups.iter() {
            self.members.entry(group.to_string()).or_default().extend(port.addresses().map(|ip| ip.0));
        }
        for host in hosts(&port) {
            self.by_host.entry(host.clone()).or_default().push(port.clone());
        }
        if !port.host_id.is_empty() {
            self.segments.insert(port.network_id.to_string(), segment);
            self.by_network.entry(port.network_id.to_string()).or_default().push(port);
        }
    }

    /// The ports that are bound or migrating to `host`.
    pub fn port_ids(&self, host: &str) -> HashSet<&str> {
        self.by_host.get(host).into_iter().flatten().map(|port| &*port.id).collect()
    }

    pub fn state(&self, host: &str, addresses: &Addresses) -> State {
        let mut state = State::default();
        for port in self.by_host.get(host).into_iter().flatten() {
            let Some(segment) = self.segments.get(&*port.network_id) else { continue };
            let id = port.network_id.to_string();
            if !state.networks.contains_key(&id) {
                let network = self.network(segment, host, addresses);
                state.networks.extend(network.map(|network| (id.clone(), network)));
            }
            let Some(network) = state.networks.get_mut(&id) else { continue };
            network.ports.insert(port.id.to_string(), guest_port(port, segment));
            for group in port.security_groups.iter() {
                let rules = || self.rules.get(&**group).cloned().unwrap_or_default();
                state.rules.entry(group.to_string()).or_insert_with(rules);
            }
        }
        for group in state.rules.values().flatten().filter_map(|rule| rule.remote_group.as_ref()) {
            let members = || self.members.get(group).cloned().unwrap_or_default();
            state.members.entry(group.clone()).or_insert_with(members);
        }
        state
    }

    /// `None` for a type of network that the API refuses with this driver.
    fn network(&self, segment: &Segment, host: &str, addresses: &Addresses) -> Option<bridge::Network> {
        let network = &segment.network;
        let uplink = match network.network_type {
            NetworkType::Flat => Uplink::Flat(network.physical_network.clone()?),
            NetworkType::Vxlan => {
                let (mut peers, mut remote_ports) = (BTreeSet::new(), BTreeMap::new());
                let remote = |name: &String| addresses.get(name).copied().filter(|_| name.as_str() != host);
                for port in self.by_network.get(&*network.id).into_iter().flatten() {
                    peers.extend(hosts(port).filter_map(remote));
                    // Frames for a migrating port are flooded, so that they reach both of its hosts.
                    let address = remote(&port.host_id).filter(|_| port.migrating_to.is_none());
                    remote_ports.extend(address.map(|address| (mac(port.mac_address), address)));
                }
                Uplink::Vxlan { vni: network.segmentation_id?.try_into().ok()?, peers, remote_ports }
            }
            NetworkType::Geneve | NetworkType::Vlan => return None,
        };
        let subnets = segment.subnets.iter().filter(|subnet| is_served(subnet)).map(dhcp_options).collect();
        Some(bridge::Network { mtu: network.mtu.try_into().ok()?, uplink, subnets, ports: BTreeMap::new() })
    }
}

fn hosts(port: &Port) -> impl Iterator<Item = &String> {
    std::iter::once(&port.host_id).chain(&port.migrating_to).filter(|host| !host.is_empty())
}

fn mac(address: Mac) -> bridge::Mac {
    bridge::Mac::parse(&address.to_string()).unwrap_or(bridge::Mac(0))
}

fn prefix(cidr: Cidr) -> Prefix {
    Prefix { address: cidr.first().0, length: cidr.length() }
}

fn is_served(subnet: &Subnet) -> bool {
    subnet.enable_dhcp && subnet.ip_version == 4
}

fn dhcp_options(subnet: &Subnet) -> bridge::Subnet {
    let routes = subnet.host_routes.iter();
    bridge::Subnet {
        prefix: prefix(subnet.cidr),
        gateway: subnet.gateway_ip.map(|ip| ip.0),
        dns: subnet.dns_nameservers.iter().map(|ip| ip.0).collect(),
        routes: routes
            .map(|route| bridge::Route { destination: prefix(route.destination), nexthop: route.nexthop.0 })
            .collect(),
    }
}

fn guest_port(port: &Port, segment: &Segment) -> bridge::Port {
    let lease = port.fixed_ips.iter().find(|fixed| segment.subnet(&fixed.subnet_id).is_some_and(is_served));
    bridge::Port {
        mac: mac(port.mac_address),
        is_enabled: port.admin_state_up && segment.network.admin_state_up,
        is_migrating: port.migrating_to.is_some(),
        lease: lease.map(|fixed| fixed.ip_address.0),
        security: port.port_security_enabled.then(|| security(port)),
    }
}

/// Every MAC address may also use the IPv6 link-local address that is derived from it.
fn security(port: &Port) -> bridge::Security {
    let single = |address| prefix(AddressOrCidr::Address(address).cidr());
    let mut sources = BTreeMap::from([(port.mac_address, port.addresses().map(single).collect::<Vec<_>>())]);
    for pair in port.allowed_address_pairs.iter() {
        sources.entry(pair.mac_address).or_default().push(prefix(pair.ip_address.cidr()));
    }
    sources.iter_mut().for_each(|(address, prefixes)| prefixes.push(single(address.link_local())));
    bridge::Security {
        sources: sources.into_iter().map(|(address, prefixes)| (mac(address), prefixes)).collect(),
        groups: port.security_groups.iter().map(ToString::to_string).collect(),
    }
}

/// `None` if a port number is out of range. Leaving out a rule allows less.
fn rule(rule: &SecurityRule) -> Option<bridge::Rule> {
    Some(bridge::Rule {
        is_ingress: rule.direction == Direction::Ingress,
        is_ipv6: rule.ethertype == Ethertype::V6,
        protocol: rule.protocol.map(|protocol| protocol.number(rule.ethertype)),
        min: rule.port_range_min.map(u16::try_from).transpose().ok()?,
        max: rule.port_range_max.map(u16::try_from).transpose().ok()?,
        remote_prefix: rule.remote_cidr().map(prefix),
        remote_group: rule.remote_group_id.as_ref().map(ToString::to_string),
    })
}
