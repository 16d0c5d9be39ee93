//! What a back end can do. The API refuses everything else.

use std::fmt;

use super::NetworkType;

/// A part of the API that not every back end implements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    Flat,
    Vlan,
    /// Networks cannot reach each other. Without it, a cloud has one network.
    Isolation,
    /// Also port security and allowed address pairs.
    SecurityGroups,
    /// Also SNAT and floating IPs.
    Routers,
    Dhcp,
    DhcpOptions,
    /// IPv6 subnets with static addresses.
    Ipv6,
    /// Router advertisements and DHCPv6.
    Ipv6Autoconfiguration,
    /// A disabled port or network carries no traffic.
    AdminState,
    Dns,
}

impl Feature {
    pub const ALL: &[Feature] = &[
        Feature::Flat,
        Feature::Vlan,
        Feature::Isolation,
        Feature::SecurityGroups,
        Feature::Routers,
        Feature::Dhcp,
        Feature::DhcpOptions,
        Feature::Ipv6,
        Feature::Ipv6Autoconfiguration,
        Feature::AdminState,
        Feature::Dns,
    ];
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Feature::Flat => "flat networks",
            Feature::Vlan => "VLAN networks",
            Feature::Isolation => "more than one network, because it does not isolate networks",
            Feature::SecurityGroups => "security groups, port security or allowed address pairs",
            Feature::Routers => "routers or floating IPs",
            Feature::Dhcp => "DHCP",
            Feature::DhcpOptions => "extra DHCP options",
            Feature::Ipv6 => "IPv6 subnets",
            Feature::Ipv6Autoconfiguration => "DHCPv6 or SLAAC",
            Feature::AdminState => "disabling a port or network",
            Feature::Dns => "dns_name or dns_domain",
        })
    }
}

/// What a primary driver declares.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    /// The type of project networks. Without one, there are only provider networks.
    pub overlay: Option<NetworkType>,
    pub features: &'static [Feature],
}

impl Capabilities {
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}
